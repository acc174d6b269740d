// What a person can do with calls. Each act works on one call, and on many.

import { button, runForAll, valueFields } from "./acts.js";
import { Refusal, begin, forEach, get, optional, post, send, tablePath } from "./api.js";
import { code, element, remark } from "./dom.js";
import { keyPreview } from "./exact.js";
import { counted, short } from "./format.js";
import { stateOf } from "./states.js";

/** @typedef {import("./acts.js").Outcome} Outcome */
/** @typedef {import("./api.js").Schemas} Schemas */

/**
 * A call, and the names of the acts that can work on it.
 * @typedef {{id: string, acts: string[], name?: string}} Target
 */

/**
 * @typedef {object} CallAct
 * @property {string} verb
 * @property {string} right the right that a token needs
 * @property {string} about
 * @property {"grave"} [look]
 * @property {string} [like] the act on whose calls this one works
 * @property {string} others what is true of the calls on which the act cannot work
 * @property {string} [yes] the text of the button that confirms, before the calls
 * @property {(path: string) => Promise<Outcome>} request
 */

const NOT_FAILED = "have not ended with an error, or were given up";

/** @type {Record<string, CallAct>} */
const ACTS = {
  resume: {
    verb: "Resume",
    right: "admin",
    about: "The next attempt begins now, with the version that is deployed now.",
    others: "are neither parked nor tried again",
    request: async (path) => {
      const { warning } = JSON.parse(await send("POST", `${path}/resume`));
      return [warning ? `resumed, but ${warning}` : "resumed", !warning];
    },
  },
  retry: {
    verb: "Retry",
    right: "admin",
    about: "The function runs again, with the same input. If it has had effects, they are only named.",
    others: NOT_FAILED,
    request: (path) => retry(path, {}),
  },
  repeat_effects: {
    verb: "Repeat effects",
    right: "admin",
    about: "The function runs again, with the same input. What it has done, it does again.",
    look: "grave",
    like: "retry",
    others: NOT_FAILED,
    request: (path) => retry(path, { repeat_effects: "true" }),
  },
  dismiss: {
    verb: "Dismiss",
    right: "cancel",
    about: "A call that is dismissed is no longer listed as failed. Nothing is run, and nothing is undone.",
    others: "have not failed unnoticed",
    request: (path) => send("POST", `${path}/dismiss`).then(() => ["dismissed", true]),
  },
  cancel: {
    verb: "Cancel",
    right: "cancel",
    about: "A function that waits is told, and makes its undo calls. Any other stops, and undoes nothing.",
    others: "have ended",
    yes: "End",
    request: (path) => cancel(path, {}),
  },
  force_cancel: {
    verb: "Force cancel",
    right: "admin",
    about: "The function ends at once. It makes no undo calls, and its children run on.",
    look: "grave",
    others: "have ended",
    yes: "End",
    request: (path) => cancel(path, { force: "true" }),
  },
};

/** @type {(path: string, query: Record<string, string>) => Promise<Outcome>} */
async function retry(path, query) {
  const { error } = await begin(`${path}/retry`, undefined, query);
  return error ? ["started again, and failed again", false] : ["started again", true];
}

/** @type {(path: string, query: Record<string, string>) => Promise<Outcome>} */
async function cancel(path, query) {
  const [status, call] = await post("Invocation", `${path}/cancel`, query);
  if (status === 200) return ["had already ended", false];
  if (call.status !== "finished") return ["told to end", true];
  return stateOf(call) === "cancelled" ? ["cancelled", true] : [`${stateOf(call)} meanwhile`, false];
}

/**
 * A button for each act that the token allows, and that can work on some of the calls.
 * @param {Target[]} calls
 * @param {string[]} may the rights of the token
 */
export function callButtons(calls, may) {
  return Object.entries(ACTS).map(([name, { verb, right, about, look, like, others, yes, request }]) => {
    const ids = idsFor(like ?? name, calls);
    const act = () => ({
      question: `${verb} ${named(ids, calls)}?`,
      about,
      fields: which(ids, calls, others),
      yes: yes && `${yes} ${ids.length === 1 ? "the call" : counted(ids.length, "call")}`,
      run: () => runForAll(verb, ids, short, (id) => request(`v1/invocations/${id}`)),
    });
    return ids.length > 0 && may.includes(right) && button(verb, act, look);
  });
}

/**
 * Names the calls on which an act works, if it leaves some out, and says why it does.
 * @type {(ids: string[], calls: Target[], others: string) => HTMLElement[]}
 */
function which(ids, calls, others) {
  if (ids.length === calls.length) return [];
  const chosen = calls.filter(({ id }) => ids.includes(id));
  const items = chosen.map(({ id, name }) => element("li", {}, code(short(id)), " ", name));
  return [element("ul", {}, ...items), remark(`Calls that ${others} are left out.`)];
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

/** @type {(promise: Schemas["Awaited"], content: import("./api.js").Content) => Promise<Outcome>} */
async function resolve({ table, key }, content) {
  await send("POST", `${tablePath(table)}/resolve`, { key }, content);
  return ["resolved", true];
}

/** The fields for the value of a promise. The engine would take an empty one, which is no JSON. */
function promiseFields() {
  const { fields, content } = valueFields("Value");
  const checked = () => {
    const value = content();
    if (value.body.trim() || value.headers["content-type"] !== "application/json") return value;
    throw new RangeError("type a value. To give the promise an empty one, send it as text.");
  };
  return { fields, content: checked };
}

const ABOUT_PROMISES = "A promise keeps its first value. All calls that wait for it go on.";

/** @param {Schemas["Awaited"]} promise */
export function resolveButton(promise) {
  const act = () => {
    const { fields, content } = promiseFields();
    const run = () => runForAll("Resolve", [content()], String, (value) => resolve(promise, value));
    const question = `Resolve ${keyPreview(promise.key)} in ${promise.table}`;
    return { question, about: ABOUT_PROMISES, fields, run };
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
    const { fields, content } = promiseFields();
    const run = async () => {
      const value = content();
      // All promises are found first, because some calls may wait for the same one.
      const histories = await forEach(ids, (id) => get("History", `v1/invocations/${id}/history`));
      return runForAll("Resolve", ids, short, async (id) => {
        const history = histories[ids.indexOf(id)];
        if (history instanceof Refusal) throw history;
        const [promise, ...others] = history.waits_for ?? [];
        if (!promise || others.length > 0) throw new Refusal(409, "it does not wait for a single promise");
        return resolve(promise, value);
      });
    };
    const question = `Resolve the promise of ${named(ids, calls)}`;
    const chosen = which(ids, calls, "wait for no promise");
    return { question, about: ABOUT_PROMISES, fields: [...chosen, ...fields], run };
  };
  return ids.length > 0 && may.includes("resolve") && button("Resolve", act);
}
