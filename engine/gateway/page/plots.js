// Rates and latencies of the engine, from the differences between its counters at two moments.

import { send } from "./api.js";
import { badge, columns, element, remark, row, section } from "./dom.js";
import { duration, rounded } from "./format.js";

/** How far back the plots go. */
const SPAN_MS = 120_000;

/** The series of the histogram of latencies begin like this. Their label is the bound in seconds. */
const BUCKET = 'halfmoon_request_seconds_bucket{le="';

/** @typedef {{at: number, counters: Map<string, number>}} Sample */
/** @typedef {{at: number, seconds: number, growth: Map<string, number>}} Interval */
/** @typedef {[name: string, tone: import("./dom.js").Tone, value: (of: Interval) => number | null]} Line */

/** @type {Sample[]} */
let samples = [];

/** Takes a sample of the counters, and draws all samples. */
export async function plots() {
  const series = (await send("GET", "metrics")).matchAll(/^(halfmoon_(?:roots|request)\S+) (\S+)$/gm);
  const counters = new Map([...series].map(([, name, value]) => [name, Number(value)]));
  const at = performance.now();
  samples = [...samples.filter((sample) => sample.at > at - SPAN_MS), { at, counters }];

  const intervals = samples.slice(1).map((sample, index) => between(samples[index], sample));
  return columns(
    plot("Calls per second at this engine", intervals, rounded, [
      ["ended", "busy", rate("halfmoon_roots_finished_total")],
      ["with an error", "bad", rate("halfmoon_roots_failed_total")],
      ["given up", "undo", rate("halfmoon_roots_given_up_total")],
      ["refused", "warn", rate("halfmoon_requests_refused_total")],
    ]),
    plot("Time to a result at this engine", intervals, duration, [
      ["median", "busy", percentile(0.5)],
      ["99 %", "warn", percentile(0.99)],
    ]),
  );
}

/** @type {(earlier: Sample, later: Sample) => Interval} */
function between(earlier, later) {
  const growth = new Map();
  for (const [name, value] of later.counters) {
    // The counters begin at 0 again when the engine restarts.
    growth.set(name, Math.max(0, value - (earlier.counters.get(name) ?? 0)));
  }
  return { at: later.at, seconds: (later.at - earlier.at) / 1000, growth };
}

/** @type {(counter: string) => Line[2]} */
const rate = (counter) => (interval) => (interval.growth.get(counter) ?? 0) / interval.seconds;

/**
 * A percentile in ms. As Prometheus does, it takes the calls of a bucket to be spread evenly.
 * @type {(share: number) => Line[2]}
 */
const percentile = (share) => (interval) => {
  const rank = share * (interval.growth.get("halfmoon_request_seconds_count") ?? 0);
  let below = { ms: 0, calls: 0 };
  for (const [name, calls] of interval.growth) {
    if (rank === 0 || !name.startsWith(BUCKET)) continue;

    const ms = parseFloat(name.slice(BUCKET.length)) * 1000;
    if (Number.isNaN(ms)) return below.ms;
    if (calls >= rank) return below.ms + ((ms - below.ms) * (rank - below.calls)) / (calls - below.calls);
    below = { ms, calls };
  }
  return null;
};

/**
 * @param {string} title
 * @param {Interval[]} intervals
 * @param {(value: number) => string} text
 * @param {Line[]} lines
 */
function plot(title, intervals, text, lines) {
  const last = intervals.at(-1);
  if (!last) return section(title, remark("The plot begins in a moment."));

  const top = roundUp(Math.max(1, ...lines.flatMap(([, , value]) => intervals.map((of) => value(of) ?? 0))));
  const picture = svg("svg", { viewBox: "0 0 1 1", preserveAspectRatio: "none", role: "img" });
  picture.ariaLabel = title;
  picture.append(svg("path", { class: "grid", d: "M0 0H1M0 .5H1M0 1H1" }));
  // The first line is drawn last, so that it lies on top.
  for (const [, tone, value] of [...lines].reverse()) {
    const points = intervals.map((of) => ({ x: 1 - (last.at - of.at) / SPAN_MS, y: value(of) }));
    picture.append(svg("path", { class: tone, d: pathThrough(points, top) }));
  }

  const legend = lines.map(([name, tone, value]) => {
    const latest = value(last);
    return badge(tone, latest === null ? name : `${name}: ${text(latest)}`);
  });
  const up = axis("up", text(top), text(top / 2), "0");
  const across = axis("across", `${duration(SPAN_MS)} ago`, "now");
  return section(title, row(...legend), element("div", { className: "plot" }, up, picture, across));
}

/** @type {(direction: string, ...labels: string[]) => HTMLElement} */
const axis = (direction, ...labels) =>
  element("div", { className: `axis ${direction}` }, ...labels.map((label) => element("span", {}, label)));

/**
 * A line with a gap wherever a point has no value. A point between two gaps becomes a dot.
 * @param {{x: number, y: number | null}[]} points
 * @param {number} top
 */
function pathThrough(points, top) {
  const parts = points.map(({ x, y }, index) => {
    if (y === null) return "";
    const begins = index === 0 || points[index - 1].y === null;
    return `${begins ? "M" : "L"}${x} ${1 - y / top}h0`;
  });
  return parts.join("");
}

/**
 * The next number that has the first digit 1, 2 or 5, and only zeros after it.
 * @param {number} number
 */
function roundUp(number) {
  const power = 10 ** Math.floor(Math.log10(number));
  return power * ([1, 2, 5].find((digit) => digit * power >= number) ?? 10);
}

/** @type {(tag: string, attributes: Record<string, string>) => SVGElement} */
function svg(tag, attributes) {
  const made = document.createElementNS("http://www.w3.org/2000/svg", tag);
  for (const [name, value] of Object.entries(attributes)) made.setAttribute(name, value);
  return made;
}
