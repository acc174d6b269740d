//! Draws the demo as one picture: for each protocol the kills, the changes that were confirmed meanwhile, and
//! the damage. All lengths are in pixels.

use std::time::Instant;

use super::Outcome;
use crate::faults::{Event, Fault, Role};
use crate::report::plot::format_number;

const WIDTH: f64 = 960.0;
/// The ends of the time axis. Names are left of it, and findings right of it.
const LEFT: f64 = 138.0;
const RIGHT: f64 = 765.0;
/// The height of the legend, above the strips.
const LEGEND_HEIGHT: f64 = 34.0;
/// The height of one protocol's strip, with the space below it.
const STRIP_HEIGHT: f64 = 92.0;
/// The top and the bottom of the bars within a strip.
const BARS_TOP: f64 = 42.0;
const BARS_BOTTOM: f64 = 78.0;
/// The height of the time axis, below the strips.
const AXIS_HEIGHT: f64 = 24.0;
/// The rows of labels within a strip.
const LABEL_BASELINES: [f64; 2] = [10.0, 24.0];
/// The width of a letter in the label of a fault.
const LETTER_WIDTH: f64 = 6.4;

const BAR_COLOUR: &str = "#9db9f0";
const WORKER_COLOUR: &str = "#5d6b7a";
const NODE_COLOUR: &str = "#b45309";

/// The time of faults under one protocol. Times are in seconds since its beginning.
#[derive(Debug, Default)]
pub(super) struct TimeLine {
    faults: Vec<(f64, Fault)>,
    /// The changes that were confirmed in each second.
    confirmed: Vec<u32>,
}

impl TimeLine {
    pub(super) fn new(began: Instant, events: &[Event], confirmed_at: &[Instant]) -> Self {
        let mut confirmed = Vec::new();
        for at in confirmed_at {
            let second = usize::try_from((*at - began).as_secs()).unwrap_or_default();
            confirmed.resize(confirmed.len().max(second + 1), 0);
            confirmed[second] += 1;
        }
        let faults = events.iter().map(|event| ((event.at - began).as_secs_f64(), event.fault));
        Self { faults: faults.collect(), confirmed }
    }

    fn seconds(&self) -> f64 {
        let last_fault = self.faults.last().map_or(0.0, |(at, _)| at.ceil());
        (1..)
            .zip(&self.confirmed)
            .last()
            .map_or(last_fault, |(end, _)| last_fault.max(f64::from(end)))
    }
}

/// The picture, as an SVG document that needs no style from a page.
pub(super) fn svg(outcomes: &[Outcome]) -> String {
    let lines = || outcomes.iter().map(|outcome| &outcome.time_line);
    let seconds = lines().map(TimeLine::seconds).fold(1.0, f64::max);
    let most = lines().flat_map(|line| &line.confirmed).copied().max().unwrap_or(0).max(1);
    let x = |at: f64| LEFT + at / seconds * (RIGHT - LEFT);

    let mut parts = legend(most);
    let mut top = LEGEND_HEIGHT;
    for outcome in outcomes {
        parts.push(format!("<g transform='translate(0 {top})'>"));
        parts.extend(bars(&outcome.time_line, most, x));
        parts.extend(marks(&outcome.time_line, x));
        parts.extend(captions(outcome));
        parts.push("</g>".to_owned());
        top += STRIP_HEIGHT;
    }

    let step = [1, 5, 10, 30, 60].into_iter().find(|step| seconds / f64::from(*step) <= 12.0);
    let ticks = (0..).step_by(step.map_or(300, |step: u16| step.into())).map(f64::from);
    for tick in ticks.take_while(|tick| *tick <= seconds) {
        parts.push(text(x(tick), top + 4.0, "text-anchor='middle'", &format!("{tick} s")));
    }

    let height = top + AXIS_HEIGHT;
    format!(
        "<svg xmlns='http://www.w3.org/2000/svg' viewBox='0 0 {WIDTH} {height}' role='img'\n\
         aria-label='Kills, confirmed changes and damage under each protocol'\n\
         font-family='system-ui,sans-serif' font-size='12' fill='#3d4a58'>\n\
         <rect width='{WIDTH}' height='{height}' fill='white'/>\n{}\n</svg>\n",
        parts.join("\n")
    )
}

fn legend(most: u32) -> Vec<String> {
    vec![
        format!("<rect x='{LEFT}' y='8' width='12' height='12' fill='{BAR_COLOUR}'/>"),
        text(LEFT + 18.0, 18.0, "", &format!("changes confirmed per second (up to {most})")),
        cross(436.0, 14.0),
        text(446.0, 18.0, "", "a worker is killed"),
        format!("<path d='M574 6v16' stroke='{NODE_COLOUR}' stroke-width='2'/>"),
        text(582.0, 18.0, "", "a node is killed, or fails"),
        text(RIGHT + 24.0, 18.0, "", "effects afterwards"),
    ]
}

fn bars(line: &TimeLine, most: u32, x: impl Fn(f64) -> f64) -> Vec<String> {
    let bar = |(second, count): (u32, &u32)| {
        let (left, width) = (x(f64::from(second)), (x(1.0) - x(0.0)) * 0.92);
        let height = f64::from(*count) / f64::from(most) * (BARS_BOTTOM - BARS_TOP);
        let top = BARS_BOTTOM - height;
        format!(
            "<rect x='{left:.1}' y='{top:.1}' width='{width:.1}' height='{height:.1}' fill='{BAR_COLOUR}'/>"
        )
    };
    let ground = format!("<path d='M{LEFT} {BARS_BOTTOM}H{RIGHT}' stroke='#9ca3af'/>");
    (0..).zip(&line.confirmed).map(bar).chain([ground]).collect()
}

/// The name of one or more faults, right of a line.
struct Label {
    left: f64,
    baseline: f64,
    text: String,
}

impl Label {
    fn right(&self) -> f64 {
        self.left + 8.0 + self.text.chars().map(|_| LETTER_WIDTH).sum::<f64>()
    }
}

/// Marks the faults. Their labels stand in two rows. One that fits into neither joins the label before it.
fn marks(line: &TimeLine, x: impl Fn(f64) -> f64) -> Vec<String> {
    let (mut parts, mut labels) = (Vec::new(), Vec::<Label>::new());
    for (at, fault) in &line.faults {
        let left = x(*at);
        let Some(text) = label(*fault) else {
            parts.push(cross(left, BARS_TOP - 7.0));
            continue;
        };

        let is_free = |row: &f64| {
            labels.iter().all(|label| (label.baseline - row).abs() > 1.0 || label.right() <= left)
        };
        let row = LABEL_BASELINES.into_iter().find(is_free);
        match (row, labels.last_mut()) {
            (Some(baseline), _) => labels.push(Label { left, baseline, text }),
            (None, last) => last.into_iter().for_each(|last| last.text += &format!(", {text}")),
        }
        let top = row.map_or(BARS_TOP - 12.0, |baseline| baseline - 9.0);
        parts.push(format!(
            "<path d='M{left:.1} {top}V{BARS_BOTTOM}' stroke='{NODE_COLOUR}' stroke-width='2'/>"
        ));
    }

    // Labels are drawn over the lines, with a white edge.
    let style =
        format!("style='fill:{NODE_COLOUR};stroke:white;stroke-width:3;paint-order:stroke'");
    parts.extend(
        labels.iter().map(|label| text(label.left + 4.0, label.baseline, &style, &label.text)),
    );
    parts
}

/// The label of a node's fault. Workers have none.
fn label(fault: Fault) -> Option<String> {
    let name = |role| match role {
        Role::Engine => "engine",
        Role::Storage => "storage",
        Role::Sequencer => "sequencer",
    };
    match fault {
        Fault::WorkerKilled => None,
        Fault::Killed(role) => Some(name(role).to_owned()),
        Fault::Stopped(role) => Some(format!("{} hangs", name(role))),
        Fault::CutOff(role) => Some(format!("{} cut off", name(role))),
        Fault::DiskLost => Some("disk lost".to_owned()),
    }
}

/// The name of the protocol, and what the audit has found.
#[expect(clippy::cast_precision_loss, reason = "a number of changes, far below 2^53")]
fn captions(outcome: &Outcome) -> [String; 4] {
    let findings = &outcome.findings;
    let colour = if findings.clean() { "#0a7d45" } else { "#b3261e" };
    let style = format!("style='fill:{colour};font-size:15px;font-weight:700'");
    let damage = format!("{} lost, {} doubled", findings.lost, findings.doubled);
    let count = format_number(outcome.acknowledged as f64);
    let detail = match findings.contradicted {
        0 => format!("in {count} changes"),
        wrong => format!("{wrong} wrong, in {count} changes"),
    };
    [
        text(4.0, 56.0, "style='font-size:14px;font-weight:600'", outcome.protocol.name()),
        text(4.0, 73.0, "", outcome.protocol.what_is_logged()),
        text(RIGHT + 24.0, 56.0, &style, &damage),
        text(RIGHT + 24.0, 73.0, "", &detail),
    ]
}

fn cross(x: f64, y: f64) -> String {
    format!(
        "<path d='M{:.1} {}l6 6m0-6l-6 6' stroke='{WORKER_COLOUR}' stroke-width='1.4'/>",
        x - 3.0,
        y - 3.0
    )
}

fn text(x: f64, y: f64, attributes: &str, text: &str) -> String {
    format!("<text {}>{text}</text>", format!("x='{x:.1}' y='{y}' {attributes}").trim_end())
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::demo::Protocol;
    use crate::report::plot::tests::assert_well_formed;

    #[test]
    fn the_picture_has_each_fault_and_shows_damage_in_red() {
        let began = Instant::now();
        let at = |ms| began + Duration::from_millis(ms);
        let events = [(900, Fault::WorkerKilled), (2500, Fault::Stopped(Role::Engine))];
        let events = events.map(|(ms, fault)| Event { at: at(ms), fault });
        let time_line = TimeLine::new(began, &events, &[at(3100), at(10), at(20)]);
        assert_eq!(time_line.confirmed, [2, 0, 0, 1]);

        let mut outcomes = [Outcome { time_line, ..Outcome::new(Protocol::Unlogged) }];
        assert!(!svg(&outcomes).contains("#b3261e"));
        outcomes[0].findings.doubled = 18;
        let svg = svg(&outcomes);
        assert_well_formed(&svg.replace('\n', " "));
        for part in
            ["engine hangs", "#b3261e;font-size:15px;font-weight:700'>0 lost, 18 doubled", ">4 s<"]
        {
            assert!(svg.contains(part), "{part} in {svg}");
        }
    }
}
