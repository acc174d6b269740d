// The view of tables, and of how they are logged.

import { get } from "./api.js";
import { badge, heading, section, table } from "./dom.js";
import { count, duration } from "./format.js";

export async function tables() {
  const { tables } = await get("Tables", "v1/tables");

  const rows = table(tables, "No table is declared.", [
    ["Table", (of) => of.name],
    ["Protocol", ({ protocol, switching_to: to }) => (to ? badge("warn", `${protocol} → ${to}`) : protocol)],
    ["Decided by", (of) => of.decided_by],
    ["Transactions", (of) => (of.transactional ? "yes" : "no")],
    ["Reads/s", ({ load }) => load && count(load.reads_per_s)],
    ["Writes/s", ({ load }) => load && count(load.writes_per_s)],
    ["Switch", lastSwitch, "long"],
  ]);
  return [heading("Tables"), section(null, rows)];
}

/** @param {import("./api.js").Schemas["Table"]} of */
function lastSwitch(of) {
  const last = of.switches.at(-1);
  const outcome = last?.given_up ? ", given up" : "";
  const past = last && `to ${last.to}, ${duration(last.began_ms_ago)} ago${outcome}: ${last.why}`;
  return of.waits_for ?? of.progress?.waits_for ?? past;
}
