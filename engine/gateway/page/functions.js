// The views of what is deployed: functions, their versions, and their schedules.

import { button } from "./acts.js";
import { forEach, get, post, rights, unlessRefused } from "./api.js";
import { badge, code, element, heading, notice, remark, section, table } from "./dom.js";
import { count, counted, duration, sentence, short, size, time } from "./format.js";
import { start } from "./start.js";
import { callLink, functionLink, stateBadge, stateOf } from "./states.js";

/** @typedef {import("./api.js").Schemas} Schemas */

/** The most functions that stand for the name of a program. */
const NAMING_MAX = 3;

export async function functions() {
  const [list, { versions }, may] = await Promise.all([
    get("Functions", "v1/functions", { calls: "true" }),
    get("Versions", "v1/versions", { calls: "true" }),
    rights(),
  ]);

  const deployed = table(list.functions, "Nothing is deployed. `halfmoon deploy PROGRAM` does that.", [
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
  const parts = [section(null, deployed), callsOf(list), section("Versions", kept)];
  return [heading("Functions"), failures(list), ...parts];
}

/**
 * Says which functions fail, if some do.
 * @param {Schemas["Functions"]} list
 */
export function failures({ functions }) {
  const problems = functions.flatMap((of) => of.calls?.problems ?? []);
  return problems.length > 0 && notice("bad", ...problems.map(sentence));
}

/**
 * What has become of the calls of each function that has had some.
 * @param {Schemas["Functions"]} list
 */
export function callsOf({ functions, bounds_us: bounds = [], unanswered = [] }) {
  const all = functions.flatMap(({ name, calls }) => (calls ? [{ name, ...calls }] : []));
  const used = all.filter(
    (of) => of.partial || of.ended + of.waiting + of.retrying + of.parked + of.unnoticed > 0,
  );
  /** @type {(calls: number, tone: import("./dom.js").Tone) => import("./dom.js").Child} */
  const marked = (calls, tone) => (calls > 0 ? badge(tone, count(calls)) : "0");

  const rows = table(used, "No function has had a call.", [
    ["Function", (of) => functionLink(of.name)],
    ["Ended", (of) => (of.partial ? "at least " : "") + count(of.ended)],
    ["With an error", (of) => marked(of.errors, "bad")],
    ["Median", (of) => percentile(0.5, of.buckets, bounds)],
    ["99 %", (of) => percentile(0.99, of.buckets, bounds)],
    ["Waiting", (of) => count(of.waiting)],
    ["Retrying", (of) => marked(of.retrying, "warn")],
    ["Parked", (of) => marked(of.parked, "bad")],
    ["Unnoticed", (of) => marked(of.unnoticed, "bad")],
  ]);
  const missing = unanswered.map(({ engine, why }) => `The counts of engine ${engine} are missing: ${why}`);
  const about = remark("Each engine counts the ends since its start. Times include waits.");
  return section("Calls", missing.length > 0 && notice("warn", ...missing), rows, about);
}

/**
 * The bound within which a share of the calls has ended.
 * @type {(share: number, buckets: number[], boundsUs: number[]) => string | false}
 */
function percentile(share, buckets, boundsUs) {
  let left = share * buckets.reduce((sum, calls) => sum + calls, 0);
  if (left === 0) return false;
  const bound = boundsUs[buckets.findIndex((calls) => (left -= calls) <= 0)];
  return bound ? `≤ ${duration(bound / 1000)}` : `> ${duration(Math.max(...boundsUs) / 1000)}`;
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
  if (!may.includes("deploy") || (kept.has_public_webhook && !may.includes("publish"))) return null;

  return button("Roll back", () => ({
    question: `Go back to version ${short(version)} of ${programOf(kept)}?`,
    about: `Functions of this program in ${namespace} that the version lacks are removed.`,
    run: async () => {
      const [, deployment] = await post("Deployment", "v1/rollback", { namespace, version });
      const { removed = [], warnings = [] } = deployment;
      const gone = removed.length > 0 ? ` These functions are removed: ${removed.join(", ")}.` : "";
      const done = `Roll back: version ${short(version)} is deployed.${gone}`;
      return notice(warnings.length > 0 ? "warn" : "good", done, ...warnings.map(sentence));
    },
  }));
}

export async function schedules() {
  const { schedules } = await get("Schedules", "v1/schedules");
  const unfinished = schedules.filter((of) => of.is_running);
  const runs = await forEach(unfinished, (of) => get("Invocation", `v1/invocations/${of.last}`));
  const stateOfRun = (/** @type {Schemas["Schedule"]} */ of) => {
    const run = unlessRefused(runs[unfinished.indexOf(of)]);
    return run ? stateOf(run) : "unfinished";
  };

  const rows = table(schedules, "No function has a schedule.", [
    ["Function", (of) => functionLink(of.function)],
    ["Schedule", (of) => code(of.cron)],
    ["Time zone", (of) => of.zone],
    ["Next run", nextRun, "long"],
    ["Last run", (of) => of.last && callLink(of.last)],
    ["", (of) => of.is_running && stateBadge(stateOfRun(of))],
  ]);
  return [heading("Schedules"), section(null, rows)];
}

/** @param {Schemas["Schedule"]} of */
function nextRun({ next, is_running: isHeldUp }) {
  return next && element("span", {}, code(next), isHeldUp && ", but not before the last run has ended");
}
