// Folds the steps of a fan-out into one row.

/** @typedef {import("./steps.js").Row} Row */

/** A fold with more rows is closed at first. */
const OPEN_MAX = 12;

/** The kinds of steps that a fan-out of spawns or children repeats. */
const REPEATED = ["spawn", "child", "wait"];

/** The folds that the user has opened or closed. They stay so when the view is drawn again. */
const toggled = /** @type {Map<string, boolean>} */ (new Map());

/** @type {(fold: Row) => string} */
const keyOf = ({ kind, at_ms: at }) => `${kind} ${at}`;

/** @type {(fold: Row) => boolean} */
export const isUnfolded = (fold) => toggled.get(keyOf(fold)) ?? (fold.inner ?? []).length <= OPEN_MAX;

/** @type {(fold: Row) => unknown} */
export const toggle = (fold) => toggled.set(keyOf(fold), !isUnfolded(fold));

/**
 * @param {Row[]} rows
 * @param {boolean} isCut whether some steps are no longer known
 */
export function withFolds(rows, isCut) {
  /** @type {Row[]} */
  const shown = [];
  for (let at = 0; at < rows.length; ) {
    const first = rows[at];
    const depth = first.kind === "end" ? first.depth - 1 : first.depth;
    /** @type {(row: Row) => boolean | undefined} */
    const belongs = first.isParallel
      ? (row) => row.depth > depth || (row.isParallel && row.depth === depth)
      : (row) => row.kind === first.kind;
    const end = rows.findIndex((row, index) => index > at && !belongs(row));
    const run = rows.slice(at, end < 0 ? rows.length : end);

    const folds = first.isParallel ? run.length > 1 : REPEATED.includes(first.kind) && run.length > OPEN_MAX;
    shown.push(folds ? fold(run, depth, isCut) : first);
    at += folds ? run.length : 1;
  }
  return shown;
}

/** @type {(run: Row[], depth: number, isCut: boolean) => Row} */
function fold(run, depth, isCut) {
  const [first] = run;
  const begun = run.filter((row) => row.depth === depth);
  const ended = run.filter((row) => row.kind === "end" && row.depth === depth + 1);
  const names = new Set([...begun, ...ended].map((row) => row.detail.split(" ")[0].split(".").at(-1)));
  const count = `${isCut ? "at least " : ""}${Math.max(begun.length, ended.length)}`;
  const errors = [...begun, ...ended].filter((row) => typeof row.error === "string");
  const at = Math.min(...run.map((row) => row.at_ms));
  return {
    kind: first.isParallel ? "call" : first.kind,
    detail: first.kind === "wait" ? `${count} times` : `${[...names].join(", ")}, ${count} times`,
    depth,
    at_ms: at,
    took_ms: Math.max(...run.map((row) => row.at_ms + (row.took_ms ?? 0))) - at,
    error: errors.length > 0 ? `${errors.length} failed, the first with: ${errors[0].error}` : undefined,
    isOpen: run.some((row) => row.isOpen),
    // Nothing tells which callee has made a step. So none stands below a single call.
    inner: run.map((row) => ({ ...row, depth: depth + 1 })),
  };
}
