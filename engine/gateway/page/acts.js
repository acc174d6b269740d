// Buttons that change something in the cluster, and the dialog in which they ask first.

import { Refusal, forEach } from "./api.js";
import { buttons, choice, element, labelled, nodes, notice, remark } from "./dom.js";
import { count } from "./format.js";

/** @typedef {import("./dom.js").Child} Child */

/**
 * @typedef {object} Act
 * @property {string} question
 * @property {string} [about] what the act does, and what it does not
 * @property {Child[]} [fields]
 * @property {string} [yes] the text of the button that confirms, if the verb alone would not be clear
 * @property {() => Promise<Child>} run sends the requests, and returns what the user is told
 */

/**
 * What has become of one item of an act, in words that follow a number, and whether that is what was asked.
 * @typedef {[words: string, isDone: boolean]} Outcome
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
function ask(verb, { question, about, fields = [], yes = verb, run }, look) {
  const trouble = element("div", { role: "alert" });
  const back = element("button", { type: "button", onclick: () => dialog.close() }, "Do nothing");
  const answers = buttons(back, element("button", { className: `main ${look ?? ""}` }, yes));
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

/**
 * Sends a request for each item, and says what has become of them. One error does not stop the others.
 * If it is not known what has become of some, the dialog stays, because each act can be sent again.
 * @template Item
 * @param {string} verb
 * @param {Item[]} items
 * @param {(item: Item) => string} nameOf
 * @param {(item: Item) => Promise<Outcome>} request
 */
export async function runForAll(verb, items, nameOf, request) {
  const answers = await forEach(items, request);
  if (answers.length === 1 && answers[0] instanceof Refusal) throw answers[0];

  /** @type {Outcome[]} */
  const outcomes = answers.map((answer) =>
    answer instanceof Refusal ? [answer.isUnsure ? "not known" : "refused", false] : answer,
  );
  const counts = /** @type {Map<string, number>} */ (new Map());
  for (const [words] of outcomes) counts.set(words, (counts.get(words) ?? 0) + 1);
  const sum = `${Array.from(counts, ([words, number]) => `${count(number)} ${words}`).join(", ")}.`;
  if (answers.some((answer) => answer instanceof Refusal && answer.isUnsure)) {
    throw new Refusal(null, `${sum} Send it again: what is done already is not done twice.`);
  }

  const errors = answers.flatMap((answer, index) =>
    answer instanceof Refusal ? [`${nameOf(items[index])}: ${answer.message}`] : [],
  );
  const rest = errors.length > ERRORS_SHOWN_MAX ? [`… and ${errors.length - ERRORS_SHOWN_MAX} more.`] : [];
  const tone = errors.length > 0 ? "bad" : outcomes.every(([, isDone]) => isDone) ? "good" : "warn";
  return notice(tone, `${verb}: ${sum}`, ...errors.slice(0, ERRORS_SHOWN_MAX), ...rest);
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
