//! Lays out a version of the chart, alone and as a dependency.

use std::fs;
use std::path::Path;
use std::process::Command;

use outbox_services::kubernetes::Kubernetes;

use crate::Outcome;
use crate::cargo::output;

/// How a release includes the chart. The parents come from `helm create`.
#[derive(Clone, Copy)]
pub(super) enum Layout {
    Alone,
    Dependency,
    /// In a parent without objects of its own, so that the relays can have the release's name.
    Umbrella,
}

impl Layout {
    /// The chart to install, relative to the cluster's directory.
    pub(super) fn chart(self, version: &str) -> String {
        match self {
            Self::Alone => format!("{version}/outbox-relay"),
            Self::Dependency => format!("{version}/dependency/shop"),
            Self::Umbrella => format!("{version}/umbrella/shop"),
        }
    }

    /// Nests the relay's values where this layout expects them.
    pub(super) fn values(self, values: &str) -> String {
        match self {
            Self::Alone => values.to_owned(),
            Self::Dependency | Self::Umbrella => {
                format!("global: {{ region: eu }}\noutbox-relay:\n  {}", values.replace('\n', "\n  "))
            }
        }
    }
}

/// Creates every layout of the chart in `source`, under the name `version`.
pub(super) fn lay_out(cluster: &Kubernetes, version: &str, source: &Path) -> Outcome {
    let copy_to = |place: &Path| output(Command::new("cp").arg("-R").arg(source).arg(place));
    for layout in [Layout::Alone, Layout::Dependency, Layout::Umbrella] {
        let chart = cluster.dir().join(layout.chart(version));
        let failed = |error| format!("can't prepare {}: {error}", chart.display());
        fs::create_dir_all(chart.with_file_name("")).map_err(failed)?;
        if matches!(layout, Layout::Alone) {
            copy_to(&chart)?;
            continue;
        }
        output(cluster.helm().arg("create").arg(&chart))?;
        copy_to(&chart.join("charts/outbox-relay"))?;
        let manifest = fs::read_to_string(chart.join("Chart.yaml")).map_err(failed)?;
        let dependency = "dependencies: [{ name: outbox-relay, version: '*', condition: outbox-relay.enabled }]";
        fs::write(chart.join("Chart.yaml"), format!("{manifest}\n{dependency}\n")).map_err(failed)?;
        if matches!(layout, Layout::Umbrella) {
            fs::remove_dir_all(chart.join("templates")).map_err(failed)?;
        }
    }
    Ok(())
}
