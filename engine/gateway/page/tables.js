// The views of tables: all of them, and the objects of one.

import { Refusal, get, getBytes, optional, tablePath } from "./api.js";
import { address, badge, code, element, facts, field, form, heading } from "./dom.js";
import { link, notice, remark, section, table } from "./dom.js";
import { fromBase64, keyBytes, keyText, toBase64, utf8 } from "./exact.js";
import { HEX_MAX_BYTES, count, duration, preview, size, textOrHex } from "./format.js";

/** @typedef {import("./api.js").Schemas} Schemas */

/** How many objects the browser of keys shows at once. */
const PAGE_OBJECTS = 50;

/** The most characters of a value that are shown. */
const VALUE_MAX_CHARACTERS = 100_000;

export async function tables() {
  const { tables } = await get("Tables", "v1/tables");

  // An engine has to count the objects. So the list does not wait for that, and asks for one size at a time.
  const sizes = new Map(tables.map(({ name }) => [name, element("span", {}, "…")]));
  setTimeout(async () => {
    for (const [name, cell] of sizes) {
      if (cell.isConnected) cell.textContent = await sizeOf(name);
    }
  });

  const rows = table(tables, "No table is declared.", [
    ["Table", (of) => link(address("table", { name: of.name }), of.name)],
    ["Protocol", protocol],
    ["Decided by", (of) => of.decided_by],
    ["Transactions", (of) => (of.transactional ? "yes" : "no")],
    ["Size", (of) => sizes.get(of.name)],
  ]);
  return [heading("Tables"), section(null, rows)];
}

/** @param {string} name */
async function sizeOf(name) {
  try {
    const { objects, bytes, next } = await get("Size", `${tablePath(name)}/size`);
    return `${next ? "over " : ""}${count(objects)} ${objects === 1 ? "object" : "objects"}, ${size(bytes)}`;
  } catch (error) {
    if (error instanceof Refusal) return "unknown";
    throw error;
  }
}

/** @param {Schemas["Table"]} of */
function protocol({ protocol, switching_to: next }) {
  return next ? badge("warn", `${protocol} → ${next}`) : protocol;
}

/** @param {URLSearchParams} parameters */
export async function objects(parameters) {
  const [name, key] = [parameters.get("name") ?? "", parameters.get("key")];
  const place = { prefix: parameters.get("prefix"), after: parameters.get("after") };
  const inBase64 = (/** @type {string | null} */ text) => toBase64(keyBytes(text ?? ""));
  const scan = { prefix_base64: inBase64(place.prefix), after: place.after, limit: String(PAGE_OBJECTS) };
  const [{ tables }, page, value] = await Promise.all([
    get("Tables", "v1/tables"),
    optional(get("Page", `${tablePath(name)}/scan`, scan)),
    key === null ? null : optional(getBytes(`${tablePath(name)}/get`, { key_base64: inBase64(key) })),
  ]);

  const declared = tables.find((of) => of.name === name);
  const ownName = element("input", { type: "hidden", name: "name", value: name });
  const shown = value instanceof Refusal ? [remark(value.message)] : value && whole(value);
  return [
    heading(name),
    declared && section(null, about(declared)),
    form("table", "Find", ownName, field("prefix", "Keys that begin with", place.prefix)),
    shown && section(null, element("h2", {}, code(keyText(keyBytes(key ?? "")))), ...shown),
    page instanceof Refusal ? notice("bad", page.message) : listed(page, { name, ...place }),
  ];
}

/**
 * @param {Schemas["Page"]} page
 * @param {Record<string, string | null>} place the parameters of the view that lead to this page
 */
function listed({ objects, next }, place) {
  const keyLink = (/** @type {Schemas["Object"]} */ { key: text, key_base64: digits }) => {
    const key = keyText(digits ? fromBase64(digits) : utf8(text ?? ""));
    return link(address("table", { ...place, key }), code(key));
  };
  const rows = table(objects, next ? "This page is empty." : "There is no such object.", [
    ["Key", keyLink, "long"],
    ["Value", (of) => code(preview(of.text ?? textOrHex(fromBase64(of.base64 ?? "")))), "long"],
  ]);
  const more = next && element("p", {}, link(address("table", { ...place, after: next }), "Next page"));
  const hint = remark('A key in quotes has escapes, as in "a\\tb\\xff". A search takes them, too.');
  return section(null, rows, more, hint);
}

/** @param {Schemas["Table"]} of */
function about(of) {
  const last = of.switches.at(-1);
  const outcome = last?.given_up ? ", given up" : "";
  return facts({
    Protocol: protocol(of),
    "Decided by": of.decided_by,
    Order: of.transactional ? `${of.order}, with transactions` : of.order,
    Load: of.load && `${count(of.load.reads_per_s)} reads and ${count(of.load.writes_per_s)} writes a second`,
    "Switch waits": of.waits_for ?? of.progress?.waits_for,
    "Last switch": last && `to ${last.to}, ${duration(last.began_ms_ago)} ago${outcome}: ${last.why}`,
  });
}

/** @param {Uint8Array} bytes */
function whole(bytes) {
  const value = textOrHex(bytes);
  const isCut = value.length > VALUE_MAX_CHARACTERS || (bytes.length > HEX_MAX_BYTES && value.endsWith(" …"));
  const rest = isCut && remark("This is only the beginning. `halfmoon table get` shows all of it.");
  const shown = element("pre", {}, value.slice(0, VALUE_MAX_CHARACTERS));
  return [bytes.length === 0 ? remark("The value is empty.") : shown, rest];
}
