// The views of tables: all of them, and the objects of one.

import { Refusal, get, getBytes, optional, tablePath } from "./api.js";
import { address, badge, code, element, facts, field, form, heading } from "./dom.js";
import { link, remark, section, table } from "./dom.js";
import { count, data, duration, fromBase64, preview, size, textOrHex } from "./format.js";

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
  const [all, page, value] = await Promise.all([
    optional(get("Tables", "v1/tables")),
    get("Page", `${tablePath(name)}/scan`, { ...place, limit: String(PAGE_OBJECTS) }),
    key === null ? null : optional(getBytes(`${tablePath(name)}/get`, { key })),
  ]);

  const declared = all instanceof Refusal ? undefined : all.tables.find((of) => of.name === name);
  const keyLink = (/** @type {string} */ key) => link(address("table", { name, ...place, key }), code(key));
  const ofBase64 = (/** @type {string} */ digits) => code(preview(textOrHex(fromBase64(digits))));
  const rows = table(page.objects, page.next ? "This page is empty." : "There is no such object.", [
    ["Key", (of) => (typeof of.key === "string" ? keyLink(of.key) : ofBase64(of.key_base64 ?? "")), "long"],
    [
      "Value",
      (of) => (of.base64 ? ofBase64(of.base64) : code(preview(data(of.value, of.text, null)))),
      "long",
    ],
  ]);
  const next = page.next && link(address("table", { name, ...place, after: page.next }), "Next page");
  const ownName = element("input", { type: "hidden", name: "name", value: name });

  return [
    heading(name),
    declared && section(null, about(declared)),
    form("table", "Find", ownName, field("prefix", "Keys that begin with", place.prefix)),
    value !== null && section(key, value instanceof Refusal ? remark(value.message) : whole(value)),
    section(null, rows, next && element("p", {}, next)),
  ];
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
  const rest = value.length > VALUE_MAX_CHARACTERS ? "\n… `halfmoon table get` shows all of it." : "";
  return element("pre", {}, value.slice(0, VALUE_MAX_CHARACTERS), rest);
}
