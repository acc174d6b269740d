// The act that starts a function, once or for many inputs.

import { runForAll, valueFields } from "./acts.js";
import { begin } from "./api.js";
import { address, choice, element, labelled } from "./dom.js";

/** The most calls that are started at once. For more, a program is the better tool. */
const STARTED_MAX = 1000;

/**
 * @param {string | null} name the function, if the user has chosen one
 * @param {string[]} [names] the functions to choose from. Without any, the user types a name
 * @returns {import("./acts.js").Act}
 */
export function start(name, names = name ? [name] : []) {
  const typed = element("input", { name: "function", required: true, defaultValue: name ?? "" });
  const chosen = names.length > 0 ? choice("function", names, name) : typed;
  const key = element("input", { name: "key", placeholder: "a random one" });
  // If an answer is lost and the user confirms again, that is the same call.
  const ownKey = `page-${crypto.getRandomValues(new BigUint64Array(1))[0].toString(36)}`;
  const isMany = element("input", { type: "checkbox", name: "many" });
  const input = valueFields("Input");

  const run = async () => {
    const path = `v1/functions/${encodeURIComponent(chosen.value.trim())}/start`;
    const { body, headers } = input.content();
    /** @type {(body: string, suffix?: string) => ReturnType<typeof begin>} */
    const send = (body, suffix = "") =>
      begin(path, { body, headers: { ...headers, ...keyHeader((key.value.trim() || ownKey) + suffix) } });

    if (!isMany.checked) {
      location.hash = address("call", { id: (await send(body)).id });
      return null;
    }

    const lines = body.split("\n").map((text, index) => ({ text, number: index + 1 }));
    const inputs = lines.filter(({ text }) => text.trim());
    if (inputs.length === 0 || inputs.length > STARTED_MAX) {
      throw new RangeError(`the input has ${inputs.length} lines; 1 to ${STARTED_MAX} are allowed`);
    }
    /** @type {(line: typeof lines[number]) => Promise<import("./acts.js").Outcome>} */
    const sendLine = async ({ text, number }) =>
      (await send(text, `-${number}`)).error ? ["started, and failed", false] : ["started", true];
    return runForAll("Start", inputs, (line) => `line ${line.number}`, sendLine);
  };

  const fields = [
    labelled("Function", chosen),
    ...input.fields,
    labelled("Idempotency key", key),
    element("label", {}, isMany, "One call for each line. Its key ends with the line's number."),
  ];
  return { question: "Start a call", fields, run };
}

/**
 * A browser sends each character of a header as one byte, so the key is encoded first.
 * @type {(key: string) => Record<string, string>}
 */
const keyHeader = (key) => ({ "idempotency-key": String.fromCharCode(...new TextEncoder().encode(key)) });
