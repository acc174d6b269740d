// The view of the cluster's health.

import { Refusal, get, optional, unlessRefused } from "./api.js";
import { address, badge, columns, element, facts, link, notice, remark, section, table } from "./dom.js";
import { count, duration, sentence, size } from "./format.js";
import { callsOf, failures } from "./functions.js";
import { plots } from "./plots.js";
import { callLink } from "./states.js";

/** @typedef {import("./api.js").Schemas} Schemas */

/** @type {Record<string, import("./dom.js").Tone>} */
const TONES = { up: "good", down: "bad", copying: "warn", leaving: "warn" };

export async function overview() {
  const { rights, namespaces } = await get("Access", "v1/access");
  if (namespaces || !rights.includes("read")) return ofFunctions(rights);

  const [status, cluster, drawn] = await Promise.all([
    get("Status", "v1/status"),
    optional(get("Nodes", "v1/nodes")),
    optional(plots()),
  ]);

  // The list of nodes may know of a loss before the status does.
  const problems = status.problems ?? [];
  const down = unlessRefused(cluster)?.nodes.filter((node) => node.state === "down") ?? [];
  const unnamed = down.filter(({ node }) => !problems.some((text) => text.includes(` ${node} cannot be`)));
  const all = [...problems, ...unnamed.map(({ role, node }) => `${role} ${node} is down`)].map(sentence);
  const verdict = all.length > 0 ? notice("bad", ...all) : notice("good", "All is well.");
  verdict.classList.add("verdict");
  return [
    verdict,
    status.suspended?.counted === false && notice("quiet", "The engine is still counting suspended calls."),
    figures(status),
    drawn instanceof Refusal ? section("Rates and latencies", remark(drawn.message)) : drawn,
    section("Nodes", cluster instanceof Refusal ? remark(cluster.message) : nodes(cluster)),
    columns(section(`Lanes of engine ${status.node}`, lanes(status)), section("The log", log(status))),
  ];
}

/**
 * The overview for a token that does not see the whole cluster.
 * @param {string[]} rights
 */
async function ofFunctions(rights) {
  const why = notice("quiet", "The health of the cluster needs the right `read` in all namespaces.");
  if (!rights.includes("read") && !rights.includes("deploy")) return [why];

  const list = await get("Functions", "v1/functions", { calls: "true" });
  return [failures(list), callsOf(list), why];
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
    figure("failed unnoticed", "failed", suspended?.failed, "bad"),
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
