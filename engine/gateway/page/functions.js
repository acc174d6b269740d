// The views of what is deployed: functions, their versions, and their schedules.

import { accepted, button } from "./acts.js";
import { get, rights, send } from "./api.js";
import { badge, code, element, heading, section, table } from "./dom.js";
import { counted, duration, short, size, time } from "./format.js";
import { start } from "./start.js";
import { callLink, functionLink } from "./states.js";

/** @typedef {import("./api.js").Schemas} Schemas */

/** The most functions that stand for the name of a program. */
const NAMING_MAX = 3;

export async function functions() {
  const [{ functions }, { versions }, may] = await Promise.all([
    get("Functions", "v1/functions"),
    get("Versions", "v1/versions", { calls: "true" }),
    rights(),
  ]);

  const deployed = table(functions, "Nothing is deployed. `halfmoon deploy PROGRAM` does that.", [
    ["Function", (of) => functionLink(of.name)],
    ["Version", (of) => versionName(of.version, versions), "long"],
    ["Time limit", (of) => duration(of.timeout_ms)],
    ["Retries", retries],
    ["At once", (of) => of.concurrency || "a fair share"],
    ["Runs as", (of) => of.runs_as + (of.read_only ? ", read-only" : ""), "long"],
    ["", (of) => starter(of, may)],
  ]);
  const kept = table(versions, "There is no version.", [
    ["Program", programOf, "long"],
    ["Version", (of) => code(short(of.version))],
    ["Namespace", (of) => of.namespace],
    ["Deployed", (of) => of.deployed && time(of.deployed)],
    ["Size", (of) => of.bytes > 0 && size(of.bytes)],
    ["Calls", (of) => String(of.calls ?? "not counted")],
    ["Current for", (of) => of.current_for.join(", "), "long"],
    ["", (of) => rollback(of, may)],
  ]);
  return [heading("Functions"), section(null, deployed), section("Versions", kept)];
}

/** @type {(of: Schemas["Function"], may: string[]) => import("./dom.js").Child} */
function starter(of, may) {
  if (of.is_webhook || of.is_private) return badge("quiet", of.is_webhook ? "webhook" : "private");
  return may.includes("invoke") && button("Start", () => start(of.name));
}

/**
 * The name of a version's program. If its deployment has given none, its first functions stand for it.
 * @param {Schemas["KeptVersion"]} kept
 */
function programOf({ program, functions = [] }) {
  const rest = functions.length > NAMING_MAX ? ", …" : "";
  return program ?? functions.slice(0, NAMING_MAX).join(", ") + rest;
}

/**
 * A version, with the name of its program if that is known.
 * @param {string} version
 * @param {Schemas["KeptVersion"][]} versions
 */
export function versionName(version, versions) {
  const program = versions.find((kept) => kept.version === version)?.program;
  return element("span", { title: version }, program && `${program} `, code(short(version)));
}

/** @param {Schemas["Function"]} of */
function retries({ retry_for_ms: ms, max_attempts: attempts }) {
  return [ms && `for ${duration(ms)}`, attempts && counted(attempts, "attempt")].filter(Boolean).join(", ");
}

/** @type {(kept: Schemas["KeptVersion"], may: string[]) => import("./dom.js").Child} */
function rollback(kept, may) {
  const { namespace, version, functions = [], current_for: current } = kept;
  if (kept.bytes === 0) return badge("quiet", "kept for its calls");
  if (current.length === functions.length) return badge("good", "in use");
  if (kept.has_public_webhook && !may.includes("publish")) return null;

  return button("Roll back", () => ({
    question: `Go back to version ${short(version)} of ${programOf(kept)}?`,
    about: `Functions of this program in ${namespace} that the version lacks are removed.`,
    run: () => send("POST", "v1/rollback", { namespace, version }).then(() => accepted("Roll back")),
  }));
}

export async function schedules() {
  const { schedules } = await get("Schedules", "v1/schedules");

  const rows = table(schedules, "No function has a schedule.", [
    ["Function", (of) => functionLink(of.function)],
    ["Schedule", (of) => code(of.cron)],
    ["Time zone", (of) => of.zone],
    ["Next run", (of) => of.next && code(of.next)],
    ["Last run", (of) => of.last && callLink(of.last)],
    ["", (of) => of.is_running && badge("busy", "running")],
  ]);
  return [heading("Schedules"), section(null, rows)];
}
