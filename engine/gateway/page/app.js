// Shows the view that the address names after its `#`, and keeps it up to date.

import { tell } from "./acts.js";
import { Refusal, get, token } from "./api.js";
import { call } from "./call.js";
import { calls } from "./calls.js";
import { element, facts, heading, nodes, notice, remark, section } from "./dom.js";
import { functions, schedules } from "./functions.js";
import { overview } from "./overview.js";
import { queue, queues } from "./queues.js";
import { isQuick } from "./search.js";
import { objects, tables } from "./tables.js";

/** The pause between two drawings of a live view. */
const REFRESH_MS = 2000;

/**
 * @typedef {object} View
 * @property {(parameters: URLSearchParams) => Promise<import("./dom.js").Child[]>} draw
 * @property {string} [tab] the tab that the view belongs to
 * @property {boolean | ((parameters: URLSearchParams) => boolean)} isLive whether the view is drawn again
 *   and again. Those that read tables are not
 */

/** @type {Map<string, View>} */
const VIEWS = new Map([
  ["overview", { draw: overview, tab: "overview", isLive: true }],
  ["calls", { draw: calls, tab: "calls", isLive: isQuick }],
  ["call", { draw: call, tab: "calls", isLive: true }],
  ["functions", { draw: functions, tab: "functions", isLive: true }],
  ["tables", { draw: tables, tab: "tables", isLive: false }],
  ["table", { draw: objects, tab: "tables", isLive: false }],
  ["queues", { draw: queues, tab: "queues", isLive: true }],
  ["queue", { draw: queue, tab: "queues", isLive: true }],
  ["schedules", { draw: schedules, tab: "schedules", isLive: true }],
  ["token", { draw: async () => [...tokenForm(), await ownToken()], isLive: false }],
]);

const main = /** @type {HTMLElement} */ (document.querySelector("main"));

/** The number of the latest `show`. An earlier one ends when it sees that this has grown. */
let latest = 0;

async function show() {
  const own = ++latest;
  const { pathname, searchParams } = new URL(location.hash.slice(1).replace(/^\/*/, "/"), location.origin);
  const view = VIEWS.get(pathname.slice(1)) ?? /** @type {View} */ (VIEWS.get("overview"));
  for (const tab of document.querySelectorAll("nav a")) {
    tab.ariaCurrent = tab.getAttribute("href") === `#${view.tab}` ? "page" : null;
  }

  for (let isFirst = true; own === latest; isFirst = false) {
    if (isFirst || !document.hidden) {
      const parts = nodes(await draw(view, searchParams));
      if (own === latest && (isFirst || !isInUse())) replaceChanged(parts, isFirst);
    }
    if (!(view.isLive instanceof Function ? view.isLive(searchParams) : view.isLive)) return;
    await new Promise((resolve) => setTimeout(resolve, REFRESH_MS));
  }
}

/** @type {(view: View, parameters: URLSearchParams) => ReturnType<View["draw"]>} */
async function draw(view, parameters) {
  try {
    return await view.draw(parameters);
  } catch (error) {
    const needsToken = error instanceof Refusal && (error.status === 401 || error.status === 403);
    const why = notice("bad", error instanceof Refusal ? error.message : String(error));
    return needsToken ? [why, ...tokenForm()] : [why];
  }
}

/** Whether the user has selected some text or some rows of the view. A new drawing would undo that. */
function isInUse() {
  if (main.querySelector("input:checked")) return true;

  const selection = getSelection();
  return selection !== null && !selection.isCollapsed && main.contains(selection.anchorNode);
}

/**
 * Shows the parts of a view. A part that has not changed stays, with its focus and what was typed into it.
 * @param {Node[]} parts
 * @param {boolean} replacesAll
 */
function replaceChanged(parts, replacesAll) {
  const shown = [...main.childNodes];
  if (replacesAll || shown.length !== parts.length) return main.replaceChildren(...parts);

  parts.forEach((part, index) => part.isEqualNode(shown[index]) || shown[index].replaceWith(part));
}

function tokenForm() {
  // A header cannot carry other characters.
  const input = element("input", { type: "password", ariaLabel: "Token", pattern: "\\s*[!-~]*\\s*" });
  const form = element("form", { className: "row" }, input, element("button", {}, "Use"));
  form.onsubmit = (event) => {
    event.preventDefault();
    token.set(input.value.trim());
    if (location.hash === "#token") location.hash = "#overview";
    else show();
  };

  const about = "The page can do what the token allows. It forgets the token when you close this tab.";
  return [heading("Token"), section(null, form, remark(`${about} An empty one removes it now.`))];
}

/** What the token in use allows, if the engine knows it. */
async function ownToken() {
  const own = await get("Access", "v1/access").catch(() => undefined);
  if (!own?.name) return own && section(null, remark("This cluster has no tokens, and allows everything."));

  const [rights, namespaces] = [own.rights.join(", "), own.namespaces?.join(", ") ?? "all"];
  return section("In use", facts({ Name: own.name, Rights: rights, Namespaces: namespaces }));
}

addEventListener("hashchange", () => {
  document.querySelector("dialog")?.close();
  tell(null);
  scrollTo(0, 0);
  show();
});
addEventListener("acted", show);
show();
