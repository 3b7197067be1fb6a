//! Throughput with ordered batches, by the number of aggregates and the round-trip time to the broker.

use std::time::Duration;

use super::drain;
use super::throughput::ABOUT;
use crate::Outcome;
use crate::backlog::Backlog;
use crate::brokers::nats::Stream;
use crate::delay::DelayProxy;
use crate::report::{Contestant, Report};
use crate::servers::{Servers, record_postgres_version};
use crate::settings::Settings;

const EVENTS: i64 = 200_000;
const ROUND_TRIP: Duration = Duration::from_millis(10);
const BASELINE: &[&str] = &["near_10000"];

const CONTESTANTS: [Contestant; 5] = [
    Contestant::new("near_10000", "10,000 aggregates"),
    Contestant::new("near_50", "50 aggregates").against(BASELINE),
    Contestant::new("near_1", "one aggregate").against(BASELINE),
    Contestant::new("far_50", "50 aggregates, responses delayed by 10 ms").against(BASELINE),
    Contestant::new("far_1", "one aggregate, responses delayed by 10 ms").against(BASELINE),
];

/// Returns the contestant's backlog, and whether it reaches the broker through the delay proxy.
fn case(settings: &Settings, name: &str) -> Outcome<(Backlog, bool)> {
    let (distance, aggregates) = name.split_once('_').ok_or("unknown contestant")?;
    Ok((Backlog { aggregates: aggregates.parse()?, ..drain::backlog(settings, EVENTS) }, distance == "far"))
}

pub(crate) async fn nats(settings: &Settings, servers: &Servers) -> Outcome<Report> {
    let about = format!("{ABOUT}\nIt holds {} events.", settings.events(EVENTS));
    let mut report = Report::new("Ordered batches to NATS", about);
    record_postgres_version(&mut report, &servers.postgres()?).await?;
    let nats = servers.nats()?;
    report.record_setting("NATS", nats.version());
    let proxy = DelayProxy::start(nats.url().trim_start_matches("nats://").parse()?, ROUND_TRIP).await?;
    let run_one = async |name: &'static str| {
        let (backlog, is_far) = case(settings, name)?;
        let route = Stream::route_through(if is_far { format!("nats://{}", proxy.address()) } else { nats.url() });
        drain::run(servers, backlog, Stream::create(nats).await?.with_ordered_batches().await?, &route).await
    };
    report.run_rounds(settings, CONTESTANTS.to_vec(), run_one).await?;
    Ok(report)
}
