// Numbers, times and values as text for people.

/** The most characters of a value in a cell of a table. */
const PREVIEW_MAX_CHARACTERS = 160;

/** The most bytes that are shown in hex. */
export const HEX_MAX_BYTES = 16 * 1024;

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

/** @type {(ms: number) => string} */
export const timeOfDay = (ms) => time(ms).split(" ")[1];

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

/** @type {(text: string) => string} */
export const sentence = (text) => `${text.charAt(0).toUpperCase()}${text.slice(1).replace(/\.$/, "")}.`;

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
 * Shows bytes as text if they are that, and otherwise in hex. A struct of small numbers is valid UTF-8, so
 * control characters count, too.
 * @param {Uint8Array} bytes
 */
export function textOrHex(bytes) {
  const hasControl = bytes.some((byte) => byte === 127 || (byte < 32 && ![9, 10, 13].includes(byte)));
  try {
    if (!hasControl) return new TextDecoder("utf-8", { fatal: true, ignoreBOM: true }).decode(bytes);
  } catch {
    // The bytes are not UTF-8.
  }
  const pairs = Array.from(bytes.subarray(0, HEX_MAX_BYTES), (byte) => byte.toString(16).padStart(2, "0"));
  const lines = pairs.join(" ").replace(/(.{47}) /g, "$1\n");
  const part = bytes.length > HEX_MAX_BYTES ? `The first ${count(HEX_MAX_BYTES)} of ` : "";
  return `${part}${counted(bytes.length, "byte")} in hex:\n${lines}${part && " …"}`;
}
