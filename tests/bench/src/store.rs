//! Throughput with a no-op publisher, which isolates the cost of reading, ordering and deleting events.

use std::borrow::Cow;
use std::sync::Arc;

use async_trait::async_trait;
use outbox_core::{Capabilities, Envelope, PublishError, PublishReport, Publisher, Receipt};

use crate::Outcome;
use crate::backlog::Backlog;
use crate::baselines::{Mark, bare_loop, conventional_relay};
use crate::relay::Drain;
use crate::report::{Contestant, Report};
use crate::servers::Servers;
use crate::settings::Settings;

const ABOUT: &str = "\
Each design drains its own table on the same server into a no-op publisher that acknowledges immediately.
This isolates the cost of reading, ordering and completing events.
The relay overlaps its work with the database's; the baseline loops are sequential.";

const CONTESTANTS: [Contestant; 5] = [
    Contestant::new("relay", "this relay, ordered by aggregate").against(&["bare_loop", "set_based", "row_by_row"]),
    Contestant::new("relay_history", "this relay with history enabled").against(&["set_based"]),
    Contestant::new(
        "bare_loop",
        "a minimal loop on the relay's table: read the next 1,000 rows by id and delete them in one statement",
    ),
    Contestant::new(
        "set_based",
        "a conventional relay: claim 1,000 rows with `FOR UPDATE SKIP LOCKED`, mark them with one UPDATE, and exclude them with a partial index",
    ),
    Contestant::new("row_by_row", "the conventional relay with batches of 100 and one UPDATE per row"),
];

pub(crate) async fn run(settings: &Settings, servers: &Servers) -> Outcome<Report> {
    let mut report = Report::new("Store throughput", ABOUT);
    let backlog = Backlog { events: settings.events(200_000), aggregates: 10_000, payload: settings.payload(50) };
    let drain = Drain::ordered(settings, servers, backlog, &mut report).await?;
    let run_one = async |name| match name {
        "bare_loop" => bare_loop(servers, &backlog).await,
        "set_based" => conventional_relay(Mark::All, servers, &backlog).await,
        "row_by_row" => conventional_relay(Mark::Each, servers, &backlog).await,
        "relay_history" => {
            drain.run_over(drain.store()?.with_history(), drain.route(), Arc::new(NoOpPublisher), None).await
        }
        _ => drain.run(Arc::new(NoOpPublisher), None).await,
    };
    report.run_rounds(settings, CONTESTANTS.to_vec(), run_one).await?;
    Ok(report)
}

/// A publisher that acknowledges every event immediately.
#[derive(Debug)]
pub(crate) struct NoOpPublisher;

#[async_trait]
impl Publisher for NoOpPublisher {
    fn capabilities(&self) -> Capabilities {
        Capabilities::CAUTIOUS
    }

    fn topic<'a>(&'a self, _event: &'a Envelope) -> Cow<'a, str> {
        Cow::Borrowed("null")
    }

    async fn publish(&self, events: &[Envelope]) -> PublishReport {
        let mut report = PublishReport::unfilled(events.len());
        for index in 0..events.len() {
            report.set(index, Ok(Receipt::confirmed()));
        }
        report
    }

    async fn check(&self) -> Result<(), PublishError> {
        Ok(())
    }

    async fn close(&self) {}
}
