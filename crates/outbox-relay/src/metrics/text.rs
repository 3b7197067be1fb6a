//! Writes Prometheus text format 0.0.4: <https://prometheus.io/docs/instrumenting/exposition_formats/>.

use std::fmt::{Display, Write as _};
use std::time::Duration;

use super::families::Family;
use crate::telemetry::histogram::{BOUNDS_MS, Snapshot};

/// The `route` label of metrics that describe the whole outbox.
pub(super) const ALL_ROUTES: &str = "*";

/// A page of metrics that is being written. A sample's label values follow the order of [`Family::labels`].
#[derive(Debug, Default)]
pub(super) struct Text {
    page: String,
}

impl Text {
    pub(super) fn into_string(self) -> String {
        self.page
    }

    /// Writes a family's `HELP` and `TYPE` lines, which precede its samples.
    pub(super) fn family(&mut self, family: &Family) {
        self.line(format_args!("# HELP {} {}", family.name, family.help));
        self.line(format_args!("# TYPE {} {}", family.name, family.kind.as_str()));
    }

    /// Writes a sample. `value` is an integer or a float.
    pub(super) fn value(&mut self, family: &Family, label_values: &[&str], value: impl Display) {
        self.sample(family.name, labels(family, label_values), value);
    }

    /// Writes a whole family that has one sample for all routes, or nothing if there is no value.
    pub(super) fn single(&mut self, family: &Family, value: Option<impl Display>) {
        if let Some(value) = value {
            self.family(family);
            self.value(family, &[ALL_ROUTES], value);
        }
    }

    /// Writes a histogram's cumulative buckets, its sum and its count.
    pub(super) fn histogram(&mut self, family: &Family, label_values: &[&str], snapshot: &Snapshot) {
        let name = family.name;

        let bucket_name = format!("{name}_bucket");
        let mut cumulative = 0;
        for (bound, count) in upper_bounds().zip(&snapshot.counts) {
            cumulative += count;
            let bucket_labels = labels(family, label_values).chain([("le", bound.as_str())]);
            self.sample(&bucket_name, bucket_labels, cumulative);
        }

        self.sample(&format!("{name}_sum"), labels(family, label_values), snapshot.sum.as_secs_f64());
        self.sample(&format!("{name}_count"), labels(family, label_values), snapshot.count());
    }

    /// Writes `name{label="value",…} value`.
    fn sample<'a>(&mut self, name: &str, labels: impl Iterator<Item = (&'a str, &'a str)>, value: impl Display) {
        self.page.push_str(name);

        let mut has_labels = false;
        for (label, label_value) in labels {
            self.page.push(if has_labels { ',' } else { '{' });
            write_label(&mut self.page, label, label_value);
            has_labels = true;
        }
        if has_labels {
            self.page.push('}');
        }

        self.line(format_args!(" {value}"));
    }

    fn line(&mut self, line: std::fmt::Arguments<'_>) {
        let _ = writeln!(self.page, "{line}"); // writing to a String can't fail
    }
}

/// Appends `name="value"`, with the value escaped.
pub(super) fn write_label(text: &mut String, name: &str, value: &str) {
    text.push_str(name);
    text.push_str("=\"");
    for character in value.chars() {
        match character {
            '\\' => text.push_str("\\\\"),
            '"' => text.push_str("\\\""),
            '\n' => text.push_str("\\n"),
            other => text.push(other),
        }
    }
    text.push('"');
}

/// Pairs the names of a family's labels with their values.
fn labels<'a>(family: &'a Family, values: &'a [&'a str]) -> impl Iterator<Item = (&'a str, &'a str)> {
    family.labels.iter().copied().zip(values.iter().copied())
}

/// Returns the `le` label of each histogram bucket, in seconds.
fn upper_bounds() -> impl Iterator<Item = String> {
    let finite = BOUNDS_MS.iter().map(|millis| Duration::from_millis(*millis).as_secs_f64().to_string());
    finite.chain(["+Inf".to_owned()])
}
