// Numbers, times and values as text for people.

/** The most characters of a value in a cell of a table. */
const PREVIEW_MAX_CHARACTERS = 160;

/** @type {[unit: string, ms: number][]} */
const TIME_UNITS = [["d", 86_400_000], ["h", 3_600_000], ["min", 60_000], ["s", 1000]];

/** @type {[unit: string, bytes: number][]} */
const BYTE_UNITS = [["TiB", 2 ** 40], ["GiB", 2 ** 30], ["MiB", 2 ** 20], ["KiB", 2 ** 10]];

/** @type {(number: number) => string} */
export const count = (number) => number.toLocaleString("en");

/** @type {(number: number) => string} */
export const rounded = (number) => count(number >= 100 ? Math.round(number) : Number(number.toPrecision(2)));

/** @param {number} ms */
export function duration(ms) {
  const [unit, size] = TIME_UNITS.find(([, size]) => ms >= size) ?? ["ms", 1];
  return `${rounded(ms / size)} ${unit}`;
}

/** @param {number} bytes */
export function size(bytes) {
  const [unit, size] = BYTE_UNITS.find(([, size]) => bytes >= size) ?? ["B", 1];
  return `${rounded(bytes / size)} ${unit}`;
}

/**
 * A moment in the browser's time zone, such as `2027-01-31 09:00:00`.
 * @param {number | string} moment Unix time in ms, or a text by RFC 3339
 */
export function time(moment) {
  return new Date(moment).toLocaleString("sv-SE");
}

/** @param {string} text */
export function preview(text) {
  return text.length > PREVIEW_MAX_CHARACTERS ? `${text.slice(0, PREVIEW_MAX_CHARACTERS)}…` : text;
}

/**
 * Shows users' data, which an answer has as JSON, as text, or as neither.
 * @param {unknown} json
 * @param {string | null | undefined} text
 * @param {number} [indent]
 */
export function data(json, text, indent) {
  return json === undefined ? (text ?? "(bytes that are not text)") : JSON.stringify(json, null, indent);
}
