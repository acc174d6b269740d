// Users' keys and values as text, with nothing changed or hidden. `JSON.parse` would round their numbers.

import { preview, textOrHex } from "./format.js";

/** The parts of a text in JSON: strings, punctuation, and all other values. */
const TOKENS = /"[^"\\]*(?:\\.[^"\\]*)*"|[{}[\],:]|[^\s"{}[\],:]+/g;

/** The most levels by which JSON is indented. Without a limit, a short text could become a very long one. */
const LEVELS_MAX = 20;

/** A key that is shown without quotes: it has only visible characters, with single spaces between them. */
const PLAIN = /^(?!")[^\p{C}\p{Z}\p{DI}]+(?: [^\p{C}\p{Z}\p{DI}]+)*$/u;

/** @type {Record<string, string>} */
const ESCAPES = { "\t": "\\t", "\n": "\\n", "\r": "\\r", '"': '\\"', "\\": "\\\\" };

/** @type {(text: string) => Uint8Array} */
export const utf8 = (text) => new TextEncoder().encode(text);

/** @type {(digits: string) => Uint8Array} */
export const fromBase64 = (digits) => Uint8Array.from(atob(digits), (letter) => letter.charCodeAt(0));

/** @type {(bytes: Uint8Array) => string} */
export const toBase64 = (bytes) => btoa(Array.from(bytes, (byte) => String.fromCharCode(byte)).join(""));

/** @type {(token: string) => number} */
const levelsAfter = (token) =>
  Number(["{", "["].includes(token)) - Number(["}", "]"].includes(token));

/**
 * Rewrites an answer, so that users' JSON in it becomes a string with its very text.
 * @param {string} json
 * @param {{name: string, level: number, as: string}} member the name of such members, the number of brackets
 *   around them, and their new name
 */
export function withJsonAsText(json, { name, level: wanted, as }) {
  let [written, copied, level, begin, last] = ["", 0, 0, -1, { token: "", index: 0 }];
  for (const { 0: token, index } of json.matchAll(TOKENS)) {
    if (level === wanted && begin >= 0 && (token === "," || token === "}")) {
      written += `"${as}":${JSON.stringify(json.slice(begin, index).trim())}`;
      [copied, begin] = [index, -1];
    } else if (level === wanted && token === ":" && last.token === `"${name}"`) {
      written += json.slice(copied, last.index);
      begin = index + 1;
    }
    level += levelsAfter(token);
    last = { token, index };
  }
  return written + json.slice(copied);
}

/**
 * Gives each member of JSON a line of its own. Any other text stays as it is.
 * @param {string} text
 */
function indented(text) {
  try {
    JSON.parse(text);
  } catch {
    return text;
  }

  let [level, last] = [0, ""];
  const lines = Array.from(text.matchAll(TOKENS), ([token]) => {
    const [opens, closes] = [levelsAfter(last) > 0, levelsAfter(token) < 0];
    level += Number(opens) - Number(closes);
    const before = opens !== closes || last === "," ? `\n${"  ".repeat(Math.min(level, LEVELS_MAX))}` : "";
    last = token;
    return before + (token === ":" ? ": " : token);
  });
  return lines.join("");
}

/**
 * Shows an input or a result, which an answer has as text, or as bytes.
 * @type {(text: string | null | undefined, bytes: ArrayLike<number> | null | undefined) => string}
 */
export const data = (text, bytes) => indented(textOrHex(bytes ? Uint8Array.from(bytes) : utf8(text ?? "")));

/** @type {(bytes: Uint8Array) => string} */
const inHex = (bytes) => Array.from(bytes, (byte) => `\\x${byte.toString(16).padStart(2, "0")}`).join("");

/**
 * The text for a key. Unless it is plain, it has quotes and escapes, so that no two keys look the same.
 * @param {Uint8Array} key
 */
export function keyText(key) {
  try {
    const text = new TextDecoder("utf-8", { fatal: true, ignoreBOM: true }).decode(key);
    const escape = (/** @type {string} */ letter) => ESCAPES[letter] ?? inHex(utf8(letter));
    return PLAIN.test(text) ? text : `"${text.replace(/(?! )["\\\p{C}\p{Z}\p{DI}]/gu, escape)}"`;
  } catch {
    return `"${inHex(key)}"`;
  }
}

/** @type {(key: string) => string} */
export const keyPreview = (key) => preview(keyText(utf8(key)));

/**
 * The key for a text of `keyText`, or for one that a person has typed.
 * @param {string} text
 */
export function keyBytes(text) {
  const inner = text.match(/^"(.*)"$/s)?.[1];
  if (inner === undefined) return utf8(text);

  const bytes = (inner.match(/\\x[0-9a-f]{2}|\\.|./gisu) ?? []).flatMap((part) => {
    if (part.length === 4) return [parseInt(part.slice(2), 16)];
    return [...utf8(Object.keys(ESCAPES).find((letter) => ESCAPES[letter] === part) ?? part)];
  });
  return Uint8Array.from(bytes);
}
