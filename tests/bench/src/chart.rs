//! An SVG chart of ratios to the baseline, with a panel per measure, a row per case and a column per contestant.
//!
//! Bars start at a line at 1.0 and use a logarithmic scale, so a ratio of 0.5 is drawn as long as a ratio of 2.

use crate::report::{Better, Case, Contestant, Measure, Report, distinct, number};

const WIDTH: f64 = 760.0;
const TOP: f64 = 58.0;
const HEADING_HEIGHT: f64 = 34.0;
const ROW_HEIGHT: f64 = 22.0;
const LABEL_WIDTH: f64 = 250.0;
const MARGIN: f64 = 12.0;

/// A panel's scale reaches at least this ratio, so that small differences are not drawn at full length.
const MIN_SCALE: f64 = 2.0;

const BETTER_FILL: &str = "#4c8fc4";
const WORSE_FILL: &str = "#e0812f";

/// The chart has its own background, so it is legible on both light and dark pages.
const STYLE: &str = "\
.ground{fill:#fff}text{fill:#1f2328}path{stroke:#1f2328;stroke-width:1.5}
@media(prefers-color-scheme:dark){.ground{fill:#15191e}text{fill:#e6edf3}path{stroke:#e6edf3}}";

struct Bar {
    case: Case,
    contestant: &'static str,
    ratio: f64,
}

/// Renders the measures in [`Report::charted_ratios`], each relative to the contestant's first baseline.
pub(crate) fn draw(report: &Report) -> String {
    let baselines = distinct(report.results.iter().filter_map(|(contestant, _)| contestant.against.first().copied()));
    let legend =
        format!("Ratio to {}; logarithmic scale per panel. Blue is better, orange is worse.", baselines.join(", "));
    let (mut y, mut elements) = (TOP, vec![text(MARGIN, TOP - 10.0, "start", &legend)]);
    for &(measure, better) in &report.charted_ratios {
        let bars = bars(report, measure);
        if !bars.is_empty() {
            y = draw_panel(&mut elements, y, measure, better, &bars);
        }
    }
    document(report.title, y + MARGIN, &elements.concat())
}

/// Returns one bar for each contestant's ratio to its baseline. Zero and non-finite ratios, which only a smoke run
/// produces, are omitted because the scale is logarithmic.
fn bars(report: &Report, measure: Measure) -> Vec<Bar> {
    let bar = |contestant: &Contestant| {
        let ratio = report.ratio(contestant, contestant.against.first().copied()?, measure)?;
        ratio.is_normal().then_some(Bar { case: contestant.case?, contestant: contestant.name, ratio })
    };
    report.results.iter().filter_map(|(contestant, _)| bar(contestant)).collect()
}

/// Appends a panel that starts at `top`, and returns its lower edge.
fn draw_panel(elements: &mut Vec<String>, top: f64, measure: Measure, better: Better, bars: &[Bar]) -> f64 {
    let contestants = distinct(bars.iter().map(|bar| bar.contestant));
    #[allow(clippy::cast_precision_loss)]
    let column_width = (WIDTH - LABEL_WIDTH) / contestants.len() as f64;
    let scale =
        (column_width / 2.0 - MARGIN) / bars.iter().map(|bar| bar.ratio.ln().abs()).fold(MIN_SCALE.ln(), f64::max);
    let columns: Vec<_> = contestants
        .into_iter()
        .zip(0_u32..)
        .map(|(name, index)| (name, LABEL_WIDTH + (f64::from(index) + 0.5) * column_width))
        .collect();

    let first_row = top + HEADING_HEIGHT;
    let direction = if better == Better::Higher { "higher" } else { "lower" };
    let heading = format!("<tspan font-weight=\"bold\">{}</tspan> ({direction} is better)", measure.heading);
    elements.push(text(MARGIN, first_row - 8.0, "start", &heading));
    let mut y = first_row;
    for case in distinct(bars.iter().map(|bar| bar.case)) {
        elements.push(text(LABEL_WIDTH - 8.0, y + 15.0, "end", case.about));
        for &(name, x) in &columns {
            let bar = bars.iter().find(|bar| bar.case == case && bar.contestant == name);
            elements.extend(bar.map(|bar| draw_bar(x, y, scale, bar.ratio, better)));
        }
        y += ROW_HEIGHT;
    }
    for (name, x) in columns {
        elements.push(text(x, first_row - 8.0, "middle", &format!("{name} (line: 1.0)")));
        elements.push(format!("<path d=\"M{x:.1} {first_row:.0}V{y:.0}\"/>\n"));
    }
    y
}

/// Draws a bar from the line at `x`, and its ratio on the other side of the line.
fn draw_bar(x: f64, y: f64, scale: f64, ratio: f64, better: Better) -> String {
    let (length, is_higher) = (ratio.ln().abs() * scale, ratio >= 1.0);
    let fill = if is_higher == (better == Better::Higher) { BETTER_FILL } else { WORSE_FILL };
    let (left, label_x, anchor) = if is_higher { (x, x - 6.0, "end") } else { (x - length, x + 6.0, "start") };
    let (top, label) = (y + 3.0, text(label_x, y + 15.0, anchor, &format!("{} ×", number(ratio))));
    format!("<rect x=\"{left:.1}\" y=\"{top:.0}\" width=\"{length:.1}\" height=\"16\" fill=\"{fill}\"/>\n{label}")
}

fn text(x: f64, y: f64, anchor: &str, content: &str) -> String {
    format!("<text x=\"{x:.1}\" y=\"{y:.0}\" text-anchor=\"{anchor}\">{content}</text>\n")
}

/// Wraps SVG elements in a document with a style sheet, a background and a title.
fn document(title: &str, height: f64, elements: &str) -> String {
    format!(
        "<svg xmlns=\"http://www.w3.org/2000/svg\" viewBox=\"0 0 {WIDTH} {height}\" font-family=\"sans-serif\" \
         font-size=\"13\">\n<style>{STYLE}</style>\n<rect class=\"ground\" width=\"100%\" height=\"100%\"/>\n\
         <text x=\"12\" y=\"26\" font-size=\"15\">{title}</text>\n{elements}</svg>\n"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reciprocal_ratios_have_equal_bars_on_opposite_sides() {
        let scale = 50.0 / 2.0_f64.ln();
        let [double, half] = [2.0, 0.5].map(|ratio| draw_bar(100.0, 0.0, scale, ratio, Better::Higher));
        assert!(double.starts_with("<rect x=\"100.0\" y=\"3\" width=\"50.0\""), "{double}");
        assert!(half.starts_with("<rect x=\"50.0\" y=\"3\" width=\"50.0\""), "{half}");
    }

    #[test]
    fn bar_colour_depends_on_whether_higher_or_lower_is_better() {
        for (ratio, better, fill) in [
            (2.0, Better::Higher, BETTER_FILL),
            (0.5, Better::Higher, WORSE_FILL),
            (2.0, Better::Lower, WORSE_FILL),
            (0.5, Better::Lower, BETTER_FILL),
        ] {
            assert!(draw_bar(100.0, 0.0, 1.0, ratio, better).contains(fill), "{ratio} {better:?}");
        }
    }
}
