// The list of calls.

import { get } from "./api.js";
import { address, badge, code, element, field, form, heading } from "./dom.js";
import { link, notice, remark, section, table } from "./dom.js";
import { duration, preview } from "./format.js";

/** @type {Record<string, import("./dom.js").Tone>} */
const TONES = {
  running: "busy",
  waiting: "busy",
  retrying: "warn",
  parked: "bad",
  failed: "bad",
  cancelled: "quiet",
};

/** @type {(state: string) => HTMLElement} */
export const stateBadge = (state) => badge(TONES[state] ?? "good", state);

/** @type {(id: string) => HTMLElement} */
export const callLink = (id) => link(address("call", { id }), code(id.slice(0, 12)));

/** @param {URLSearchParams} parameters */
export async function calls(parameters) {
  const query = { state: parameters.get("state"), function: parameters.get("function") };
  const list = await get("Invocations", "v1/invocations", query);

  const options = ["", ...Object.keys(TONES)].map((value) =>
    element("option", { value, defaultSelected: value === query.state }, value || "unfinished"),
  );
  const states = element("select", { name: "state", ariaLabel: "State" }, ...options);
  const rows = table(list.invocations, "There is no such call.", [
    ["Call", (call) => callLink(call.id)],
    ["State", (call) => stateBadge(call.state)],
    ["Function", (call) => call.function],
    ["Age", (call) => duration(call.age_ms)],
    ["Attempts", (call) => call.attempts || null],
    ["Next", (call) => call.next_in_ms !== null && `in ${duration(call.next_in_ms)}`],
    ["Why", (call) => call.error && preview(call.error), "long"],
  ]);

  return [
    heading("Calls"),
    form("calls", "List", states, field("function", "Function", query.function)),
    form("call", "Open", field("id", "Id, or its first digits", null)),
    ...list.unanswered.map(({ engine, why }) => notice("warn", `Engine ${engine} gives no list: ${why}`)),
    section(null, rows, list.more && remark("These are the oldest calls. There are more.")),
  ];
}
