// Requests to the engine that has served the page.

import { queryOf } from "./dom.js";
import { withJsonAsText } from "./exact.js";

/** @typedef {import("./openapi.js").components["schemas"]} Schemas */
/** @typedef {Record<string, string | null | undefined>} Query */
/** @typedef {{body: string, headers: Record<string, string>}} Content */

/** How long the page waits for an answer. */
const TIMEOUT_MS = 35_000;

/** The most requests of one act or search at once. A browser has six connections, and views need some. */
const AT_ONCE_MAX = 4;

/** The errors that tell what has become of a call which was begun. */
const ENDS = ["function_failed", "in_doubt", "cancelled", "parked"];

/** The members of documents that have users' JSON, and those that have the same as text. */
const USERS_JSON = new Map([
  ["History", { name: "input", level: 1, as: "input_text" }],
  ["Page", { name: "value", level: 3, as: "text" }],
]);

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
   * @param {string} [code] the code of the error, if the engine has given one
   */
  constructor(status, message, code) {
    super(message);
    this.status = status;
    this.code = code;
  }

  /** Whether the request may have been carried out. An error without a code is from a proxy. */
  get isUnsure() {
    return this.status === null || this.code === "unknown" || (this.status >= 500 && !this.code);
  }
}

/**
 * Sends a request. Returns its answer, whatever the status is.
 * @param {"GET" | "POST"} method
 * @param {string} path
 * @param {Query} query
 * @param {Content} [content]
 */
async function exchange(method, path, query, content) {
  const headers = { ...content?.headers, ...(token.get() && { authorization: `Bearer ${token.get()}` }) };
  const [body, signal] = [content?.body, AbortSignal.timeout(TIMEOUT_MS)];
  let answer, bytes;
  try {
    answer = await fetch(`${path}?${queryOf(query)}`, { method, headers, body, signal, cache: "no-store" });
    bytes = new Uint8Array(await answer.arrayBuffer());
  } catch {
    const unknown = method === "POST" ? " It may have done what you asked for." : "";
    throw new Refusal(null, `The engine does not answer.${unknown}`);
  }

  const text = new TextDecoder().decode(bytes);
  // An error of a proxy is not JSON.
  const isJson = answer.headers.get("content-type") === "application/json";
  const error = !answer.ok && isJson ? JSON.parse(text).error : undefined;
  const why = error?.message ?? `The answer has the status ${answer.status}.`;
  const refusal = answer.ok ? null : new Refusal(answer.status, why, error?.code);
  return { status: answer.status, text, bytes, refusal, call: answer.headers.get("halfmoon-instance") };
}

/**
 * Sends a request, and returns the text of its answer.
 * @param {"GET" | "POST"} method
 * @param {string} path
 * @param {Query} query
 * @param {Content} [content]
 */
export async function send(method, path, query = {}, content) {
  const { text, refusal } = await exchange(method, path, query, content);
  if (refusal) throw refusal;
  return text;
}

/**
 * Asks for a change. Returns the status of the answer, and its document.
 * @template {keyof Schemas} Name
 * @param {Name} _type the name of the document in the description of the API
 * @param {string} path
 * @param {Query} [query]
 * @returns {Promise<[number, Schemas[Name]]>}
 */
export async function post(_type, path, query = {}) {
  const { status, text, refusal } = await exchange("POST", path, query);
  if (refusal) throw refusal;
  return [status, JSON.parse(text)];
}

/**
 * Gets the bytes of an answer.
 * @param {string} path
 * @param {Query} query
 */
export async function getBytes(path, query) {
  const { bytes, refusal } = await exchange("GET", path, query);
  if (refusal) throw refusal;
  return bytes;
}

/**
 * Sends a request that begins a call. Returns the call's id, and the error with which it has failed already.
 * @param {string} path
 * @param {Content} [content]
 * @param {Record<string, string>} [query]
 */
export async function begin(path, content, query = {}) {
  const { refusal, call } = await exchange("POST", path, query, content);
  if (refusal && !ENDS.includes(refusal.code ?? "")) throw refusal;
  return { id: call, error: refusal };
}

/** The rights of the token. A view offers only the acts that they allow. */
export async function rights() {
  return (await get("Access", "v1/access")).rights;
}

/**
 * The path of a table.
 * @param {string} name NAMESPACE/NAME
 */
export const tablePath = (name) => `v1/tables/${encodeURIComponent(name.replace("/", "."))}`;

/**
 * Sends requests for many items, a few at once. Returns what has come of each item, in their order.
 * @template Item, Answer
 * @param {Item[]} items
 * @param {(item: Item) => Promise<Answer>} request
 * @returns {Promise<(Answer | Refusal)[]>}
 */
export async function forEach(items, request) {
  /** @type {(Answer | Refusal)[]} */
  const answers = [];
  const remaining = items.entries();
  const work = async () => {
    for (const [index, item] of remaining) {
      try {
        answers[index] = await request(item);
      } catch (error) {
        if (!(error instanceof Refusal)) throw error;
        answers[index] = error;
      }
    }
  };
  await Promise.all(Array.from({ length: AT_ONCE_MAX }, work));
  return answers;
}

/**
 * Gets a document of the API.
 * @template {keyof Schemas} Name
 * @param {Name} type the name of the document in the description of the API
 * @param {string} path
 * @param {Query} [query]
 * @returns {Promise<Schemas[Name]>}
 */
export async function get(type, path, query) {
  const [json, member] = [await send("GET", path, query), USERS_JSON.get(type)];
  return JSON.parse(member ? withJsonAsText(json, member) : json);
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

/**
 * A part of a view, unless the engine has refused it.
 * @template Part
 * @param {Part | Refusal} part
 */
export const unlessRefused = (part) => (part instanceof Refusal ? undefined : part);
