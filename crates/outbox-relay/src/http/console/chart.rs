//! A time series as an SVG area chart.
//!
//! The drawing is one unit wide for each sample interval and 100 units high. As always in SVG, y grows downwards.

use maud::{Html, html};

use super::format;
use super::samples::INTERVAL;

/// The minimum length of the time axis, in sample intervals: one minute.
const MIN_STEPS: usize = 12;

/// `values` are samples, oldest first; `None` leaves a gap. The vertical axis runs from zero to their peak. `unit`
/// formats a value for display.
pub(super) fn chart(title: &str, current: f64, values: &[Option<f64>], unit: fn(f64) -> String) -> Html {
    let Plot { steps, peak, paths, time_span } = Plot::of(values);

    html! {
        figure.card.chart {
            figcaption.heading {
                h2 { (title) }
                small { "cluster-wide" }
            }
            .heading {
                .value { (unit(current)) }
                small {
                    @if paths.line.is_empty() { "collecting data" } @else { "peak " (unit(peak)) }
                }
            }
            svg viewBox={ "0 0 " (steps) " 100" } preserveAspectRatio="none" role="img"
                aria-label={ (title) " over the last " (time_span) }
            {
                path.grid d=(format!("M0 0H{steps}M0 50H{steps}M0 100H{steps}")) {}
                path.area d=(paths.area) {}
                path.line d=(paths.line) {}
            }
            .heading {
                small { (time_span) " ago" }
                small { "now" }
            }
        }
    }
}

/// Like [`chart`], but without axes and captions, so that it fits into a table cell.
pub(super) fn sparkline(title: &str, values: &[Option<f64>], unit: fn(f64) -> String) -> Html {
    let Plot { steps, peak, paths, time_span } = Plot::of(values);
    let label = format!("{title} over the last {time_span}, peak {}", unit(peak));

    html! {
        .chart.sparkline title=(label) {
            svg viewBox={ "0 0 " (steps) " 100" } preserveAspectRatio="none" role="img" aria-label=(label) {
                path.area d=(paths.area) {}
                path.line d=(paths.line) {}
            }
        }
    }
}

struct Plot {
    /// The length of the time axis, in sample intervals.
    steps: usize,
    peak: f64,
    paths: Paths,
    time_span: String,
}

impl Plot {
    fn of(values: &[Option<f64>]) -> Self {
        let steps = values.len().saturating_sub(1).max(MIN_STEPS);
        let peak = values.iter().flatten().copied().fold(0.0, f64::max);
        let paths = Paths::through(&points(values, steps, peak));
        let time_span = format::duration(INTERVAL.as_secs_f64() * steps as f64);
        Self { steps, peak, paths, time_span }
    }
}

struct Point {
    x: usize,
    y: f64,
}

/// Positions the samples so that the newest is at the right edge and the peak at the top.
fn points(values: &[Option<f64>], steps: usize, peak: f64) -> Vec<Option<Point>> {
    let first_x = steps + 1 - values.len();
    // Avoids a division by zero.
    let scale = peak.max(f64::EPSILON);

    let mut points = Vec::new();
    for (index, value) in values.iter().enumerate() {
        points.push(value.map(|value| Point { x: first_x + index, y: 100.0 - 100.0 * (value / scale) }));
    }
    points
}

/// SVG path data for the line and for the area below it.
#[derive(Default)]
struct Paths {
    line: String,
    area: String,
}

impl Paths {
    /// Draws each run of points between two gaps as a shape of its own.
    fn through(points: &[Option<Point>]) -> Self {
        let mut paths = Self::default();
        for run in points.split(Option::is_none) {
            let Some(Some(first)) = run.first() else { continue };

            // In SVG path data, `M` moves to a point, `L` draws a line to it, `V100` draws down to the axis, and `z`
            // closes the shape.
            let segments: String = run.iter().flatten().map(|Point { x, y }| format!("L{x} {y:.1}")).collect();
            paths.line += &format!("M{} {:.1}{segments}", first.x, first.y);
            paths.area += &format!("M{} 100{segments}V100z", first.x);
        }
        paths
    }
}
