// Shows the view that the address names after its `#`, and keeps it up to date.

import { tell } from "./acts.js";
import { Refusal, get, token } from "./api.js";
import { call } from "./call.js";
import { calls } from "./calls.js";
import { element, facts, heading, nodes, notice, remark, section } from "./dom.js";
import { functions, schedules } from "./functions.js";
import { noteDrawn, noteNoAnswer, notePaused } from "./news.js";
import { overview } from "./overview.js";
import { queue, queues } from "./queues.js";
import { redraw } from "./redraw.js";
import { isQuick } from "./search.js";
import { objects, tables } from "./tables.js";

/** The pause between two drawings of a live view. */
const REFRESH_MS = 2000;

/** The page says that it has no answer once a drawing has taken this long. */
const ANSWER_WITHIN_MS = 2000;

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
    const late = setTimeout(() => own === latest && noteNoAnswer(), ANSWER_WITHIN_MS);
    const { parts, trouble } = await draw(view, searchParams);
    clearTimeout(late);
    if (own !== latest) return;

    const use = !isFirst && useOfView();
    if (use) {
      notePaused(use, trouble);
    } else {
      if (isFirst) main.replaceChildren(...nodes(parts));
      else redraw(main, nodes(parts));
      noteDrawn();
    }
    if (!(view.isLive instanceof Function ? view.isLive(searchParams) : view.isLive)) return;

    await new Promise((resolve) => setTimeout(resolve, REFRESH_MS));
    if (document.hidden && own === latest) {
      notePaused("while the page was hidden");
      await new Promise((resolve) => document.addEventListener("visibilitychange", resolve, { once: true }));
    }
  }
}

/**
 * The parts of a view, or those of the error that has kept it from being drawn.
 * @param {View} view
 * @param {URLSearchParams} parameters
 * @returns {Promise<{parts: import("./dom.js").Child[], trouble?: string}>}
 */
async function draw(view, parameters) {
  try {
    return { parts: await view.draw(parameters) };
  } catch (error) {
    const trouble = error instanceof Refusal ? error.message : String(error);
    const status = error instanceof Refusal ? error.status : null;
    if (status !== 401 && status !== 403) return { parts: [notice("bad", trouble)], trouble };

    // Nothing is wrong if the user has yet to give a token, or has one for other views.
    const tone = status === 401 && token.get() ? "bad" : "quiet";
    return { parts: [notice(tone, trouble), ...tokenForm()], trouble };
  }
}

/** Says so if the user has selected some text or some rows of the view. A new drawing would undo that. */
function useOfView() {
  if (main.querySelector("input:checked")) return "while calls are ticked";

  const selection = getSelection();
  const hasText = selection !== null && !selection.isCollapsed && main.contains(selection.anchorNode);
  return hasText && "while text is selected";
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
