// How all views name a call and its state.

import { address, badge, code, link } from "./dom.js";
import { short } from "./format.js";

/** @type {Record<string, import("./dom.js").Tone>} */
export const TONES = {
  running: "busy",
  waiting: "busy",
  retrying: "warn",
  parked: "bad",
  succeeded: "good",
  failed: "bad",
  cancelled: "quiet",
};

/** Engines list such a call as failed. */
const GIVEN_UP = "given up";

export const UNFINISHED = ["running", "waiting", "retrying", "parked"];

/** @type {(state: string) => HTMLElement} */
export const stateBadge = (state) => badge(state === GIVEN_UP ? "bad" : (TONES[state] ?? "quiet"), state);

/** @type {(call: {state: string, given_up?: boolean}) => string} */
export const listedState = (call) => (call.given_up ? GIVEN_UP : call.state);

/** @type {(id: string) => HTMLElement} */
export const callLink = (id) => link(address("call", { id }), code(short(id)));

/** @type {(name: string) => HTMLElement} */
export const functionLink = (name) => link(address("calls", { function: name }), name);

/**
 * The state of a call, in the words of lists.
 * @param {import("./api.js").Schemas["Invocation"]} call
 */
export function stateOf({ state, status, error }) {
  if (status !== "finished") return state ?? status;
  if (!error) return "succeeded";
  return error.code === "cancelled" || error.cancelled ? "cancelled" : "failed";
}

/**
 * A text of the engine, with a link for each id of a call in it.
 * @param {string} text
 */
export function withLinks(text) {
  const parts = text.split(/(?<=(?:^call|^undo in call|^retry of| as|its child) )([0-9a-f]{32})\b/);
  return parts.map((part, index) => (index % 2 === 1 ? callLink(part) : part));
}
