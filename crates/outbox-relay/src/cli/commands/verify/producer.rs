//! The producer's side of `inbox verify`: what one outbox has published, and what it still holds.
//!
//! A `Selector` is the command's filter, with its times resolved. `scan` runs a query under the long timeout for
//! commands that read a whole table.

use std::time::SystemTime;

use outbox_core::rfc3339_micros;
use outbox_pg::SchemaName;
use outbox_pg::inbox::verify::{Publication, Publications, Unpublished, history_start, unpublished};
use outbox_pg::operator::Selector;

use crate::admin::failure::CommandError;
use crate::admin::{AdminService, Filter, Limits, scan};
use crate::cli::settings::{DestinationSettings, Outbox, for_admin};

pub(super) struct Producer<'a> {
    outbox: &'a Outbox,
    pub(super) admin: AdminService,
}

impl<'a> Producer<'a> {
    pub(super) fn new(outbox: &'a Outbox) -> Self {
        Self { outbox, admin: for_admin::admin_for_operator(outbox) }
    }

    /// Starts to read the selected events of the history.
    pub(super) async fn history(&mut self, selector: &Selector) -> Result<History<'_>, CommandError> {
        let schema = self.outbox.schema();
        let conn = self.admin.connect().await?;
        let publications = scan(schema, Publications::open(conn, schema, selector, Limits::CLI.scan_timeout)).await?;
        Ok(History { schema, publications })
    }

    /// Counts the events that were published since a time. The count is compared with the broker's lag, which includes
    /// events of every type, so it ignores the command's filters too.
    pub(super) async fn count_since(&mut self, since: SystemTime) -> Result<u64, CommandError> {
        let selector =
            self.admin.resolve_filter(Filter { since: Some(rfc3339_micros(since)), ..Filter::default() }).await?;
        let mut history = self.history(&selector).await?;

        let mut count = 0;
        while let Some(page) = history.next_page().await? {
            count += page.len() as u64;
        }
        Ok(count)
    }

    /// Returns why the history may lack events of the period.
    pub(super) async fn why_history_is_incomplete(
        &mut self,
        selector: &Selector,
    ) -> Result<Option<String>, CommandError> {
        let routing = self.admin.read_routing().await?;

        // Relays report whether they keep a history. If none has reported, this configuration decides.
        let keeps_history = routing.reported_history().unwrap_or(self.outbox.history.is_some());
        if !keeps_history {
            let problem = "the producer keeps no history, so compare its data with the consumer's instead; for the \
                           next time, set `history.keep`, or call `with_history` in a Rust service";
            return Ok(Some(problem.to_owned()));
        }

        let schema = self.outbox.schema();
        let conn = self.admin.connect().await?;
        let Some(start) = scan(schema, history_start(conn, schema, Limits::CLI.scan_timeout)).await? else {
            return Ok(Some("the history is empty".to_owned()));
        };

        if selector.since.unwrap_or(SystemTime::UNIX_EPOCH) < start {
            let start = rfc3339_micros(start);
            return Ok(Some(format!("the history is complete only from {start}; use that as --since")));
        }
        Ok(None)
    }

    /// Counts the pending and dead events by type. Leaves out those that were written after `horizon`.
    pub(super) async fn unpublished(
        &mut self,
        selector: &Selector,
        horizon: SystemTime,
    ) -> Result<Vec<Unpublished>, CommandError> {
        let schema = self.outbox.schema();
        let conn = self.admin.connect().await?;
        Ok(scan(schema, unpublished(conn, schema, selector, horizon, Limits::CLI.scan_timeout)).await?)
    }

    /// Returns the queues of the outbox's broker destinations. A destination with `queue = true` has an outbox of its
    /// own, in which events can still wait after the history shows them as published.
    pub(super) fn queues_to_brokers(&self) -> Vec<Outbox> {
        let queues = self.outbox.queues.iter().map(|queue| self.outbox.outbox_of_queue(queue));
        queues.filter(|queue| queue.destinations().any(DestinationSettings::is_broker)).collect()
    }
}

/// One pass over the history.
pub(super) struct History<'a> {
    schema: &'a SchemaName,
    publications: Publications<'a>,
}

impl History<'_> {
    pub(super) async fn next_page(&mut self) -> Result<Option<Vec<Publication>>, CommandError> {
        let page = scan(self.schema, self.publications.next_page()).await?;
        Ok(if page.is_empty() { None } else { Some(page) })
    }
}
