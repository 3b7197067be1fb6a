//! Time until delivery resumes after `kill -9` and an immediate restart.

use std::time::Instant;

use outbox_relay::RouteConfig;
use tokio::time::timeout;

use super::drain;
use crate::Outcome;
use crate::backlog::Backlog;
use crate::brokers::Destination as _;
use crate::brokers::nats::Stream;
use crate::relay_process::RelayProcess;
use crate::report::{Contestant, Figures, Measure, Report};
use crate::servers::{Servers, record_postgres_version};
use crate::settings::Settings;

const DOWNTIME: Measure = Measure::new("downtime_s", "kill to next message, s");
const LEASE_FRACTION: Measure = Measure::new("lease_fraction", "fraction of the lease");

const ABOUT: &str = "\
The binary drains a backlog to NATS JetStream with default settings and is killed.
One more event is committed, and a new process starts.";

pub(crate) async fn run(settings: &Settings, servers: &Servers) -> Outcome<Report> {
    let mut report = Report::new("Crash recovery", ABOUT);
    record_postgres_version(&mut report, &servers.postgres()?).await?;
    let contestants = vec![Contestant::new("restart", "`kill -9` and an immediate restart")];
    let run_one = async |_: &'static str| restart(servers, drain::backlog(settings, 20_000)).await;
    report.run_rounds(settings, contestants, run_one).await?;
    Ok(report)
}

async fn restart(servers: &Servers, backlog: Backlog) -> Outcome<Figures> {
    let url = servers.postgres()?;
    let mut connection = backlog.write(&url).await?;
    let stream = Stream::create(servers.nats()?).await?;
    let crashed = RelayProcess::start(&url, &stream.route())?;
    // With nothing in flight, the next message can only come from the new process.
    drain::wait_until_empty(&mut connection).await?;
    let (next_message, killed) = (stream.first_arrival().await?, Instant::now());
    crashed.kill()?;
    Backlog { events: 1, ..backlog }.insert(&mut connection, "outbox.events").await?;
    let relay = RelayProcess::start(&url, &stream.route())?;
    let downtime = timeout(drain::TIMEOUT, next_message).await??.ok_or("the connection to NATS closed")? - killed;
    relay.stop()?;
    stream.finish(backlog.events + 1).await?;
    let lease = RouteConfig::new("default").lease;
    Ok(vec![(DOWNTIME, downtime.as_secs_f64()), (LEASE_FRACTION, downtime.div_duration_f64(lease))])
}
