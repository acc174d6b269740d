// Says when the view is not up to date. A view that says nothing has followed the cluster until just now.

import { nodes, notice } from "./dom.js";
import { timeOfDay } from "./format.js";

/** When the view was drawn, and when the engine last answered, in Unix time. */
let [drawnAt, answeredAt] = [Date.now(), Date.now()];

/** @param {import("./dom.js").Child} why */
function say(why) {
  const news = /** @type {HTMLElement} */ (document.getElementById("news"));
  const [said] = nodes([why]);
  // A screen reader would repeat a text that is set again.
  if (!said?.isEqualNode(news.firstChild)) news.replaceChildren(...nodes([why]));
  document.body.classList.toggle("stale", Boolean(why));
}

const age = () => `What you see is from ${timeOfDay(drawnAt)}.`;

export function noteDrawn() {
  drawnAt = answeredAt = Date.now();
  say(null);
}

/**
 * @param {string} why
 * @param {string} [trouble] the error that the view would show now
 */
export function notePaused(why, trouble) {
  if (trouble) return say(notice("bad", `${trouble} ${age()}`));
  answeredAt = Date.now();
  say(notice("warn", `Paused ${why}. ${age()}`));
}

export function noteNoAnswer() {
  say(notice("bad", `No answer from the engine since ${timeOfDay(answeredAt)}. ${age()}`));
}
