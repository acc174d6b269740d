// What a person can do with calls. Each act works on one call, and on many.

import { accepted, button, runForAll, valueFields } from "./acts.js";
import { Refusal, begin, forEach, get, optional, send, tablePath } from "./api.js";
import { counted, short } from "./format.js";

/** @typedef {import("./api.js").Schemas} Schemas */

/**
 * A call, and the names of the acts that can work on it.
 * @typedef {{id: string, acts: string[]}} Target
 */

/**
 * @typedef {object} CallAct
 * @property {string} verb
 * @property {string} right the right that a token needs
 * @property {string} about
 * @property {"grave"} [look]
 * @property {string} [like] the act on whose calls this one works
 * @property {(path: string) => Promise<unknown>} request
 */

/** @type {Record<string, CallAct>} */
const ACTS = {
  resume: {
    verb: "Resume",
    right: "admin",
    about: "The next attempt begins now, with the version that is deployed now.",
    request: (path) => send("POST", `${path}/resume`),
  },
  retry: {
    verb: "Retry",
    right: "admin",
    about: "The function runs again, with the same input. If it has had effects, they are only named.",
    request: (path) => begin(`${path}/retry`),
  },
  repeat_effects: {
    verb: "Repeat effects",
    right: "admin",
    about: "The function runs again, with the same input. What it has done, it does again.",
    look: "grave",
    like: "retry",
    request: (path) => begin(`${path}/retry`, undefined, { repeat_effects: "true" }),
  },
  dismiss: {
    verb: "Dismiss",
    right: "cancel",
    about: "A call that is dismissed is no longer listed as failed. Nothing is run, and nothing is undone.",
    request: (path) => send("POST", `${path}/dismiss`),
  },
  cancel: {
    verb: "Cancel",
    right: "cancel",
    about: "A function that waits is told, and makes its undo calls. Any other stops, and undoes nothing.",
    request: (path) => send("POST", `${path}/cancel`),
  },
  force_cancel: {
    verb: "Force cancel",
    right: "admin",
    about: "The function ends at once. It makes no undo calls, and its children run on.",
    look: "grave",
    request: (path) => send("POST", `${path}/cancel`, { force: "true" }),
  },
};

/**
 * A button for each act that the token allows, and that can work on some of the calls.
 * @param {Target[]} calls
 * @param {string[]} may the rights of the token
 */
export function callButtons(calls, may) {
  return Object.entries(ACTS).map(([name, { verb, right, about, look, like, request }]) => {
    const ids = idsFor(like ?? name, calls);
    const run = () => runForAll(verb, ids, short, (id) => request(`v1/invocations/${id}`));
    const act = () => ({ question: `${verb} ${named(ids, calls)}?`, about, run });
    return ids.length > 0 && may.includes(right) && button(verb, act, look);
  });
}

/** @type {(act: string, calls: Target[]) => string[]} */
const idsFor = (act, calls) => calls.filter(({ acts }) => acts.includes(act)).map(({ id }) => id);

/** @type {(ids: string[], calls: Target[]) => string} */
function named(ids, calls) {
  if (calls.length === 1) return "this call";
  return (ids.length < calls.length ? `${ids.length} of the ` : "") + counted(calls.length, "call");
}

/**
 * The promises that a call waits for. An object that has a value cannot be resolved.
 * @param {Schemas["History"]} history
 */
export async function openPromises({ waits_for: objects = [] }) {
  const read = objects.map(({ table, key }) => optional(send("GET", `${tablePath(table)}/get`, { key })));
  const codes = (await Promise.all(read)).map((value) => value instanceof Refusal && value.code);
  return objects.filter((_, index) => codes[index] === "unknown_object");
}

/** @type {(promise: Schemas["Awaited"], content: import("./api.js").Content) => Promise<unknown>} */
const resolve = ({ table, key }, content) => send("POST", `${tablePath(table)}/resolve`, { key }, content);

const ABOUT_PROMISES = "A promise keeps its first value. All calls that wait for it go on.";

/** @param {Schemas["Awaited"]} promise */
export function resolveButton(promise) {
  const act = () => {
    const { fields, content } = valueFields("Value");
    const run = () => resolve(promise, content()).then(() => accepted("Resolve"));
    return { question: `Resolve ${promise.key} in ${promise.table}`, about: ABOUT_PROMISES, fields, run };
  };
  return button("Resolve", act, "main");
}

/**
 * A button that gives one value to the promises of some calls. It needs their histories.
 * @param {Target[]} calls
 * @param {string[]} may the rights of the token
 */
export function resolveAllButton(calls, may) {
  const ids = idsFor("resolve", calls);
  const act = () => {
    const { fields, content } = valueFields("Value");
    const run = async () => {
      // All promises are found first, because some calls may wait for the same one.
      const histories = await forEach(ids, (id) => get("History", `v1/invocations/${id}/history`));
      return runForAll("Resolve", ids, short, async (id) => {
        const history = histories[ids.indexOf(id)];
        if (history instanceof Refusal) throw history;
        const [promise, ...others] = history.waits_for ?? [];
        if (!promise || others.length > 0) throw new Refusal(409, "it does not wait for a single promise");
        await resolve(promise, content());
      });
    };
    return { question: `Resolve the promise of ${named(ids, calls)}`, about: ABOUT_PROMISES, fields, run };
  };
  return ids.length > 0 && may.includes("admin") && button("Resolve", act);
}
