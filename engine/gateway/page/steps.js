// The steps of a call, as a list with a time line.

import { badge, element, remark } from "./dom.js";
import { isUnfolded, toggle, withFolds } from "./folds.js";
import { clock, duration, time } from "./format.js";
import { withLinks } from "./states.js";

/** @typedef {import("./api.js").Schemas["Step"]} Step */

/**
 * A step as it is shown. `isOpen` says that it goes on. `isParallel` marks the calls and ends of callees
 * that run at once. A fold has `inner` rows.
 * @typedef {Step & {isOpen?: boolean, isParallel?: boolean, inner?: Row[]}} Row
 */

/** @type {Record<string, [label: string, tone: import("./dom.js").Tone]>} */
const KINDS = {
  call: ["call", "busy"],
  child: ["child", "busy"],
  spawn: ["spawn", "busy"],
  side_effect: ["side effect", "warn"],
  undo: ["undo", "undo"],
  failure: ["failed attempt", "bad"],
  end: ["end", "good"],
};

/** The kinds of steps that may name another call. */
const WITH_IDS = ["spawn", "child", "undo", "wait"];

/** The kinds of steps at which a call may stay. */
const LASTING = ["call", "undo", "side_effect", "wait"];

/**
 * @param {import("./api.js").Schemas["History"]} history
 * @param {string} state the state of the call
 */
export function steps({ steps, started_at_ms: started, steps_missing: missing }, state) {
  if (steps.length === 0) return remark("No step is known.");

  const rows = withEnds(withChildren(steps.map(withUndo)).map(withFractions)).map(plain);
  markUnanswered(rows, state);
  const begin = beginning(started, rows[0]);
  const total = Math.max(...rows.map((row) => row.at_ms + (row.took_ms ?? 0))) - begin;

  const span = (/** @type {string} */ text, className = "") => element("span", { className }, text);
  const axis = element("span", { className: "axis" }, span("0"), span(took(total)));
  const head = element("li", { className: "head" }, span("Time"), span("Step"), span("Took", "took"), axis);
  const shown = withFolds(rows, Boolean(missing)).flatMap((row) => items(row, begin, total));
  return element("ol", { className: "steps" }, head, ...shown);
}

/** @type {(row: Row, begin: number, total: number) => HTMLElement[]} */
function items(row, begin, total) {
  const own = item(row, begin, total);
  if (!row.inner) return [own];

  const inner = row.inner.map((step) => item(step, begin, total));
  const button = element("button", { className: "fold" });
  const update = () => {
    button.ariaExpanded = String(isUnfolded(row));
    button.textContent = `${isUnfolded(row) ? "Hide" : "Show"} ${inner.length} steps`;
    for (const step of inner) step.hidden = !isUnfolded(row);
  };
  button.onclick = () => {
    toggle(row);
    update();
  };
  update();
  own.querySelector(".step")?.append(button);
  return [own, ...inner];
}

/** @type {(ms: number) => string} */
export const took = (ms) => (ms < 0.01 ? "< 0.01 ms" : duration(ms));

/**
 * Gives the times of a step their fractions, where the engine knows them.
 * @param {Step} step
 * @returns {Step}
 */
export const withFractions = (step) => ({
  ...step,
  at_ms: typeof step.at_us === "number" ? step.at_us / 1000 : step.at_ms,
  took_ms: typeof step.took_us === "number" ? step.took_us / 1000 : step.took_ms,
});

/**
 * When a call began. Its start is known only in whole ms, so a first step that follows at once says more.
 * @type {(started: number | null | undefined, first: Step) => number}
 */
export const beginning = (started, first) => (started && started + 2 <= first.at_ms ? started : first.at_ms);

/**
 * The function that a step is about, without its namespace.
 * @param {Step} step
 */
const functionOf = (step) => step.detail.split(" ")[0].split(".").at(-1);

/**
 * Gives an undo call a kind of its own.
 * @param {Step} step
 */
function withUndo(step) {
  const name = step.kind === "call" && step.detail.match(/^(.*) \(undo\)$/)?.[1];
  return name ? { ...step, kind: "undo", detail: name } : step;
}

/** @type {(step: Step) => boolean} */
const isCall = (step) => step.kind === "call" || step.kind === "undo";

/**
 * The call of a function that waits is two steps: a call, and the spawn of the child. They become one.
 * @param {Step[]} steps
 */
function withChildren(steps) {
  const callees = new Set(steps.filter((step) => step.kind === "end").map(functionOf));
  /** @type {Row[]} */
  const rows = [];
  for (const step of steps) {
    const last = rows.at(-1);
    const isSame = last && isCall(last) && last.at_ms === step.at_ms && functionOf(last) === functionOf(step);
    if (isSame && step.kind === "spawn" && !callees.has(functionOf(step))) {
      rows[rows.length - 1] = { ...step, kind: last.kind === "undo" ? "undo" : "child" };
    } else {
      rows.push({ ...step });
    }
  }
  return rows;
}

/**
 * Gives each call the result and the time of its callee's end. If several calls of one function run at once,
 * nothing tells which end is whose. Then the ends stay rows of their own.
 * @param {Row[]} rows
 */
function withEnds(rows) {
  /** @type {Map<string, {calls: Row[], ended: number}>} */
  const running = new Map();
  return rows.filter((row) => {
    const isEnd = row.kind === "end" && row.depth > 0;
    const place = `${isEnd ? row.depth - 1 : row.depth} ${functionOf(row)}`;
    const group = running.get(place) ?? { calls: [], ended: 0 };
    if (isCall(row)) running.set(place, { ...group, calls: [...group.calls, row] });
    if (isCall(row) && group.calls.length > 0) group.calls[0].isParallel = row.isParallel = true;
    if (!isEnd) return true;

    row.error ??= row.detail.endsWith(" failed") ? "failed" : undefined;
    if (++group.ended >= group.calls.length) running.delete(place);
    row.isParallel = group.calls.length !== 1;
    if (row.isParallel) return true;

    const [call] = group.calls;
    Object.assign(call, { took_ms: row.at_ms - call.at_ms, result: row.result, error: row.error });
    return false;
  });
}

/**
 * Leaves each error only in the field for errors, and lets the end of a callee begin where the callee began.
 * @param {Row} row
 * @returns {Row}
 */
function plain(row) {
  const { kind, detail, depth, at_ms: at, took_ms: ms } = row;
  if (kind === "failure") return { ...row, detail: "", error: detail };
  if (kind !== "end") return row;
  if (depth > 0) return { ...row, detail: functionOf(row) ?? "", at_ms: at - (ms ?? 0) };
  return { ...row, detail: detail.split(":")[0] };
}

/**
 * Says what has become of the last step if it has no answer: it goes on, or its attempt has failed. The same
 * holds for the calls that lead to it.
 * @param {Row[]} rows
 * @param {string} state
 */
function markUnanswered(rows, state) {
  const goesOn = state === "running" || state === "waiting";
  const hasFailed = state === "retrying" || state === "parked";
  let depth = Infinity;
  for (const row of [...rows].reverse()) {
    if (row.kind === "failure" || row.kind === "end" || row.depth >= depth) continue;

    depth = row.depth;
    if (typeof row.took_ms === "number" || !LASTING.includes(row.kind)) continue;
    if (goesOn) Object.assign(row, { isOpen: true, took_ms: Math.max(0, Date.now() - row.at_ms) });
    else if (hasFailed) row.error ??= "no answer";
  }
}

/** @type {(row: Row, begin: number, total: number) => HTMLElement} */
function item({ kind, detail, depth, at_ms: at, took_ms: ms, result, error, isOpen }, begin, total) {
  const [label, usual] = KINDS[kind] ?? [kind.replace("_", " "), "quiet"];
  const hasFailed = typeof error === "string";
  const tone = hasFailed ? "bad" : kind === "end" && depth === 0 && detail ? "quiet" : usual;

  const about = element(
    "div",
    { className: "step" },
    badge(tone, label),
    detail && element("span", {}, ...(WITH_IDS.includes(kind) ? withLinks(detail) : [detail])),
    result && element("pre", { className: "result" }, `→ ${result}`),
    error && element("pre", { className: "error" }, error),
  );
  about.style.setProperty("--depth", String(depth));

  const bar = element("span", { className: isOpen ? `${tone} open` : tone });
  bar.style.left = `${(100 * (at - begin)) / (total || 1)}%`;
  bar.style.width = `${(100 * (ms ?? 0)) / (total || 1)}%`;
  return element(
    "li",
    {},
    element("time", { title: time(at) }, clock(at, begin)),
    about,
    element("span", { className: "took" }, typeof ms === "number" && took(ms), isOpen && " so far"),
    element("span", { className: "track" }, bar),
  );
}
