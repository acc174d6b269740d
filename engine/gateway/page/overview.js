// The view of the cluster's health.

import { Refusal, get, optional } from "./api.js";
import { address, badge, columns, element, facts, link, notice, remark, section, table } from "./dom.js";
import { count, duration, size } from "./format.js";
import { plots } from "./plots.js";
import { callLink } from "./states.js";

/** @typedef {import("./api.js").Schemas} Schemas */

/** @type {Record<string, import("./dom.js").Tone>} */
const TONES = { up: "good", down: "bad", copying: "warn", leaving: "warn" };

export async function overview() {
  const [status, cluster, drawn] = await Promise.all([
    get("Status", "v1/status"),
    optional(get("Nodes", "v1/nodes")),
    optional(plots()),
  ]);

  const problems = status.problems?.map(sentence) ?? [];
  return [
    problems.length > 0 ? notice("bad", ...problems) : notice("good", "All is well."),
    figures(status),
    drawn instanceof Refusal ? section("Rates and latencies", remark(drawn.message)) : drawn,
    section("Nodes", cluster instanceof Refusal ? remark(cluster.message) : nodes(cluster)),
    columns(section(`Lanes of engine ${status.node}`, lanes(status)), section("The log", log(status))),
  ];
}

/** @param {string} problem */
function sentence(problem) {
  return `${problem.charAt(0).toUpperCase()}${problem.slice(1)}.`;
}

/** @param {Schemas["Status"]} status */
function figures({ unfinished_roots_of_cluster: unfinished, suspended }) {
  /** @type {(name: string, state: string, calls?: number, tone?: string) => HTMLElement} */
  const figure = (name, state, calls = 0, tone = "") =>
    link(address("calls", { state }), element("b", { className: calls > 0 ? tone : "" }, count(calls)), name);

  return element(
    "div",
    { className: "figures" },
    figure("unfinished", "unfinished", unfinished),
    figure("waiting", "waiting", suspended?.waiting),
    figure("retrying", "retrying", suspended?.retrying, "warn"),
    figure("parked", "parked", suspended?.parked, "bad"),
    figure("failed", "failed", suspended?.failed, "bad"),
  );
}

/** @param {Schemas["Nodes"]} cluster */
function nodes(cluster) {
  return table(cluster.nodes, "The cluster has no nodes.", [
    ["Node", (node) => `${node.role} ${node.node}`],
    ["State", (node) => badge(TONES[node.state] ?? "quiet", node.state)],
    ["Address", (node) => node.gateway ?? node.address],
    ["Release", (node) => node.release],
    ["Round trip", (node) => typeof node.round_trip_us === "number" && duration(node.round_trip_us / 1000)],
    ["Flush", (node) => typeof node.flush_us === "number" && duration(node.flush_us / 1000)],
    ["Note", (node) => node.trouble ?? (node.in_charge && `orders the log, epoch ${cluster.epoch}`), "long"],
  ]);
}

/** @param {Schemas["Status"]} status */
function lanes(status) {
  return table(status.transport.lanes, "The engine reaches no other node.", [
    ["To", (lane) => `${lane.role} ${lane.node}`],
    ["Transport", (lane) => lane.transport],
    ["Why not RDMA", (lane) => lane.why, "long"],
  ]);
}

/** @param {Schemas["Status"]} status */
function log({ log, committed, durability, transport }) {
  return facts({
    Durability: durability === "flush" ? "flushed on a quorum" : badge("warn", durability),
    Committed: `up to position ${count(committed)}`,
    "Not trimmed": `${count(log.records)} records, ${size(log.bytes)}`,
    "Held by": log.held_by && callLink(log.held_by.id),
    "Sent over sockets": size(transport.tcp.bytes),
    "Sent over RDMA": transport.rdma.bytes > 0 && size(transport.rdma.bytes),
  });
}
