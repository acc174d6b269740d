// The view of one call.

import { act } from "./acts.js";
import { get } from "./api.js";
import { stateBadge } from "./calls.js";
import { address, code, element, facts, heading, link, section } from "./dom.js";
import { duration } from "./format.js";

/** @typedef {import("./api.js").Schemas} Schemas */

/** @param {URLSearchParams} parameters */
export async function call(parameters) {
  const wanted = encodeURIComponent(parameters.get("id")?.trim() ?? "");
  const call = await get("Invocation", `v1/invocations/${wanted}`);

  const state = stateOf(call);
  const summary = facts({
    Id: code(call.id),
    Function: call.function && link(address("calls", { function: call.function }), call.function),
    Attempts: call.attempts,
    Why: call.trouble,
    Error: call.error?.message,
    "Goes on": typeof call.next_in_ms === "number" && `in ${duration(call.next_in_ms)} at the latest`,
  });
  return [
    heading(call.function ?? "Call", stateBadge(state), ...acts(state, `v1/invocations/${call.id}`)),
    section(null, summary),
    state === "finished" && section("Result", element("pre", {}, result(call))),
  ];
}

/** @param {Schemas["Invocation"]} call */
function stateOf({ state, status, error }) {
  if (status !== "finished" || !error) return state ?? status;
  return error.code === "cancelled" ? "cancelled" : "failed";
}

/** @type {(state: string, path: string) => import("./dom.js").Child[]} */
function acts(state, path) {
  const hasEnded = ["finished", "failed", "cancelled"].includes(state);
  const again = "Run the call again? What it has done stays done, and it does that again.";
  return [
    ["parked", "retrying"].includes(state) && act("Resume", "Attempt the call now?", `${path}/resume`),
    !hasEnded && act("Cancel", "Cancel the call? What it has done stays done.", `${path}/cancel`),
    hasEnded && state !== "finished" && act("Retry", again, `${path}/retry`),
  ];
}

/** @param {Schemas["Invocation"]} call */
function result({ result, result_text: text }) {
  return result === undefined ? (text ?? "(bytes that are not text)") : JSON.stringify(result, null, 2);
}
