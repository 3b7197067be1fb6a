//! Throughput with few aggregates, where ordering limits the number of events in flight.

use super::drain;
use crate::brokers::nats::Stream;
use crate::report::{Contestant, Report};
use crate::servers::{Servers, record_postgres_version};
use crate::settings::Settings;
use crate::{Outcome, baselines};

pub(super) const ABOUT: &str = "The binary drains a backlog with default settings. Times include process startup.";

pub(crate) async fn nats(settings: &Settings, servers: &Servers) -> Outcome<Report> {
    let mut report = Report::new("Few aggregates to NATS", ABOUT);
    record_postgres_version(&mut report, &servers.postgres()?).await?;
    report.record_setting("NATS", servers.nats()?.version());
    let backlog = drain::backlog(settings, 100_000);
    backlog.record_settings(&mut report);
    let contestants = vec![
        Contestant::new("relay", "this relay").against(&["set_based"]),
        Contestant::new("set_based", "`SKIP LOCKED`, 1,000 pipelined publishes, one `UPDATE`; a failure can reorder"),
    ];
    let run_one = async |name: &'static str| match name {
        "relay" => drain::to_nats(servers, backlog).await,
        _ => baselines::set_based(servers, &backlog, Stream::create(servers.nats()?).await?).await,
    };
    report.run_rounds(settings, contestants, run_one).await?;
    Ok(report)
}
