// The views of queues: all of them, and the keys of one.

import { get } from "./api.js";
import {
  address, badge, code, element, facts, field, form, heading, link, remark, section, table,
} from "./dom.js";
import { keyPreview } from "./exact.js";
import { count, duration } from "./format.js";
import { callLink } from "./states.js";

/** @typedef {import("./api.js").Schemas} Schemas */

export async function queues() {
  const { queues = [] } = await get("Queues", "v1/queues");

  const rows = table(queues, "No function is in a queue.", [
    ["Queue", ({ name = "" }) => link(address("queue", { name }), name)],
    ["Running", ({ running = 0 }) => count(running)],
    ["Waiting", ({ waiting = 0 }) => count(waiting)],
    ["Oldest", longestWait],
    ["Per key", limits],
    ["Functions", ({ functions = [] }) => functions.join(", "), "long"],
  ]);
  return [heading("Queues"), section(null, rows)];
}

/** @param {URLSearchParams} parameters */
export async function queue(parameters) {
  const [name, key] = [parameters.get("name") ?? "", parameters.get("key") ?? ""];
  const { queues: [queue] = [] } = await get("Queues", "v1/queues", key ? { name, key } : { name });
  if (!queue) return [heading(name), section(null, remark("There is no such queue."))];

  const { running = 0, waiting = 0, keys = [] } = queue;
  const about = facts({
    Running: count(running),
    Waiting: count(waiting),
    "Longest wait": longestWait(queue),
    "For each key": limits(queue),
  });
  const own = element("input", { type: "hidden", name: "name", value: name });
  const rows = table(keys, "No call runs or waits.", [
    ["Key", ({ key }) => typeof key === "string" && code(keyPreview(key)), "long"],
    ["Running", ({ running = 0 }) => count(running)],
    ["Waiting", ({ waiting = 0, more_waiting: more }) => count(waiting) + (more ? " or more" : "")],
    ["First calls", ({ calls = [] }) => element("div", {}, ...calls.map(place))],
  ]);
  const more = queue.more_keys && remark("More keys have calls. Enter one to see it.");
  const search = form("queue", "Find", own, field("key", "Key", key));
  return [heading(name), section(null, about), section(null, search), section("Keys", rows, more)];
}

/** @param {Schemas["QueuedCall"]} call */
function place({ id = "", has_turn: hasTurn, is_parked: isParked, age_ms: ms = 0 }) {
  const unparked = hasTurn ? badge("good", "running") : badge("busy", "waiting");
  const state = isParked ? badge("bad", "parked") : unparked;
  return element("div", {}, callLink(id), " ", state, ` ${duration(ms)} old`);
}

/** @type {(queue: Schemas["Queue"]) => string | false} */
const longestWait = ({ oldest_wait_ms: ms }) => typeof ms === "number" && duration(ms);

/** @type {(queue: Schemas["Queue"]) => string} */
const limits = ({ at_once: atOnce, rate }) =>
  `${atOnce} at once` + (rate ? `, ${rate.calls} in ${duration(rate.period_ms ?? 0)}` : "");
