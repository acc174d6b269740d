// The view of one call: its state, its steps and its log.

import { act } from "./acts.js";
import { Refusal, get, optional } from "./api.js";
import { stateBadge } from "./calls.js";
import { address, code, columns, element, facts, heading, link, remark, section, table } from "./dom.js";
import { data, duration, preview, size, time } from "./format.js";

/** @typedef {import("./api.js").Schemas} Schemas */

/** @type {Record<string, import("./dom.js").Tone>} */
const TONES = { wait: "quiet", side_effect: "warn", failure: "bad", end: "good" };

/** @param {URLSearchParams} parameters */
export async function call(parameters) {
  const wanted = encodeURIComponent(parameters.get("id")?.trim() ?? "");
  const call = await get("Invocation", `v1/invocations/${wanted}`);
  const path = `v1/invocations/${call.id}`;
  const [history, logs] = await Promise.all([
    optional(get("History", `${path}/history`)),
    optional(get("Logs", "v1/logs", { invocation: call.id })),
  ]);

  const known = history instanceof Refusal ? undefined : history;
  const name = call.function ?? known?.function;
  const state = stateOf(call);
  return [
    heading(name ?? "Call", stateBadge(state), ...acts(state, path)),
    section(null, summary(call, name, known)),
    columns(known && input(known), state === "finished" && result(call)),
    section("Steps", ...(history instanceof Refusal ? [remark(history.message)] : steps(history, call))),
    section("Log", ...(logs instanceof Refusal ? [remark(logs.message)] : lines(logs))),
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

/**
 * @param {Schemas["Invocation"]} call
 * @param {string | null | undefined} name
 * @param {Schemas["History"] | undefined} history
 */
function summary(call, name, history) {
  return facts({
    Id: code(call.id),
    Function: name && link(address("calls", { function: name }), name),
    Key: history?.key,
    Started: history?.started_at_ms && time(history.started_at_ms),
    Caller: history?.caller,
    Attempts: call.attempts,
    Why: call.trouble,
    Error: call.error?.message,
    "Goes on": typeof call.next_in_ms === "number" && `in ${duration(call.next_in_ms)} at the latest`,
  });
}

/** @param {Schemas["History"]} history */
function input({ input, input_text: text, input_bytes: bytes, input_len: length }) {
  if (input === undefined && !text && !bytes) return null;
  const cut = length && remark(`This is the beginning of ${size(length)}.`);
  return section("Input", element("pre", {}, data(input, text, 2)), cut);
}

/** @param {Schemas["Invocation"]} call */
function result({ result, result_text: text }) {
  return section("Result", element("pre", {}, data(result, text, 2)));
}

/**
 * The steps as a time line. The bar of a step reaches to its answer, to the next step, or to the present.
 * @param {Schemas["History"]} history
 * @param {Schemas["Invocation"]} call
 */
function steps({ steps, started_at_ms: started, steps_missing: missing, unanswered }, call) {
  const begin = Math.min(started ?? Infinity, steps.at(0)?.at_ms ?? 0);
  const end = Math.max(steps.at(-1)?.at_ms ?? 0, call.status === "finished" ? 0 : Date.now());
  const spans = steps.map((step, index) => {
    const answered = step.kind === "end" ? undefined : step.took_ms;
    return { ...step, ms: answered ?? (steps[index + 1]?.at_ms ?? end) - step.at_ms };
  });

  const bar = (/** @type {typeof spans[number]} */ step) => {
    const bar = element("span", { className: TONES[step.kind] ?? "busy" });
    bar.style.left = `${(100 * (step.at_ms - begin)) / (end - begin || 1)}%`;
    bar.style.width = `${(100 * step.ms) / (end - begin || 1)}%`;
    return element("span", { className: "track", title: duration(step.ms) }, bar);
  };
  const rows = table(spans, "No step is known.", [
    ["After", (step) => duration(step.at_ms - begin)],
    ["Step", (step) => "↳ ".repeat(step.depth) + step.kind.replace("_", " ")],
    ["About", (step) => preview(step.detail), "long"],
    ["Result", (step) => preview(step.error ? `error: ${step.error}` : (step.result ?? "")), "long"],
    ["Time line", bar],
  ]);
  return [rows, missing && remark(missing), ...silent(unanswered)];
}

/** @param {Schemas["Logs"]} logs */
function lines({ lines, more, unanswered }) {
  const rows = table(lines, "The call has written no line, or its lines are no longer kept.", [
    ["Time", (line) => time(line.at_ms)],
    ["Level", (line) => line.level],
    ["Text", (line) => line.text, "long"],
  ]);
  return [rows, more && remark("There are more lines. `halfmoon logs` shows all."), ...silent(unanswered)];
}

/** @param {Schemas["SilentEngine"][] | undefined} engines */
function silent(engines = []) {
  return engines.map(({ engine, why }) => remark(`Engine ${engine} may know more, but is silent: ${why}`));
}
