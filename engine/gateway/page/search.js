// Finds the calls that the list shows.

import { Refusal, forEach, get, optional, unlessRefused } from "./api.js";
import { TONES, UNFINISHED, stateOf } from "./states.js";

/** @typedef {import("./api.js").Schemas} Schemas */
/** @typedef {Omit<Schemas["ListedInvocation"], "engine" | "ends_in_ms">} Listed */

/** The most calls that an engine lists. */
export const LISTED_MAX = 1000;

const PARTIAL = "Some calls may be missing: more are suspended than a search reads. Name a function.";

/** @type {Record<string, string[]>} */
export const GROUPS = { all: Object.keys(TONES), unfinished: UNFINISHED };

/**
 * Whether a search is so cheap that it may be repeated.
 * @param {URLSearchParams} parameters
 */
export const isQuick = (parameters) => !["key", "from", "to", "limit"].some((name) => parameters.get(name));

/**
 * The function of a search, as lists name it.
 * @param {URLSearchParams} parameters
 */
export const functionOf = (parameters) =>
  parameters.get("function")?.trim().replace(/^default\./, "") || null;

/**
 * The calls that fit the parameters of the view, the newest first, and what may be missing.
 * @param {URLSearchParams} parameters
 * @param {string[]} functions the names of all functions
 * @returns {Promise<{calls: Listed[], more: boolean, troubles: string[]}>}
 */
export async function search(parameters, functions) {
  const [name, key] = [functionOf(parameters), parameters.get("key")?.trim()];
  const state = parameters.get("state") ?? "all";
  const states = GROUPS[state] ?? [state];
  // A period includes all of its last minute.
  const [since, until] = [moment(parameters.get("from"), 0), moment(parameters.get("to"), 59_999)];
  const { invocations, more, partial, unanswered } = await get("Invocations", "v1/invocations", {
    state: states.join(","),
    function: name,
    since_ms: since?.toString(),
    until_ms: until?.toString(),
    newest_first: "true",
    limit: key ? String(LISTED_MAX) : parameters.get("limit") || null,
  });
  const troubles = unanswered.map(({ engine, why }) => `Engine ${engine} gives no list: ${why}`);
  if (partial) troubles.push(PARTIAL);
  const listed = eachOnce(invocations);
  if (!key) return { calls: listed, more, troubles };

  /** @type {Listed[]} */
  const calls = listed.filter((call) => call.key?.includes(key));
  for (const found of await forEach(name ? [name] : functions, (name) => withKey(name, key))) {
    if (found instanceof Refusal) {
      if (found.code !== "unknown_invocation") troubles.push(found.message);
      continue;
    }
    const started = startOf(found);
    const isOutside = started < (since ?? 0) || started > (until ?? Infinity);
    const isListed = calls.some(({ id }) => id === found.id);
    if (states.includes(found.state) && !isOutside && !isListed) calls.push(found);
  }
  return { calls: calls.sort((a, b) => startOf(b) - startOf(a)), more, troubles: [...new Set(troubles)] };
}

/** @type {(call: Listed) => number} */
const startOf = (call) => call.started_at_ms ?? Date.now() - call.age_ms;

/**
 * A call that changes its state while the engines are asked may be in two of their lists.
 * @param {Listed[]} calls
 */
function eachOnce(calls) {
  const byId = new Map(calls.map((call) => [call.id, call]));
  calls.filter((call) => call.unnoticed).forEach((call) => byId.set(call.id, call));
  return [...byId.values()];
}

/**
 * Unix time in ms, from the text of a field for a time in the browser's zone.
 * @type {(text: string | null, laterMs: number) => number | undefined}
 */
const moment = (text, laterMs) => (text ? Math.max(0, new Date(text).getTime() + laterMs) : undefined);

/**
 * The call of a function with exactly this key. It is found for as long as its result is kept, and so for
 * longer than lists have it.
 * @type {(name: string, key: string) => Promise<Listed>}
 */
async function withKey(name, key) {
  const call = await get("Invocation", `v1/functions/${encodeURIComponent(name)}/invocation`, { key });
  const history = unlessRefused(await optional(get("History", `v1/invocations/${call.id}/history`)));
  return {
    id: call.id,
    key,
    function: name,
    state: stateOf(call),
    age_ms: NaN,
    started_at_ms: history?.started_at_ms,
    attempts: call.attempts ?? 0,
    error: call.error?.message ?? call.trouble ?? null,
    next_in_ms: call.next_in_ms ?? null,
    unnoticed: history?.acts?.includes("dismiss"),
  };
}
