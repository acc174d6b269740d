// The parts that all views are made of. A string always becomes a text node, so users' text stays text.

/** @typedef {Node | string | number | false | null | undefined} Child */
/** @typedef {"good" | "warn" | "bad" | "busy" | "undo" | "quiet"} Tone */

/**
 * A column of a table: its heading, its cell for a row, and whether the cell's text may wrap.
 * @template Row
 * @typedef {[heading: string, cell: (row: Row) => Child, length?: "long"]} Column
 */

/**
 * Makes an element. It leaves out children that are `false`, `null` or `undefined`.
 * @template {keyof HTMLElementTagNameMap} Tag
 * @param {Tag} tag
 * @param {Partial<HTMLElementTagNameMap[Tag]>} properties
 * @param {Child[]} children
 * @returns {HTMLElementTagNameMap[Tag]}
 */
export function element(tag, properties, ...children) {
  const made = Object.assign(document.createElement(tag), properties);
  made.append(...nodes(children));
  return made;
}

/** @param {Child[]} children */
export function nodes(children) {
  return children
    .filter((child) => child !== false && child !== null && child !== undefined && child !== "")
    .map((child) => (child instanceof Node ? child : new Text(String(child))));
}

/**
 * The address of a view. It leaves out empty parameters.
 * @param {string} view
 * @param {Record<string, string | null | undefined>} parameters
 */
export function address(view, parameters) {
  const query = queryOf(Object.fromEntries(Object.entries(parameters).filter(([, value]) => value)));
  return query ? `#${view}?${query}` : `#${view}`;
}

/**
 * The query of a request. It keeps empty parameters, because a key may be empty.
 * @param {Record<string, string | null | undefined>} parameters
 */
export function queryOf(parameters) {
  const given = Object.entries(parameters).filter(([, value]) => typeof value === "string");
  return new URLSearchParams(/** @type {string[][]} */ (given)).toString();
}

/** @type {(href: string, ...children: Child[]) => HTMLElement} */
export const link = (href, ...children) => element("a", { href }, ...children);

/** @type {(text: string) => HTMLElement} */
export const code = (text) => element("code", {}, text);

/** @type {(text: string) => HTMLElement} */
export const remark = (text) => element("p", { className: "faint" }, text);

/** @type {(...children: Child[]) => HTMLElement} */
export const row = (...children) => element("div", { className: "row" }, ...children);

/** @type {(...children: Child[]) => HTMLElement} */
export const columns = (...children) => element("div", { className: "columns" }, ...children);

/** @type {(title: string, ...children: Child[]) => HTMLElement} */
export const heading = (title, ...children) => row(element("h1", {}, title), ...children);

/** @type {(...children: Child[]) => HTMLElement} */
export const buttons = (...children) => element("div", { className: "row buttons" }, ...children);

/** @type {(name: string, ...children: Child[]) => HTMLElement} */
export const labelled = (name, ...children) =>
  element("label", { className: "field" }, element("span", {}, name), ...children);

/** @type {(title: string | null, ...children: Child[]) => HTMLElement} */
export const section = (title, ...children) =>
  element("section", {}, title && element("h2", {}, title), ...children);

/** @type {(tone: Tone, text: string) => HTMLElement} */
export const badge = (tone, text) => element("span", { className: `badge ${tone}` }, text);

/** @type {(tone: Tone, ...sentences: string[]) => HTMLElement} */
export const notice = (tone, ...sentences) =>
  element("div", { className: `notice ${tone}` }, ...sentences.map((text) => element("p", {}, text)));

/**
 * A list of names and values. It leaves out names without a value.
 * @param {Record<string, Child>} values
 */
export function facts(values) {
  const given = Object.entries(values).filter(([, value]) => nodes([value]).length > 0);
  const items = given.flatMap(([name, value]) => [element("dt", {}, name), element("dd", {}, value)]);
  return element("dl", {}, ...items);
}

/**
 * @template Row
 * @param {Row[]} rows
 * @param {string} ifEmpty the text that stands in place of a table without rows
 * @param {Column<Row>[]} columns
 */
export function table(rows, ifEmpty, columns) {
  if (rows.length === 0) return remark(ifEmpty);

  const cells = (/** @type {Row} */ row) =>
    columns.map(([heading, cell, length]) => {
      const made = element("td", { className: length ?? "" }, cell(row));
      made.dataset.heading = heading;
      return made;
    });
  const head = element("tr", {}, ...columns.map(([heading]) => element("th", {}, heading)));
  const body = element("tbody", {}, ...rows.map((row) => element("tr", {}, ...cells(row))));
  return element("table", {}, element("thead", {}, head), body);
}

/**
 * A field of a form.
 * @param {string} name
 * @param {string} label
 * @param {string | null} value
 */
export function field(name, label, value) {
  return element("input", { name, placeholder: label, ariaLabel: label, defaultValue: value ?? "" });
}

/**
 * A field of a form with a choice of words.
 * @param {string} name
 * @param {string[]} words
 * @param {string | null | undefined} [chosen]
 */
export function choice(name, words, chosen) {
  const options = words.map((word) => element("option", { defaultSelected: word === chosen }, word));
  return element("select", { name }, ...options);
}

/**
 * A form that opens a view, with the values of its fields as parameters.
 * @param {string} view
 * @param {string} verb
 * @param {Child[]} fields
 */
export function form(view, verb, ...fields) {
  const made = element("form", { className: "row" }, ...fields, element("button", {}, verb));
  made.onsubmit = (event) => {
    event.preventDefault();
    const values = [...new FormData(made)].map(([name, value]) => [name, String(value)]);
    const wanted = address(view, Object.fromEntries(values));
    if (location.hash === wanted) dispatchEvent(new Event("acted"));
    else location.hash = wanted;
  };
  return made;
}
