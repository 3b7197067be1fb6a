//! Peak memory when the backlog grows tenfold.

use super::drain;
use crate::Outcome;
use crate::backlog::Backlog;
use crate::report::{Contestant, Report};
use crate::servers::{Servers, record_postgres_version};
use crate::settings::Settings;

const ABOUT: &str =
    "The binary drains a backlog to NATS JetStream with default settings. Memory includes the mapped executable.";

pub(crate) async fn run(settings: &Settings, servers: &Servers) -> Outcome<Report> {
    let mut report = Report::new("Memory and backlog size", ABOUT);
    record_postgres_version(&mut report, &servers.postgres()?).await?;
    let backlog = drain::backlog(settings, 100_000);
    backlog.record_settings(&mut report);
    let contestants = vec![
        Contestant::new("backlog_1x", "the backlog given under Settings"),
        Contestant::new("backlog_10x", "ten times as many events").against(&["backlog_1x"]),
    ];
    let run_one = async |name: &'static str| {
        let events = backlog.events * if name == "backlog_1x" { 1 } else { 10 };
        let figures = drain::to_nats(servers, Backlog { events, ..backlog }).await?;
        Ok(drain::compared_by(drain::PEAK_MEMORY, figures))
    };
    // One round is enough by default: the large backlog is slow to drain, and peak memory depends little on machine
    // load.
    report.run_rounds(&settings.with_default_rounds(1), contestants, run_one).await?;
    Ok(report)
}
