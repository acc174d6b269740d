// The views of what is deployed: functions, their versions, and their schedules.

import { act } from "./acts.js";
import { get } from "./api.js";
import { callLink } from "./calls.js";
import { address, badge, code, heading, link, section, table } from "./dom.js";
import { duration, size, time } from "./format.js";

/** @typedef {import("./api.js").Schemas} Schemas */

/** @type {(version: string) => string} */
const short = (version) => version.slice(0, 12);

/** @type {(name: string) => HTMLElement} */
const functionLink = (name) => link(address("calls", { function: name }), name);

export async function functions() {
  const [{ functions }, { versions }] = await Promise.all([
    get("Functions", "v1/functions"),
    get("Versions", "v1/versions"),
  ]);

  const deployed = table(functions, "Nothing is deployed. `halfmoon deploy PROGRAM` does that.", [
    ["Function", (of) => functionLink(of.name)],
    ["Version", (of) => code(short(of.version))],
    ["Time limit", (of) => duration(of.timeout_ms)],
    ["Retries", retries],
    ["At once", (of) => of.concurrency || "a fair share"],
    ["Runs as", (of) => of.runs_as + (of.read_only ? ", read-only" : ""), "long"],
  ]);
  const kept = table(versions, "There is no version.", [
    ["Version", (of) => code(short(of.version))],
    ["Namespace", (of) => of.namespace],
    ["Deployed", (of) => of.deployed && time(of.deployed)],
    ["Size", (of) => size(of.bytes)],
    ["Current for", (of) => of.current_for.join(", "), "long"],
    ["", (of) => (of.current_for.length > 0 ? badge("good", "in use") : rollback(of))],
  ]);
  return [heading("Functions"), section(null, deployed), section("Versions", kept)];
}

/** @param {Schemas["Function"]} of */
function retries({ retry_for_ms: ms, max_attempts: attempts }) {
  return [ms && `for ${duration(ms)}`, attempts && `${attempts} attempts`].filter(Boolean).join(", ");
}

/** @param {Schemas["KeptVersion"]} kept */
function rollback({ namespace, version }) {
  const question = `Go back to ${short(version)} in ${namespace}? Functions that it lacks are removed.`;
  return act("Roll back", question, "v1/rollback", { namespace, version });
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
