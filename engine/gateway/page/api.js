// Requests to the engine that has served the page.

import { queryOf } from "./dom.js";

/** @typedef {import("./openapi.js").components["schemas"]} Schemas */
/** @typedef {Record<string, string | null | undefined>} Query */

/** How long the page waits for an answer. */
const TIMEOUT_MS = 35_000;

/** The token is kept until the browser's tab is closed, and no other tab sees it. */
export const token = {
  get: () => sessionStorage.getItem("token") ?? "",
  set: (/** @type {string} */ value) => sessionStorage.setItem("token", value),
};

/** A request that the engine has refused, or has not answered. */
export class Refusal extends Error {
  /**
   * @param {number | null} status the HTTP status, if there is an answer
   * @param {string} message
   */
  constructor(status, message) {
    super(message);
    this.status = status;
  }
}

/**
 * Sends a request, and returns the text of its answer.
 * @param {"GET" | "POST"} method
 * @param {string} path
 * @param {Query} query
 */
export async function send(method, path, query = {}) {
  const headers = token.get() ? { authorization: `Bearer ${token.get()}` } : undefined;
  const signal = AbortSignal.timeout(TIMEOUT_MS);
  let answer, text;
  try {
    answer = await fetch(`${path}?${queryOf(query)}`, { method, headers, signal, cache: "no-store" });
    text = await answer.text();
  } catch {
    const unknown = method === "POST" ? " It may have done what you asked for." : "";
    throw new Refusal(null, `The engine does not answer.${unknown}`);
  }

  if (answer.ok) return text;
  // An error of a proxy is not JSON.
  const isJson = answer.headers.get("content-type") === "application/json";
  const why = isJson ? JSON.parse(text).error?.message : undefined;
  throw new Refusal(answer.status, why ?? `The answer has the status ${answer.status}.`);
}

/**
 * Gets a document of the API.
 * @template {keyof Schemas} Name
 * @param {Name} _type the name of the document in the description of the API
 * @param {string} path
 * @param {Query} [query]
 * @returns {Promise<Schemas[Name]>}
 */
export async function get(_type, path, query) {
  return JSON.parse(await send("GET", path, query), keepLongIntegers);
}

/**
 * JavaScript would round an integer of more than 53 bits, such as an id in a user's value. This keeps its
 * digits for `JSON.stringify`, in browsers that can.
 * @param {string} _key
 * @param {unknown} value
 * @param {{source: string}} [context]
 */
function keepLongIntegers(_key, value, context) {
  const isRounded = Number.isInteger(value) && !Number.isSafeInteger(value);
  return isRounded && context ? Reflect.get(JSON, "rawJSON")(context.source) : value;
}

/**
 * Waits for a part of a view. If the engine refuses it, the other parts are still shown.
 * @template Part
 * @param {Promise<Part>} part
 * @returns {Promise<Part | Refusal>}
 */
export async function optional(part) {
  try {
    return await part;
  } catch (error) {
    if (error instanceof Refusal && error.status !== null && error.status !== 401) return error;
    throw error;
  }
}
