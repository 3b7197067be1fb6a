//! An SVG bar chart of a scenario's first measure. Bars show medians, and lines show the range across rounds.

use std::fmt::Write as _;

use crate::report::{Report, Spread, number};

pub(crate) const WIDTH: f64 = 760.0;
const ROW: f64 = 34.0;
const TOP: f64 = 46.0;
/// The widths reserved for names to the left of the bars and for values to the right.
const NAMES: f64 = 200.0;
const FIGURES: f64 = 90.0;

/// Baselines are grey and other contestants are blue. The chart has its own background, so it is legible on both light
/// and dark pages.
const STYLE: &str = "\
.ground{fill:#fff}text{fill:#1f2328}path{stroke:#1f2328;stroke-width:1.5}.ours{fill:#4c8fc4}.baseline{fill:#b3b8bd}
@media(prefers-color-scheme:dark){\
.ground{fill:#15191e}text{fill:#e6edf3}path{stroke:#e6edf3}.ours{fill:#3f7fb3}.baseline{fill:#5c636b}}";

/// Renders the chart as an SVG document.
pub(crate) fn draw(report: &Report) -> String {
    let Some(measure) = report.measures().first().copied() else { return String::new() };
    let rows: Vec<_> =
        report.results.iter().filter_map(|(contestant, runs)| Some((contestant, Spread::of(runs, measure)?))).collect();
    let longest = rows.iter().map(|(_, spread)| spread.highest).fold(f64::MIN_POSITIVE, f64::max);
    let length = |value: f64| value / longest * (WIDTH - NAMES - FIGURES);
    let (mut y, mut bars) = (TOP, String::new());
    for (contestant, Spread { lowest, median, highest }) in rows {
        let class = if contestant.against.is_empty() { "baseline" } else { "ours" };
        let (text, line, end) = (y + 17.0, y + 12.0, NAMES + length(highest) + 8.0);
        // Writing to a String can't fail.
        let _ = write!(
            bars,
            "<text x=\"{:.0}\" y=\"{text:.0}\" text-anchor=\"end\">{}</text>\n\
             <rect x=\"{NAMES:.0}\" y=\"{y:.0}\" width=\"{:.1}\" height=\"24\" class=\"{class}\"/>\n\
             <path d=\"M{:.1} {line:.0}H{:.1}\"/>\n\
             <text x=\"{end:.1}\" y=\"{text:.0}\">{}</text>\n",
            NAMES - 8.0,
            contestant.name,
            length(median),
            NAMES + length(lowest),
            NAMES + length(highest),
            number(median),
        );
        y += ROW;
    }
    document(&format!("{}: {}", report.title, measure.heading), y, &bars)
}

/// Wraps SVG elements in a document with a style sheet, a background and a title.
pub(crate) fn document(title: &str, height: f64, elements: &str) -> String {
    format!(
        "<svg xmlns=\"http://www.w3.org/2000/svg\" viewBox=\"0 0 {WIDTH} {height}\" font-family=\"sans-serif\" \
         font-size=\"13\">\n<style>{STYLE}</style>\n<rect class=\"ground\" width=\"100%\" height=\"100%\"/>\n\
         <text x=\"12\" y=\"26\" font-size=\"15\">{title}</text>\n{elements}</svg>\n"
    )
}
