// The view of one call: its state, its steps and its log.

import { Refusal, get, optional, rights, unlessRefused } from "./api.js";
import { callButtons, openPromises, resolveButton } from "./call-acts.js";
import { address, buttons, code, columns, element, heading, link, nodes } from "./dom.js";
import { remark, row, section } from "./dom.js";
import { data, keyPreview } from "./exact.js";
import { clock, duration, size, time } from "./format.js";
import { versionName } from "./functions.js";
import { TONES, UNFINISHED, functionLink, listedState, stateBadge, stateOf, withLinks } from "./states.js";
import { beginning, steps, took, withFractions } from "./steps.js";

/** @typedef {import("./api.js").Schemas} Schemas */

/** Lines that a function prints within this time are shown as one text. */
const TOGETHER_MS = 250;

/** @type {Record<string, import("./dom.js").Tone>} */
const LEVEL_TONES = { error: "bad", warn: "warn" };

/** @param {URLSearchParams} parameters */
export async function call(parameters) {
  const asked = parameters.get("id")?.trim() ?? "";
  if (!/^[0-9a-f]+$/i.test(asked)) throw new Refusal(400, "The id of a call has 32 hexadecimal digits.");

  const path = `v1/invocations/${asked}`;
  const [shown, history, versions, may] = await Promise.all([
    optional(get("Invocation", path, { exact: "true" })),
    optional(get("History", `${path}/history`)),
    optional(get("Versions", "v1/versions")),
    rights(),
  ]);
  const [call, known] = [unlessRefused(shown), unlessRefused(history)];
  // Engines may have the steps of a call for longer than its result.
  const isUnknown = shown instanceof Refusal && shown.code === "unknown_invocation";
  const listed = isUnknown ? await inList(asked) : undefined;
  const id = call?.id ?? (isUnknown && (known ?? listed)?.id);
  if (!id) throw shown;

  const [logs, promises] = await Promise.all([
    known && optional(get("Logs", "v1/logs", { invocation: id })),
    known ? openPromises(known) : [],
  ]);
  const name = call?.function ?? known?.function ?? listed?.function;
  const state = call ? stateOf(call) : listed ? listedState(listed) : "ended";
  const acts = known ? (known.acts ?? []) : UNFINISHED.includes(state) ? ["cancel"] : [];
  const key = known?.key && element("span", { className: "subtitle" }, known.key);

  return [
    heading(name ?? "Call", key, stateBadge(state), buttons(...callButtons([{ id, acts }], may))),
    summary({
      Id: code(id),
      Function: name && known && functionLink(name),
      Version: known?.version && versionName(known.version, unlessRefused(versions)?.versions ?? []),
      Caller: known?.caller && element("span", {}, ...withLinks(known.caller)),
      Started: known?.started_at_ms && time(known.started_at_ms),
      Took: known && length(known),
      Attempts: (call?.attempts ?? 0) > 1 && call?.attempts,
    }),
    call ? explanation(call, acts, promises, may) : listed?.error && lastError(listed),
    sideBySide(known && input(known), call && state === "succeeded" && result(call)),
    section("Steps", ...(history instanceof Refusal ? [remark(history.message)] : allSteps(history, state))),
    logs && section("Log", ...(logs instanceof Refusal ? [remark(logs.message)] : lines(logs))),
  ];
}

/**
 * A call as the lists have it. Only they tell of one that was given up.
 * @param {string} id
 */
async function inList(id) {
  const list = await optional(get("Invocations", "v1/invocations", { id, state: "failed,cancelled" }));
  return unlessRefused(list)?.invocations[0];
}

/** @param {Schemas["ListedInvocation"]} listed */
function lastError({ error, given_up: isGivenUp }) {
  return element(
    "section",
    { className: "state bad" },
    element("h2", {}, isGivenUp ? "After failed attempts, the call was given up" : "The call has failed"),
    element("pre", {}, error),
    isGivenUp && remark("It has had no effect. Its caller may send it again."),
  );
}

/** @param {Record<string, import("./dom.js").Child>} values */
function summary(values) {
  const given = Object.entries(values).filter(([, value]) => nodes([value]).length > 0);
  const items = given.map(([name, value]) =>
    element("div", {}, element("dt", {}, name), element("dd", {}, value)),
  );
  return element("section", { className: "summary" }, element("dl", {}, ...items));
}

/**
 * How long a call has taken, if it has ended.
 * @param {Schemas["History"]} history
 */
function length({ steps, started_at_ms: started }) {
  const end = steps.find((step) => step.kind === "end" && step.depth === 0);
  return end && started && took(withFractions(end).at_ms - beginning(started, withFractions(steps[0])));
}

/**
 * Says why a call has no result, and what happens next.
 * @param {Schemas["Invocation"]} call
 * @param {string[]} acts
 * @param {Schemas["Awaited"][]} promises
 * @param {string[]} may the rights of the token
 */
function explanation(call, acts, promises, may) {
  const { error, trouble, next_in_ms: next, ends_in_ms: ends } = call;
  const [state, why] = [stateOf(call), error?.message ?? trouble];
  if (!why) return null;

  const titles = /** @type {Record<string, string>} */ ({
    retrying: "The last attempt has failed",
    parked: "The call is parked, until somebody resumes or cancels it",
    failed: error?.code === "in_doubt" ? "A side effect may have happened" : "The call has failed",
    ...(error?.cancelled ? { cancelled: "The function was told of a cancel" } : {}),
  });
  const isError = state in titles;
  const sentence = state === "waiting" ? `The call ${why}` : why.charAt(0).toUpperCase() + why.slice(1);
  const notes = [
    typeof next === "number" && `It goes on in ${duration(next)} at the latest.`,
    typeof ends === "number" && `If it keeps failing, it is parked in ${duration(ends)}.`,
    acts.includes("dismiss") && "It is listed as failed until somebody retries or dismisses it.",
    acts.includes("force_cancel") && !acts.includes("cancel") && "Somebody has cancelled it, and it goes on.",
  ].filter(Boolean);

  return element(
    "section",
    { className: `state ${TONES[state] ?? "quiet"}` },
    element("h2", {}, ...(isError ? [titles[state]] : withLinks(sentence))),
    isError && element("pre", {}, why),
    notes.length > 0 && remark(notes.join(" ")),
    ...promises.map((open) => promise(open, may)),
  );
}

/** @type {(open: Schemas["Awaited"], may: string[]) => HTMLElement} */
function promise(open, may) {
  const place = link(address("table", { name: open.table }), open.table);
  const name = element("span", {}, code(keyPreview(open.key)), " in ", place);
  return row(may.includes("resolve") && resolveButton(open), name);
}

/** @type {(...parts: import("./dom.js").Child[]) => import("./dom.js").Child} */
const sideBySide = (...parts) => nodes(parts).length > 0 && columns(...parts);

/** @param {Schemas["History"]} history */
function input({ input_text: text, input_bytes: bytes, input_len: length }) {
  if (!text && !bytes) return null;
  const cut = length && remark(`This is the beginning of ${size(length)}.`);
  return section("Input", element("pre", {}, data(text, bytes)), cut);
}

/** @param {Schemas["Invocation"]} call */
function result({ result_text: text, result_bytes: bytes }) {
  const shown = text === "" ? remark("It is empty.") : element("pre", {}, data(text, bytes));
  return section("Result", shown);
}

/** @type {(history: Schemas["History"], state: string) => import("./dom.js").Child[]} */
function allSteps(history, state) {
  const { steps_missing: missing, unanswered } = history;
  return [steps(history, state), missing && remark(`Note: ${missing}.`), ...silent(unanswered)];
}

/**
 * Lines that were printed together stay together, as those of a traceback.
 * @param {Schemas["Logs"]} logs
 */
function lines({ lines, more, unanswered }) {
  /** @type {Schemas["Line"][]} */
  const blocks = [];
  for (const line of lines) {
    const last = blocks.at(-1);
    const isAlike = last?.level === line.level && last.function === line.function;
    const isPrinted = line.level === "stdout" || line.level === "stderr";
    if (isAlike && isPrinted && line.at_ms - last.at_ms < TOGETHER_MS) last.text += `\n${line.text}`;
    else blocks.push({ ...line });
  }

  const parts = blocks.flatMap(({ at_ms: at, function: name, level, text }) => [
    element("span", { title: time(at) }, [clock(at, lines[0].at_ms), name, level].join(" · ")),
    element("pre", { className: LEVEL_TONES[level] ?? "" }, text),
  ]);
  const none = "The call has written no line, or its lines are no longer kept.";
  const shown = parts.length > 0 ? element("div", { className: "log" }, ...parts) : remark(none);
  return [shown, more && remark("There are more lines. `halfmoon logs` shows all."), ...silent(unanswered)];
}

/** @param {Schemas["SilentEngine"][] | undefined} engines */
function silent(engines = []) {
  return engines.map(({ engine, why }) => remark(`Engine ${engine} may know more, but is silent: ${why}`));
}
