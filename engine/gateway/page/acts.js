// Buttons that change something in the cluster, and the dialog in which they ask first.

import { Refusal, forEach } from "./api.js";
import { buttons, choice, element, labelled, nodes, notice, remark } from "./dom.js";
import { count, counted } from "./format.js";

/** @typedef {import("./dom.js").Child} Child */

/**
 * @typedef {object} Act
 * @property {string} question
 * @property {string} [about] what the act does, and what it does not
 * @property {Child[]} [fields]
 * @property {() => Promise<Child>} run sends the requests, and returns what the user is told
 */

/** The most requests of one act whose errors are shown. */
const ERRORS_SHOWN_MAX = 10;

/**
 * Shows what has become of an act, above the view.
 * @param {Child} message
 */
export function tell(message) {
  document.getElementById("message")?.replaceChildren(...nodes([message]));
}

/**
 * A button that asks a question, and then acts.
 * @param {string} verb
 * @param {() => Act} act is called at each click, so that the dialog has new fields
 * @param {"grave" | "main"} [look]
 */
export function button(verb, act, look) {
  return element("button", { className: look ?? "", onclick: () => ask(verb, act(), look) }, verb);
}

/**
 * Opens the dialog of an act. If the engine refuses, the dialog stays, with what was typed into it.
 * @param {string} verb
 * @param {Act} act
 * @param {string} [look]
 */
function ask(verb, { question, about, fields = [], run }, look) {
  const trouble = element("div", { role: "alert" });
  const back = element("button", { type: "button", onclick: () => dialog.close() }, "Back");
  const answers = buttons(back, element("button", { className: `main ${look ?? ""}` }, verb));
  const parts = [element("h2", {}, question), about && remark(about), ...fields, trouble, answers];
  const controls = element("fieldset", {}, ...parts);
  const form = element("form", {}, controls);
  const dialog = element("dialog", { ariaLabel: question }, form);

  form.onsubmit = async (event) => {
    event.preventDefault();
    controls.disabled = true;
    try {
      tell(await run());
      dialog.close();
    } catch (error) {
      const why = notice("bad", `${verb}: ${error instanceof Error ? error.message : error}`);
      if (dialog.open) trouble.replaceChildren(why);
      else tell(why);
    }
    controls.disabled = false;
    dispatchEvent(new Event("acted"));
  };
  dialog.onclose = () => dialog.remove();
  document.body.append(dialog);
  dialog.showModal();
}

/** @type {(verb: string, what?: string) => HTMLElement} */
export const accepted = (verb, what = "the request") =>
  notice("good", `${verb}: the engine has accepted ${what}.`);

/**
 * Sends a request for each item, and says what has become of them. One error does not stop the others.
 * @template Item
 * @param {string} verb
 * @param {Item[]} items
 * @param {(item: Item) => string} nameOf
 * @param {(item: Item) => Promise<unknown>} request
 */
export async function runForAll(verb, items, nameOf, request) {
  if (items.length === 1) return request(items[0]).then(() => accepted(verb));

  const errors = (await forEach(items, request)).flatMap((answer, index) =>
    answer instanceof Refusal ? [`${nameOf(items[index])}: ${answer.message}`] : [],
  );
  const all = counted(items.length, "request");
  if (errors.length === 0) return accepted(verb, all);

  const sum = `${verb}: the engine has accepted ${count(items.length - errors.length)} of ${all}.`;
  const rest = errors.length > ERRORS_SHOWN_MAX ? [`… and ${errors.length - ERRORS_SHOWN_MAX} more.`] : [];
  return notice("bad", sum, ...errors.slice(0, ERRORS_SHOWN_MAX), ...rest);
}

/**
 * The fields for the input of a call, or the value of a promise. The engine checks what is sent as JSON.
 * @param {string} label
 */
export function valueFields(label) {
  const text = element("textarea", { name: "value", spellcheck: false });
  const format = choice("format", ["JSON", "text"]);
  const type = () => (format.value === "JSON" ? "application/json" : "text/plain; charset=utf-8");
  return {
    fields: [labelled(label, text), labelled("Send it as", format)],
    content: () => ({ body: text.value, headers: { "content-type": type() } }),
  };
}
