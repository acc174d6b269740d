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

/**
 * The time of day, with its ms. It has its date if an earlier time was on another day.
 * @param {number} ms Unix time
 * @param {number} earlierMs
 */
export function clock(ms, earlierMs) {
  const [day, ofDay] = time(ms).split(" ");
  const date = time(earlierMs).startsWith(day) ? "" : `${day} `;
  return `${date}${ofDay}.${String(Math.floor(ms) % 1000).padStart(3, "0")}`;
}

/** @type {(number: number, thing: string) => string} */
export const counted = (number, thing) => `${count(number)} ${thing}${number === 1 ? "" : "s"}`;

/**
 * The first digits of an id or a version.
 * @param {string} digits
 */
export const short = (digits) => digits.slice(0, 12);

/**
 * The line of an error that says most. That is the first, or the exception at the end of a traceback.
 * @param {string} error
 */
export function headline(error) {
  const [first, ...frames] = error.split(/\n(?= {2}File ")/);
  return frames.at(-1)?.match(/^\S.*/m)?.[0] ?? first.split("\n")[0];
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
