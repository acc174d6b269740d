// The list of calls, with its search, and the acts for the calls that are selected.

import { button } from "./acts.js";
import { Refusal, get, optional, rights, unlessRefused } from "./api.js";
import { callButtons, resolveAllButton } from "./call-acts.js";
import { address, buttons, choice, code, element, field, form, heading, labelled } from "./dom.js";
import { link, nodes, notice, remark, section, table } from "./dom.js";
import { keyPreview } from "./exact.js";
import { counted, duration, headline, preview, time } from "./format.js";
import { GROUPS, LISTED_MAX, functionOf, search } from "./search.js";
import { start } from "./start.js";
import { TONES, UNFINISHED, callLink, listedState, stateBadge, withLinks } from "./states.js";

/** @typedef {import("./search.js").Listed} Listed */

/** @param {URLSearchParams} parameters */
export async function calls(parameters) {
  const [may, deployed] = await Promise.all([rights(), optional(get("Functions", "v1/functions"))]);
  const functions = unlessRefused(deployed)?.functions;
  const names = functions?.map(({ name }) => name) ?? [];

  const startable = functions?.filter((of) => !of.is_webhook && !of.is_private).map(({ name }) => name);
  const canStart = may.includes("invoke") && startable?.length !== 0;
  const starter = button("Start a call", () => start(typedFunction(parameters), startable), "main");
  const byId = form("call", "Open", Object.assign(field("id", "Id of a call", null), { required: true }));
  const canOpen = may.includes("invoke") || may.includes("read");
  const top = heading("Calls", buttons(canOpen && byId, canStart && starter));
  // A part that looks the same is not drawn again. So the functions that its button offers are in it.
  top.dataset.functions = String(startable);
  if (!may.includes("read")) return [top, notice("quiet", "A list of calls needs the right `read`.")];

  const [fields, found] = [searchForm(parameters, names), await optional(search(parameters, names))];
  if (found instanceof Refusal) return [top, fields, notice("bad", found.message)];

  const trouble = found.troubles.length > 0 && notice("warn", ...found.troubles);
  return [top, fields, list(found.calls, may, trouble, found.more && rest(parameters))];
}

/**
 * The function in the form of the search, also if that has not been sent yet.
 * @param {URLSearchParams} parameters
 */
function typedFunction(parameters) {
  const typed = /** @type {HTMLInputElement | null} */ (document.querySelector(".search [name=function]"));
  return functionOf(typed ? new URLSearchParams({ function: typed.value }) : parameters);
}

/** @type {(parameters: URLSearchParams, functions: string[]) => HTMLElement} */
function searchForm(parameters, functions) {
  /** @type {(name: string, properties: Partial<HTMLInputElement>) => HTMLElement} */
  const input = (name, properties) =>
    element("input", { name, defaultValue: parameters.get(name) ?? "", ...properties });
  const name = input("function", { placeholder: "any" });
  name.setAttribute("list", "function-names");
  const options = functions.map((value) => element("option", { value }));

  const made = form(
    "calls",
    "Search",
    labelled("Key", input("key", { placeholder: "any" })),
    labelled("Function", name, element("datalist", { id: "function-names" }, ...options)),
    labelled("State", choice("state", Object.keys({ ...GROUPS, ...TONES }), parameters.get("state"))),
    labelled("Started from", input("from", { type: "datetime-local" })),
    labelled("Started until", input("to", { type: "datetime-local" })),
  );
  made.classList.add("search");
  return made;
}

/**
 * The table of calls, below the buttons for those that are selected.
 * @param {Listed[]} calls
 * @param {string[]} may the rights of the token
 * @param {import("./dom.js").Child} above
 * @param {import("./dom.js").Child} below
 */
function list(calls, may, above, below) {
  const canAct = may.includes("cancel") || may.includes("resolve");
  const checkbox = (/** @type {string} */ ariaLabel) => element("input", { type: "checkbox", ariaLabel });
  const boxes = new Map(calls.map((call) => [call, checkbox(`Select ${call.id}`)]));
  const [all, sum, offered] = [checkbox("Select all"), element("span", {}), buttons()];
  const update = () => {
    const selected = calls.filter((call) => boxes.get(call)?.checked);
    const targets = selected.map((call) => ({ id: call.id, acts: actsOf(call), name: nameOf(call) }));
    all.checked = selected.length > 0 && selected.length === calls.length;
    all.indeterminate = selected.length > 0 && !all.checked;
    sum.textContent = (selected.length > 0 ? `${selected.length} of ` : "") + counted(calls.length, "call");
    const acts = nodes([resolveAllButton(targets, may), ...callButtons(targets, may)]);
    const none = selected.length > 0 && acts.length === 0 && "This token can do nothing with these calls.";
    offered.replaceChildren(...nodes([none]), ...acts);
  };
  all.onchange = () => boxes.forEach((box) => (box.checked = all.checked));
  update();

  const rows = table(calls, "There is no such call.", [
    ["Call", (call) => element("span", {}, canAct && boxes.get(call), callLink(call.id))],
    ["Function", (call) => call.function, "long"],
    ["Key", (call) => call.key && code(keyPreview(call.key)), "long"],
    ["State", (call) => stateBadge(listedState(call))],
    ["Started", started],
    ["Why", why, "long"],
  ]);
  const ticks = element("label", {}, canAct && all, sum);
  const bar = element("div", { className: "row selection" }, ticks, offered);
  const made = section(null, above, calls.length > 0 && bar, rows, below);
  made.onchange = update;
  return made;
}

/** @type {(call: Listed) => string} */
const nameOf = (call) => [call.function, call.key && keyPreview(call.key)].filter(Boolean).join(" ");

/**
 * The start of a call by the cluster's clock, because that of the browser may be wrong.
 * @param {Listed} call
 */
function started({ started_at_ms: at, age_ms: age }) {
  return at ? time(at) : !Number.isNaN(age) && `${duration(age)} ago`;
}

/**
 * The acts that can work on a call, as far as a list tells. If the input of a call is no longer kept, the
 * engine says so at its retry.
 * @param {Listed} call
 */
function actsOf({ state, unnoticed, error, given_up: isGivenUp }) {
  if (state === "succeeded" || isGivenUp) return [];
  if (!UNFINISHED.includes(state)) return unnoticed ? ["retry", "dismiss"] : ["retry"];
  const resume = ["retrying", "parked"].includes(state) ? ["resume"] : [];
  const resolve = state === "waiting" && error?.startsWith('waits for "') ? ["resolve"] : [];
  return [...resume, ...resolve, "cancel", "force_cancel"];
}

/** @param {Listed} call */
function why({ state, error, attempts, next_in_ms: next, unnoticed }) {
  const notes = [
    unnoticed && "unnoticed",
    attempts > 1 && counted(attempts, "attempt"),
    typeof next === "number" && `${state === "waiting" ? "deadline" : "next"} in ${duration(next)}`,
  ].filter(Boolean);
  const note = notes.length > 0 && element("span", { className: "faint" }, ` (${notes.join(", ")})`);
  return (error || note) && element("span", {}, ...withLinks(preview(headline(error ?? ""))), note);
}

/**
 * Says that the list lacks some calls, and how to find them.
 * @param {URLSearchParams} parameters
 */
function rest(parameters) {
  if (parameters.get("key")) {
    return remark("A part of a key finds only the latest calls. The whole key also finds older ones.");
  }
  const longer = address("calls", { ...Object.fromEntries(parameters), limit: String(LISTED_MAX) });
  const made = remark("There may be more calls. A narrower search finds them. ");
  if (!parameters.get("limit")) made.append(link(longer, `Show up to ${LISTED_MAX}`));
  return made;
}
