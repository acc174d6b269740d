//! A plot of horizontal bars that consist of parts.

use super::page::escape;
use super::plot::{Width, figure, format_number, text_width};

/// Neighbours differ in brightness, and dark text is readable on all.
const COLOURS: [&str; 8] =
    ["#cdd6e1", "#7fa8f5", "#fde68a", "#5fc4b8", "#e4d4fb", "#f0a35e", "#fbcfd4", "#a3adb9"];
/// The height of a bar with the space below it.
const ROW_HEIGHT: f64 = 28.0;
/// The space right of the longest bar, for its sum.
const SUM_WIDTH: f64 = 70.0;

/// Renders bars, each with its name and a value for each of `parts`.
pub(crate) fn svg(title: &str, parts: &[&str], bars: &[(String, Vec<f64>)]) -> String {
    let longest_name = bars.iter().map(|(name, _)| name.chars().count()).max();
    let left = text_width(longest_name.unwrap_or(0)) + 12.0;
    let highest = bars.iter().map(|(_, values)| values.iter().sum()).fold(1.0, f64::max);
    let scale = (Width::Full.pixels() - SUM_WIDTH - left) / highest;

    let mut svg = legend(parts);
    let mut top = ROW_HEIGHT;
    for (name, values) in bars {
        let text = |x: f64, anchor: &str, text: &str| {
            let (y, text) = (top + 15.0, escape(text));
            format!("<text x='{x:.1}' y='{y}' text-anchor='{anchor}'>{text}</text>")
        };
        svg += &text(left - 8.0, "end", name);

        let mut x = left;
        for ((part, value), colour) in parts.iter().zip(values).zip(COLOURS.iter().cycle()) {
            let (width, number) = (value * scale, format_number(value.round()));
            let label = format!("{part} {number}");
            svg += &format!(
                "<rect x='{x:.1}' y='{top}' width='{width:.1}' height='22' fill='{colour}'>\
                 <title>{label}</title></rect>"
            );
            let fitting = [label, number].into_iter().find(|it| text_width(it.len()) + 2.0 < width);
            svg.extend(fitting.map(|label| text(x + width / 2.0, "middle", &label)));
            x += width;
        }
        svg += &text(x + 6.0, "start", &format_number(values.iter().sum::<f64>().round()));
        top += ROW_HEIGHT;
    }
    figure(title, Width::Full, top, &svg)
}

fn legend(parts: &[&str]) -> String {
    let (mut svg, mut x) = (String::new(), 0.0);
    for (part, colour) in parts.iter().zip(COLOURS.iter().cycle()) {
        let text_x = x + 16.0;
        svg += &format!(
            "<rect x='{x}' y='4' width='12' height='12' fill='{colour}'/>\
             <text x='{text_x}' y='14'>{part}</text>"
        );
        x = text_x + text_width(part.len()) + 16.0;
    }
    svg
}
