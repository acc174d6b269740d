//! The report of the demo, as a page for a reader who knows nothing of Halfmoon.

use super::results::{self, Verdict};
use super::{Outcome, time_line};
use crate::load::{Slowest, quantile_ms};
use crate::report::page::{Provenance, STYLE, Table, digits, escape};
use crate::report::plot::{distribution, is_carried};

const ABOUT_PROCESSES: &str = "Workers run the application's functions. Engines take requests, a sequencer \
    orders the changes, and three storage nodes keep them.";

const ABOUT_PROTOCOLS: &str = "A function that crashes is run again. So that nothing happens twice, its \
    steps are logged. Halfmoon logs only the writes of a table (<b>halfmoon-read</b>), or only the reads \
    (<b>halfmoon-write</b>). For comparison, <b>boki</b> logs both, as earlier systems do, and \
    <b>unlogged</b> logs nothing, as a plain retry does.";

const ABOUT_DAMAGE: &str = "An effect is <b>lost</b> if it was confirmed and is missing, and <b>doubled</b> \
    if it happened twice. An answer is <b>wrong</b> if the stored data contradicts it. A confirmed change \
    has two effects: its own row, and an order that another function handles later.";

const ABOUT_LATENCY: &str = "Before the first kill, the application got its usual mix of requests, on a \
    fixed schedule. A request counts from the time at which it was due. An append is one record in the log.";

/// The page. `title` says what the application does.
pub(super) fn html(title: &str, outcomes: &[Outcome], provenance: &Provenance) -> String {
    let title = escape(&title.to_lowercase());
    let kills: u32 = outcomes.iter().map(|outcome| outcome.faults.killed()).sum();
    let meanwhile = match kills {
        0 => "The demo itself killed no process.".to_owned(),
        _ => format!(
            "Meanwhile, {kills} of the cluster's processes were killed with <code>kill&nbsp;&#8209;9</code>."
        ),
    };
    let other_faults: String =
        results::other_faults(outcomes).iter().map(|line| format!("<p>{line}</p>")).collect();

    let latencies: Vec<_> = outcomes.iter().map(|outcome| outcome.latency().latency_us).collect();
    let names = outcomes.iter().map(|outcome| outcome.protocol.name().to_owned());
    let plot = distribution("Latency of the requests", names.zip(&latencies));
    let remarks =
        super::remarks(outcomes).into_iter().map(|line| format!("<p>{}</p>", escape(&line)));
    let remarks = remarks.collect::<String>() + &provenance.warning_html();

    format!(
        "<!doctype html><html lang=en><meta charset=utf-8><meta name=viewport content='width=device-width'>\
         <title>Halfmoon demo</title><style>{STYLE}</style>\
         <h1>Halfmoon demo: does each effect happen exactly once?</h1>\
         <p>Clients sent changes to an application for {title}. {meanwhile} Then an audit compared every \
         answer with the stored data.</p>{}{}<p>{ABOUT_PROCESSES}</p><p>{ABOUT_PROTOCOLS}</p>\
         <h2>The audit</h2><p>{ABOUT_DAMAGE}</p>{}{other_faults}\
         <h2>What the log costs</h2><p>{ABOUT_LATENCY}</p>{}{plot}{remarks}{}</html>\n",
        conclusion(&results::verdict(outcomes)),
        time_line::svg(outcomes),
        audit_table(outcomes),
        latency_table(outcomes).html(),
        provenance.html(),
    )
}

fn conclusion(verdict: &Verdict) -> String {
    let Verdict { lost, doubled, contradicted, .. } = verdict;
    let class = if verdict.is_sound() { "good" } else { "bad" };
    let without = match verdict.unlogged_damage {
        None => String::new(),
        Some(0) => "<br>Without a log, these kills happened to do no damage, so they prove little."
            .to_owned(),
        Some(damage) => {
            format!("<br><b class=bad>Without a log: {damage} lost, doubled or wrong.</b>")
        }
    };
    format!(
        "<p style='font-size:1.2rem'><b class={class}>With a log: {lost} lost, {doubled} doubled, \
         {contradicted} wrong.</b>{without}</p>"
    )
}

/// The table of kills and damage. Damage is red.
fn audit_table(outcomes: &[Outcome]) -> String {
    let mut html = "<table><tr><th>protocol<th>workers killed<th>nodes killed<th>changes confirmed\
                    <th>effects found<th>lost<th>doubled<th>wrong</tr>"
        .to_owned();
    for Outcome { protocol, faults, acknowledged, findings, .. } in outcomes {
        let (name, workers, nodes) = (protocol.name(), faults.workers, faults.kills.total());
        html += &format!(
            "<tr><td>{name}<td>{workers}<td>{nodes}<td>{acknowledged}<td>{}",
            findings.effects
        );
        for count in [findings.lost, findings.doubled, findings.contradicted] {
            html +=
                &format!("<td class={}><b>{count}</b>", if count == 0 { "good" } else { "bad" });
        }
        html += "</tr>";
    }
    html + "</table>"
}

fn latency_table(outcomes: &[Outcome]) -> Table {
    let row = |outcome: &Outcome| {
        let calls = outcome.latency();
        let ms = |share| match is_carried(share, calls.succeeded()) {
            true => digits(quantile_ms(&calls.latency_us, share)),
            false => "too few requests".to_owned(),
        };
        let (name, appends) = (outcome.protocol.name().to_owned(), outcome.appends_per_request());
        let [p999, max] = Slowest::of(&calls.latency_us).cells_ms();
        let (requests, appends) = (calls.succeeded().to_string(), format!("{appends:.2}"));
        vec![name, requests, appends, ms(0.5), ms(0.9), p999, max]
    };
    let figures = [
        "requests",
        "appends per request",
        "median, ms",
        "9 of 10 within, ms",
        "p99.9, ms",
        "longest, ms",
    ];
    Table::new(&["protocol"], &figures, outcomes.iter().map(row).collect())
}
