// Buttons that change something in the cluster.

import { Refusal, send } from "./api.js";
import { element, nodes, notice } from "./dom.js";

/**
 * Shows what has become of an act, above the view.
 * @param {import("./dom.js").Child} message
 */
export function tell(message) {
  document.getElementById("message")?.replaceChildren(...nodes([message]));
}

/**
 * A button that asks a question, and then sends a request. The engine checks the token's right.
 * @param {string} verb
 * @param {string} question
 * @param {string} path
 * @param {import("./api.js").Query} [query]
 */
export function act(verb, question, path, query) {
  const onclick = async () => {
    if (!confirm(question)) return;

    try {
      await send("POST", path, query);
      tell(notice("good", `${verb}: the engine has accepted the request.`));
    } catch (error) {
      if (!(error instanceof Refusal)) throw error;
      tell(notice("bad", `${verb}: ${error.message}`));
    }
    dispatchEvent(new Event("acted"));
  };
  return element("button", { onclick, title: question }, verb);
}
