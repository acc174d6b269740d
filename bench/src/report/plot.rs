//! Plots as SVG: lines between two axes, and horizontal bars.
//!
//! The plots are readable without colours: lines also differ in brightness and dashes, and each line is
//! labelled. All lengths are in pixels.

use std::cmp::Ordering;

use hdrhistogram::Histogram;

use crate::report::page::{digits, escape};

/// How a line is drawn.
struct LineStyle {
    colour: &'static str,
    /// The lengths of dashes and gaps, in turn. Empty: the line has no gaps.
    dashes: &'static str,
}

/// The styles of the first line, of the second one, and so on. The colours differ in brightness, too.
const LINE_STYLES: [LineStyle; 8] = [
    LineStyle { colour: "#1d4ed8", dashes: "" },
    LineStyle { colour: "#0a9396", dashes: "9 4" },
    LineStyle { colour: "#b45309", dashes: "2 4" },
    LineStyle { colour: "#6b7280", dashes: "12 4 2 4" },
    LineStyle { colour: "#7c3aed", dashes: "5 3" },
    LineStyle { colour: "#111827", dashes: "1 3" },
    LineStyle { colour: "#be185d", dashes: "14 5" },
    LineStyle { colour: "#4d7c0f", dashes: "6 3 1 3" },
];

/// The colour of a highlighted bar.
const HIGHLIGHTED_BAR_COLOUR: &str = "#6b9bf2";
/// The colour of all other bars.
const BAR_COLOUR: &str = "#cdd6e1";

/// The height of a plot with lines.
const HEIGHT: f64 = 320.0;
/// The space left of the y axis, for its name and for the gaps around its ticks. The width of the ticks is
/// added to this.
const MARGIN_LEFT: f64 = 36.0;
/// The space below the x axis, for its ticks and its name.
const MARGIN_BOTTOM: f64 = 50.0;
/// The space above the lines.
const MARGIN_TOP: f64 = 14.0;
/// The height of a label.
const LABEL_HEIGHT: f64 = 15.0;
/// The width that a letter takes.
const LETTER_WIDTH: f64 = 7.0;
/// A line with more points than this gets small dots, because large ones would hide it.
const LARGE_DOTS_MAX: usize = 48;
/// The height of a bar with the space below it.
const BAR_HEIGHT: f64 = 24.0;
/// The space right of the longest bar, for its value.
const BAR_VALUE_WIDTH: f64 = 64.0;

/// The most steps, or powers of ten, that are marked on an axis.
const ROUND_NUMBERS_MAX: u32 = 32;

/// A quantile that the plot of a distribution shows.
struct Quantile {
    share: f64,
    name: &'static str,
}

const QUANTILES: [Quantile; 9] = [
    Quantile { share: 0.0, name: "least" },
    Quantile { share: 0.1, name: "p10" },
    Quantile { share: 0.25, name: "p25" },
    Quantile { share: 0.5, name: "p50" },
    Quantile { share: 0.75, name: "p75" },
    Quantile { share: 0.9, name: "p90" },
    Quantile { share: 0.95, name: "p95" },
    Quantile { share: 0.99, name: "p99" },
    Quantile { share: 0.999, name: "p99.9" },
];

/// A quantile above the median is drawn only if this many calls were slower.
const CALLS_BEYOND_MIN: f64 = 10.0;

/// The width of a plot.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Width {
    /// As wide as the page.
    Full,
    /// Half as wide as the page. Two such plots stand side by side.
    Half,
}

/// Lines that show how one value depends on another.
pub(crate) struct Plot<'a> {
    pub(crate) title: &'a str,
    pub(crate) x: Axis<'a>,
    pub(crate) y: Axis<'a>,
    pub(crate) lines: Vec<Line>,
    pub(crate) width: Width,
}

/// An axis. The y axis begins at zero, unless it is logarithmic.
#[derive(Clone, Copy, Default)]
pub(crate) struct Axis<'a> {
    /// What the axis shows, with its unit.
    pub(crate) name: &'a str,
    /// Whether the scale is logarithmic, and not linear.
    pub(crate) is_logarithmic: bool,
    /// The ticks of an x axis. If this is empty, the plot chooses them.
    pub(crate) ticks: &'a [Tick],
    /// The axis extends at least to this value, so that plots can be compared.
    pub(crate) extends_to: f64,
}

/// A value that is marked on an axis, with its label.
#[derive(Clone, Debug)]
pub(crate) struct Tick {
    value: f64,
    text: String,
}

pub(crate) struct Line {
    name: String,
    /// The points, sorted by x.
    points: Vec<Point>,
}

#[derive(Clone, Copy)]
pub(crate) struct Point {
    pub(crate) x: f64,
    pub(crate) y: f64,
    /// The lowest and the highest value that was measured.
    pub(crate) range: [f64; 2],
}

/// A named range of the x axis.
pub(crate) struct Band {
    pub(crate) from: f64,
    pub(crate) to: f64,
    pub(crate) name: String,
    /// Whether the band is shaded. Otherwise a line marks its beginning.
    pub(crate) is_shaded: bool,
}

/// Horizontal bars, each with its name and value.
pub(crate) struct Bars<'a> {
    /// What the bars show, with the unit.
    pub(crate) title: &'a str,
    pub(crate) bars: Vec<Bar>,
    /// The scale extends at least to this value, so that plots can be compared.
    pub(crate) extends_to: f64,
}

pub(crate) struct Bar {
    pub(crate) name: String,
    pub(crate) value: f64,
    /// The lowest and the highest value that was measured.
    pub(crate) range: [f64; 2],
    /// Whether the bar has a stronger colour and a bold name.
    pub(crate) is_highlighted: bool,
}

impl<'a> Axis<'a> {
    pub(crate) const fn linear(name: &'a str) -> Self {
        Self { name, is_logarithmic: false, ticks: &[], extends_to: 0.0 }
    }

    pub(crate) const fn logarithmic(name: &'a str) -> Self {
        Self { name, is_logarithmic: true, ticks: &[], extends_to: 0.0 }
    }
}

impl Line {
    pub(crate) fn new(name: impl Into<String>, points: impl IntoIterator<Item = Point>) -> Self {
        let mut points: Vec<Point> = points.into_iter().collect();
        points.sort_by(Point::cmp_x);
        Self { name: name.into(), points }
    }
}

impl Point {
    /// A point that was measured once.
    pub(crate) const fn new(x: f64, y: f64) -> Self {
        Self { x, y, range: [y, y] }
    }

    fn cmp_x(&self, other: &Self) -> Ordering {
        self.x.total_cmp(&other.x)
    }
}

/// The range of an axis. It maps values to positions on the axis.
struct Scale {
    is_logarithmic: bool,
    first: f64,
    last: f64,
}

impl Scale {
    /// Where a value lies on the axis: 0 is the beginning, and 1 is the end.
    fn fraction(&self, value: f64) -> f64 {
        let scaled = |value: f64| match self.is_logarithmic {
            true => value.max(f64::MIN_POSITIVE).ln(),
            false => value,
        };
        let (first, last) = (scaled(self.first), scaled(self.last));
        if last > first { ((scaled(value) - first) / (last - first)).clamp(0.0, 1.0) } else { 0.5 }
    }

    /// The round numbers on the axis.
    fn round_numbers(&self) -> Vec<f64> {
        if self.is_logarithmic { self.round_factors() } else { self.round_steps() }
    }

    /// About five evenly spaced numbers, such as 0, 20, 40 and so on.
    fn round_steps(&self) -> Vec<f64> {
        let step = round_up((self.last - self.first) / 5.0);
        let first = (self.first / step).ceil();
        let mut numbers = Vec::new();
        for index in 0..ROUND_NUMBERS_MAX {
            let number = (first + f64::from(index)) * step;
            // The small addition makes up for rounding errors.
            if number > self.last + step / 100.0 {
                break;
            }
            numbers.push(number);
        }
        numbers
    }

    /// The numbers 1, 2, 5, 10, 20, 50 and so on. On a long axis, only the powers of ten.
    fn round_factors(&self) -> Vec<f64> {
        let is_long = self.last / self.first > 1e4;
        let factors = if is_long { &[1.0][..] } else { &[1.0, 2.0, 5.0] };
        // The range is widened a little, to allow for rounding errors.
        let (first, last) = (self.first * 0.999, self.last * 1.001);

        let first_power = self.first.log10().floor();
        let mut numbers = Vec::new();
        for power in 0..ROUND_NUMBERS_MAX {
            let power_of_ten = 10f64.powf(first_power + f64::from(power));
            let with_factors = factors.iter().map(|factor| power_of_ten * factor);
            numbers.extend(with_factors.filter(|number| (first..=last).contains(number)));
        }
        numbers
    }
}

/// The area between the axes.
struct Area {
    x: Scale,
    y: Scale,
    /// The left end of the area.
    left: f64,
    /// The right end of the area.
    right: f64,
}

impl Area {
    /// The horizontal position of an x value.
    fn pixel_x(&self, value: f64) -> f64 {
        self.left + self.x.fraction(value) * (self.right - self.left)
    }

    /// The vertical position of a y value, from the top.
    fn pixel_y(&self, value: f64) -> f64 {
        HEIGHT - MARGIN_BOTTOM - self.y.fraction(value) * (HEIGHT - MARGIN_TOP - MARGIN_BOTTOM)
    }
}

impl Plot<'_> {
    /// Renders the plot, with its title above it.
    pub(crate) fn svg(&self) -> String {
        self.svg_with(&[])
    }

    /// Renders the plot, with bands behind the lines.
    pub(crate) fn svg_with(&self, bands: &[Band]) -> String {
        let area = self.area();
        let mut svg = y_ticks_svg(&area);
        svg += &x_ticks_svg(&self.x_ticks(&area.x), &area);
        svg += &bands_svg(bands, &area);
        svg += &self.axis_names_svg(&area);

        let line_ends = self.lines.iter().map(|line| {
            let last = line.points.last().map_or(0.0, |point| point.y);
            area.pixel_y(last) + 4.0
        });
        let labels = label_positions(&line_ends.collect::<Vec<_>>());
        for (index, line) in self.lines.iter().enumerate() {
            let style = &LINE_STYLES[index % LINE_STYLES.len()];
            svg += &line_svg(line, style, &area, labels[index]);
        }
        figure(self.title, self.width, HEIGHT, &svg)
    }

    /// The area that is left between the ticks of the y axis and the names of the lines.
    fn area(&self) -> Area {
        let y = self.y_scale();
        let longest_tick =
            y.round_numbers().into_iter().map(|tick| format_number(tick).len()).max();
        let left = MARGIN_LEFT + text_width(longest_tick.unwrap_or(0));

        let longest_name = self.lines.iter().map(|line| line.name.chars().count()).max();
        let names_width = text_width(longest_name.unwrap_or(0)) + 22.0;
        Area { x: self.x_scale(), y, left, right: self.width.pixels() - names_width }
    }

    fn points(&self) -> impl Iterator<Item = &Point> {
        self.lines.iter().flat_map(|line| &line.points)
    }

    fn x_scale(&self) -> Scale {
        let first = self.points().map(|point| point.x).fold(f64::INFINITY, f64::min);
        let last = self.points().map(|point| point.x).fold(self.x.extends_to, f64::max);
        let first = if first.is_finite() { first } else { last };
        Scale { is_logarithmic: self.x.is_logarithmic, first, last }
    }

    fn y_scale(&self) -> Scale {
        let highest = self.points().map(|point| point.range[1]).fold(self.y.extends_to, f64::max);
        if !self.y.is_logarithmic {
            let step = round_up(highest / 5.0);
            let last = step * (highest / step).ceil().max(1.0);
            return Scale { is_logarithmic: false, first: 0.0, last };
        }

        // A logarithmic axis has no zero.
        let positive = self.points().map(|point| point.range[0]).filter(|low| *low > 0.0);
        let lowest = positive.fold(f64::INFINITY, f64::min);
        let lowest = if lowest.is_finite() { lowest } else { 1.0 };
        let last = round_up(highest.max(lowest * 2.0));
        Scale { is_logarithmic: true, first: round_down(lowest), last }
    }

    /// The ticks of the x axis. If the axis specifies none, they are the x values of the points. If there are
    /// too many of those, they are round numbers.
    fn x_ticks(&self, scale: &Scale) -> Vec<Tick> {
        if !self.x.ticks.is_empty() {
            return self.x.ticks.to_vec();
        }
        let mut values: Vec<f64> = self.points().map(|point| point.x).collect();
        values.sort_unstable_by(f64::total_cmp);
        values.dedup();
        let values = if values.len() <= 11 { values } else { scale.round_numbers() };
        values.into_iter().map(|value| Tick { value, text: format_number(value) }).collect()
    }

    fn axis_names_svg(&self, area: &Area) -> String {
        let (centre, bottom, middle) =
            (area.left.midpoint(area.right), HEIGHT - 10.0, HEIGHT / 2.0);
        let (x, y) = (escape(self.x.name), escape(self.y.name));
        format!(
            "<text x='{centre}' y='{bottom}' text-anchor='middle'>{x}</text>\
             <text x='14' y='{middle}' text-anchor='middle' transform='rotate(-90 14 {middle})'>{y}</text>"
        )
    }
}

/// Renders the ticks of the y axis, each with a grid line.
fn y_ticks_svg(area: &Area) -> String {
    let mut svg = String::new();
    let Area { left, right, .. } = area;
    for value in area.y.round_numbers() {
        let (y, text) = (area.pixel_y(value), format_number(value));
        let (text_right, baseline) = (left - 8.0, y + 4.0);
        svg += &format!(
            "<line x1='{left}' x2='{right}' y1='{y:.1}' y2='{y:.1}' stroke='#d8dee6'/>\
             <text x='{text_right}' y='{baseline:.1}' text-anchor='end'>{text}</text>"
        );
    }
    svg
}

/// Renders the ticks of the x axis. A tick is left out if its label would overlap the one before.
fn x_ticks_svg(ticks: &[Tick], area: &Area) -> String {
    let mut svg = String::new();
    let baseline = HEIGHT - MARGIN_BOTTOM + 18.0;
    let mut free_from = 0.0;
    for Tick { value, text } in ticks {
        let x = area.pixel_x(*value);
        let half_width = text_width(text.chars().count()) / 2.0;
        if x - half_width >= free_from {
            let text = escape(text);
            svg += &format!("<text x='{x:.1}' y='{baseline}' text-anchor='middle'>{text}</text>");
            free_from = x + half_width + LETTER_WIDTH;
        }
    }
    svg
}

/// Renders bands with their names. The names of shaded bands are in a second row.
fn bands_svg(bands: &[Band], area: &Area) -> String {
    // Shades are drawn first, so that they cover nothing.
    let (mut shades, mut others) = (String::new(), String::new());
    // Where the next name may begin in each row.
    let mut free_from = [0.0; 2];

    for Band { from, to, name, is_shaded } in bands {
        let (from, to) = (area.pixel_x(*from), area.pixel_x(*to));
        let height = HEIGHT - MARGIN_BOTTOM - MARGIN_TOP;
        if *is_shaded {
            // A narrow band must be visible, too.
            let width = f64::max(to - from, 3.0);
            shades += &format!(
                "<rect x='{from:.1}' y='{MARGIN_TOP}' width='{width:.1}' height='{height}' fill='#fde68a'/>"
            );
        } else {
            others += &format!(
                "<rect x='{from:.1}' y='{MARGIN_TOP}' width='1.0' height='{height}' fill='#9ca3af'/>"
            );
        }

        // A name that would cover the one before it is left out.
        let row = usize::from(*is_shaded);
        if from >= free_from[row] {
            let x = from + 4.0;
            let baseline = MARGIN_TOP + if *is_shaded { 2.0 * LABEL_HEIGHT } else { LABEL_HEIGHT };
            others += &format!("<text x='{x:.1}' y='{baseline}'>{}</text>", escape(name));
            free_from[row] = x + text_width(name.chars().count());
        }
    }
    shades + &others
}

/// Chooses the vertical position of each line's name. `wanted` has the positions at which the lines end. Each
/// name is as close as possible to the end of its line, but no two names overlap.
fn label_positions(wanted: &[f64]) -> Vec<f64> {
    let mut top_to_bottom: Vec<usize> = (0..wanted.len()).collect();
    top_to_bottom.sort_by(|one, other| wanted[*one].total_cmp(&wanted[*other]));

    // Each name pushes the next one down.
    let mut places = wanted.to_vec();
    let mut highest = 0.0;
    for index in &top_to_bottom {
        places[*index] = f64::max(places[*index], highest);
        highest = places[*index] + LABEL_HEIGHT;
    }

    // Names that were pushed out of the plot move up again, and push the others up.
    let mut lowest = HEIGHT - MARGIN_BOTTOM + 4.0;
    for index in top_to_bottom.iter().rev() {
        places[*index] = f64::min(places[*index], lowest);
        lowest = places[*index] - LABEL_HEIGHT;
    }
    places
}

/// Renders a line, its points with their ranges, and its name. `label` is the vertical position of the name.
fn line_svg(line: &Line, style: &LineStyle, area: &Area, label: f64) -> String {
    let LineStyle { colour, dashes } = style;
    let mut svg = String::new();
    let mut path = Vec::new();
    let radius = if line.points.len() > LARGE_DOTS_MAX { 0.8 } else { 2.5 };
    for Point { x, y, range } in &line.points {
        let (x, y) = (area.pixel_x(*x), area.pixel_y(*y));
        path.push(format!("{x:.1},{y:.1}"));
        svg += &format!("<circle cx='{x:.1}' cy='{y:.1}' r='{radius}' fill='{colour}'/>");

        let [low, high] = range.map(|value| area.pixel_y(value));
        if low - high > 1.0 {
            svg += &format!(
                "<line x1='{x:.1}' x2='{x:.1}' y1='{low:.1}' y2='{high:.1}' stroke='{colour}' \
                 stroke-opacity='0.35' stroke-width='5'/>"
            );
        }
    }

    let (path, name, name_left) = (path.join(" "), escape(&line.name), area.right + 14.0);
    svg += &format!(
        "<polyline points='{path}' fill='none' stroke='{colour}' stroke-width='2.2' \
         stroke-dasharray='{dashes}'/><text x='{name_left}' y='{label:.1}' \
         style='fill:{colour};font-weight:600'>{name}</text>"
    );

    // If the line does not end next to its name, a thin line joins its end to its name.
    if let Some(last) = line.points.last() {
        let (x, y) = (area.pixel_x(last.x), area.pixel_y(last.y));
        let (name_x, name_y) = (area.right + 11.0, label - 4.0);
        if area.right - x > 4.0 || (name_y - y).abs() > 4.0 {
            svg += &format!(
                "<line x1='{x:.1}' x2='{name_x:.1}' y1='{y:.1}' y2='{name_y:.1}' stroke='{colour}' \
                 stroke-width='0.7' stroke-opacity='0.6'/>"
            );
        }
    }
    svg
}

impl Bars<'_> {
    /// Renders the bars, with their title above them.
    pub(crate) fn svg(&self) -> String {
        let longest_name = self.bars.iter().map(|bar| bar.name.chars().count()).max();
        let left = text_width(longest_name.unwrap_or(0)) + 12.0;
        let length_max = Width::Half.pixels() - BAR_VALUE_WIDTH - left;
        let highest = self.bars.iter().map(|bar| bar.range[1]).fold(self.extends_to, f64::max);
        let length = |value: f64| if highest > 0.0 { value / highest * length_max } else { 0.0 };

        let mut svg = String::new();
        let mut top = 4.0;
        for Bar { name, value, range, is_highlighted } in &self.bars {
            let (colour, weight) =
                if *is_highlighted { (HIGHLIGHTED_BAR_COLOUR, 600) } else { (BAR_COLOUR, 400) };
            let [low, high] = range.map(|value| left + length(value));
            let (middle, baseline) = (top + 9.0, top + 13.0);
            let (name, name_right) = (escape(name), left - 8.0);
            let bar_length = length(*value);
            let (value, value_left) =
                (format_number(*value), f64::max(high, left + bar_length) + 6.0);
            svg += &format!(
                "<text x='{name_right:.1}' y='{baseline}' text-anchor='end' \
                 font-weight='{weight}'>{name}</text>\
                 <rect x='{left}' y='{top}' width='{bar_length:.1}' height='18' fill='{colour}'/>\
                 <line x1='{low:.1}' x2='{high:.1}' y1='{middle}' y2='{middle}' stroke='#111827'/>\
                 <text x='{value_left:.1}' y='{baseline}'>{value}</text>"
            );
            top += BAR_HEIGHT;
        }
        figure(self.title, Width::Half, top, &svg)
    }
}

/// Whether this many calls are enough to show a quantile of their latencies.
#[expect(clippy::cast_precision_loss, reason = "a number of calls, far below 2^53")]
pub(crate) fn is_carried(share: f64, calls: u64) -> bool {
    share <= 0.5 || (calls as f64 * (1.0 - share)).round() >= CALLS_BEYOND_MIN
}

/// Plots the latency distributions of several loads. Each load comes with its name.
#[expect(clippy::cast_precision_loss, reason = "latencies in µs, far below 2^53")]
pub(crate) fn distribution<'a>(
    title: &str,
    loads: impl IntoIterator<Item = (String, &'a Histogram<u64>)>,
) -> String {
    // The quantiles are evenly spaced on the x axis.
    let places = [0.0, 1.0, 2.0, 3.0, 4.0, 5.0, 6.0, 7.0, 8.0];
    let mut ticks = Vec::new();
    for (place, quantile) in places.into_iter().zip(&QUANTILES) {
        ticks.push(Tick { value: place, text: quantile.name.to_owned() });
    }

    let mut lines = Vec::new();
    for (name, latency_us) in loads {
        let calls = latency_us.len();
        let carried = places
            .into_iter()
            .zip(&QUANTILES)
            .filter(|(_, quantile)| is_carried(quantile.share, calls));
        let points = carried.map(|(place, quantile)| {
            Point::new(place, latency_us.value_at_quantile(quantile.share) as f64 / 1e3)
        });
        lines.push(Line::new(format!("{name} ({} calls)", format_number(calls as f64)), points));
    }

    Plot {
        title,
        x: Axis { ticks: &ticks, ..Axis::linear("share of calls that were at least as fast") },
        y: Axis::logarithmic("ms"),
        lines,
        width: Width::Full,
    }
    .svg()
}

impl Width {
    pub(super) const fn pixels(self) -> f64 {
        match self {
            Self::Full => 960.0,
            Self::Half => 470.0,
        }
    }

    /// The CSS class for this width.
    const fn class(self) -> &'static str {
        match self {
            Self::Full => "full",
            Self::Half => "half",
        }
    }
}

/// Wraps SVG elements in an HTML figure with a title.
pub(super) fn figure(title: &str, width: Width, height: f64, svg: &str) -> String {
    let (title, class, width) = (escape(title), width.class(), width.pixels());
    format!(
        "<figure class='{class}'><h3>{title}</h3><svg viewBox='0 0 {width} {height}' role='img' \
         aria-label='{title}'>{svg}</svg></figure>"
    )
}

#[expect(clippy::cast_precision_loss, reason = "the length of a name")]
pub(super) fn text_width(letters: usize) -> f64 {
    letters as f64 * LETTER_WIDTH
}

/// The least of the numbers 1, 2, 5, 10, 20, 50 and so on that is not below the value.
fn round_up(value: f64) -> f64 {
    if value <= 0.0 {
        return 1.0;
    }
    let power_of_ten = 10f64.powf(value.log10().floor());
    for factor in [1.0, 2.0, 5.0] {
        // The value is lowered a little, to allow for rounding errors.
        if power_of_ten * factor >= value * 0.999_999 {
            return power_of_ten * factor;
        }
    }
    power_of_ten * 10.0
}

/// The greatest of the numbers 1, 2, 5, 10, 20, 50 and so on that is not above the value.
fn round_down(value: f64) -> f64 {
    let power_of_ten = 10f64.powf(value.log10().floor());
    for factor in [5.0, 2.0] {
        // The value is raised a little, to allow for rounding errors.
        if power_of_ten * factor <= value * 1.000_001 {
            return power_of_ten * factor;
        }
    }
    power_of_ten
}

/// Formats a number with thousands separators, and without trailing zeros: `0.214`, `4.52`, `35,700`.
pub(crate) fn format_number(value: f64) -> String {
    let text = digits(value);
    let (whole, fraction) = text.split_once('.').unwrap_or((&text, ""));
    let fraction = fraction.trim_end_matches('0');

    let mut grouped = String::new();
    for (index, digit) in whole.chars().enumerate() {
        if index > 0 && (whole.len() - index).is_multiple_of(3) {
            grouped.push(',');
        }
        grouped.push(digit);
    }
    if fraction.is_empty() { grouped } else { format!("{grouped}.{fraction}") }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    /// Checks that each element is closed, and that each attribute is quoted. Browsers would hide such
    /// mistakes.
    pub(crate) fn assert_well_formed(svg: &str) {
        let mut open = Vec::new();
        for tag in svg.split('<').skip(1).map(|rest| rest.split_once('>').unwrap().0) {
            if let Some(name) = tag.strip_prefix('/') {
                assert_eq!(open.pop(), Some(name));
            } else if !tag.ends_with("'/") {
                open.push(tag.split(' ').next().unwrap());
            }
            for attribute in tag.split("='").skip(1) {
                let (_, rest) = attribute.split_once('\'').unwrap();
                assert!(rest.is_empty() || rest.starts_with([' ', '/']), "{tag}");
            }
            assert!(!tag.replace("='", "").contains('='), "{tag} has an attribute without quotes");
        }
        assert!(open.is_empty(), "{open:?}");
    }

    /// A plot with two lines through the same points `(x, y)`.
    fn plot(points: &[(f64, f64)], is_logarithmic: bool) -> Plot<'static> {
        let line = |name| Line::new(name, points.iter().map(|(x, y)| Point::new(*x, *y)));
        let axis = |name| Axis { is_logarithmic, ..Axis::linear(name) };
        let lines = vec![line("one"), line("a < b")];
        Plot { title: "x's & y's", x: axis("x"), y: axis("y"), lines, width: Width::Half }
    }

    #[test]
    fn a_plot_is_well_formed_with_and_without_points() {
        for points in [&[][..], &[(1.0, 0.0)], &[(1.0, 3.0), (64.0, 40_000.0)]] {
            for is_logarithmic in [false, true] {
                let svg = plot(points, is_logarithmic).svg();
                assert_well_formed(&svg);
                assert!(svg.contains("a &lt; b"), "{svg}");
                assert!(!svg.contains("NaN") && !svg.contains("inf"), "{svg}");
            }
        }
    }

    #[test]
    fn a_distribution_ends_at_the_last_quantile_that_its_calls_carry() {
        for (calls, quantiles) in [(15, 4), (999, 8), (10_000, 9)] {
            let mut latency_us = Histogram::new(3).unwrap();
            latency_us.record_n(700, calls).unwrap();
            let svg = distribution("", [("load".to_owned(), &latency_us)]);
            assert_eq!(svg.matches("<circle").count(), quantiles, "{calls}");
        }
    }

    #[test]
    fn bars_are_well_formed_and_as_long_as_their_values() {
        let bar =
            |value| Bar { name: "<".into(), value, range: [value, value], is_highlighted: true };
        for bars in [vec![], vec![bar(0.0)], vec![bar(2.0), bar(1.0)]] {
            let svg = Bars { title: "calls/s", bars, extends_to: 0.0 }.svg();
            assert_well_formed(&svg);
            assert!(!svg.contains("NaN") && !svg.contains("inf"), "{svg}");
        }

        let svg = Bars { title: "", bars: vec![bar(2.0), bar(1.0)], extends_to: 4.0 }.svg();
        let width = |text: &str| text.split_once('\'').unwrap().0.parse::<f64>().unwrap();
        let widths: Vec<f64> = svg.split(" width='").skip(1).map(width).collect();
        assert!((widths[0] - 2.0 * widths[1]).abs() < 0.2, "{widths:?}");
    }

    #[test]
    fn labels_of_equal_lines_do_not_cover_each_other_and_stay_in_the_plot() {
        for end in [0.0, 150.0, HEIGHT] {
            let labels = label_positions(&[end, end]);
            assert!((labels[0] - labels[1]).abs() >= LABEL_HEIGHT, "{labels:?}");
            assert!(labels.iter().all(|label| (0.0..HEIGHT - 30.0).contains(label)), "{labels:?}");
        }
    }

    #[test]
    fn the_ticks_of_an_axis_are_round_numbers() {
        let ticks = |is_logarithmic, first, last| -> Vec<String> {
            let scale = Scale { is_logarithmic, first, last };
            scale.round_numbers().into_iter().map(format_number).collect()
        };
        assert_eq!(ticks(false, 0.0, 2500.0), ["0", "500", "1,000", "1,500", "2,000", "2,500"]);
        assert_eq!(ticks(true, 0.2, 10.0), ["0.2", "0.5", "1", "2", "5", "10"]);
        assert_eq!(ticks(true, 1.0, 1e6).len(), 7, "only powers of ten");

        assert!((round_down(0.07) - 0.05).abs() < 1e-9);
        assert!((round_up(0.07) - 0.1).abs() < 1e-9);
    }
}
