//! Compares the history of one outbox with a consumer's inbox.

use std::io::IsTerminal as _;
use std::time::{Duration, Instant, SystemTime};

use outbox_core::rfc3339_micros;
use outbox_pg::inbox::verify::{Publication, Publications, history_start};
use outbox_pg::operator::Selector;

use super::consumer::Consumer;
use super::report::{Event, Report};
use super::resend;
use super::tally::{Bounds, Tally};
use crate::admin::failure::CommandError;
use crate::admin::{AdminService, Filter, Limits, scan};
use crate::cli::settings::{DestinationSettings, Outbox, for_admin};

const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);

/// The longest of the brokers' default deduplication windows.
const DEDUPLICATION: Duration = Duration::from_mins(10);

const DEDUPLICATED: &str = "some brokers drop an event that is sent again too soon: by default, Redis for 2 minutes, SQS \
                            and SNS FIFO for 5, and NATS for 10";

const BEFORE_FIRST: &str = "some were published before this consumer received its first event; if it handled them under \
                            another name or schema, do not send them again, because that repeats their effects";

const WHOLE_PERIOD: &str = "the command sends every event of their period again, to all of its destinations; those \
                            without an inbox get duplicates, so narrow the filters if that matters";

pub(super) struct Comparison<'a> {
    pub(super) producer: &'a Outbox,
    pub(super) consumer: &'a Outbox,
    pub(super) filter: &'a Filter,
    pub(super) grace: Duration,
    pub(super) limit: usize,
    /// The flags with which a command selects the producer.
    pub(super) flags: Vec<(&'static str, String)>,
}

impl Comparison<'_> {
    pub(super) async fn run(&self) -> Result<Report, CommandError> {
        let mut admin = for_admin::operator(self.producer);
        let selector = admin.selector(self.filter.clone()).await?;
        let now = admin.now().await?;
        let mut consumer = Consumer::read(self.consumer).await?;
        let bounds = Bounds {
            inbox_start: consumer.receipts.complete_from(now),
            horizon: now.checked_sub(self.grace).unwrap_or(SystemTime::UNIX_EPOCH),
            limit: self.limit.max(resend::MAX_IDS),
        };
        let mut incomplete = Vec::from_iter(self.history_gap(&mut admin, &selector).await?);
        let mut tally = self.count(&mut admin, &selector, &mut consumer, bounds).await?;
        tally.listed.sort_by_key(|event| event.published_at);
        let Tally { published, arrived, skipped, on_their_way, replaying, too_old, overdue, .. } = tally;
        if too_old > 0 {
            let start = rfc3339_micros(bounds.inbox_start);
            incomplete.push(format!("the inbox may have forgotten {too_old} events from before {start}"));
        }
        if replaying > 0 {
            incomplete.push(format!("{replaying} replayed events have not arrived yet; see `status`"));
        }
        if on_their_way > replaying {
            // Only the consumer's state matters here, not its lag.
            incomplete.extend(consumer.delay(u64::MAX));
        }
        if skipped > 0 && consumer.may_change_types {
            incomplete
                .push("a mapping may change the types of skipped events; select one with --event-type".to_owned());
        }
        let skipped = skipped + tally.elsewhere;
        let mut report =
            Report { published, arrived, skipped, on_their_way, unknown: too_old, incomplete, ..Report::default() };
        let Some((first, last)) = tally.period else { return Ok(report) };
        if overdue > self.limit as u64 {
            report.notes.push(format!("only {} are listed; raise --limit for more", self.limit));
        }
        let list = |state| tally.listed.iter().take(self.limit).map(|event| Event::new(state, event.clone())).collect();
        let recent = self.count_since(&mut admin, bounds.horizon).await?;
        if let Some(doubt) = self.doubt(&mut consumer, &tally, recent).await? {
            report.unknown += overdue;
            report.incomplete.push(doubt);
            report.events = list("unknown");
            return Ok(report);
        }
        if consumer.receipts.first_at.is_none_or(|at| first < at) {
            report.notes.push(BEFORE_FIRST.to_owned());
        }
        if now < last + DEDUPLICATION {
            report.notes.push(DEDUPLICATED.to_owned());
        }
        if resend::selects_period(&tally) {
            report.notes.push(WHOLE_PERIOD.to_owned());
        }
        if self.producer.routes.len() > 1 && self.filter.route.is_none() {
            report.notes.push("if the consumer does not subscribe to every route, add --route".to_owned());
        }
        report.missing = overdue;
        report.command = resend::command(&self.flags, self.filter, &tally, &self.consumer.name);
        report.events = list("missing");
        Ok(report)
    }

    async fn count(
        &self,
        admin: &mut AdminService,
        selector: &Selector,
        consumer: &mut Consumer<'_>,
        bounds: Bounds,
    ) -> Result<Tally, CommandError> {
        let schema = self.producer.schema();
        let open = Publications::open(admin.connect().await?, schema, selector, Limits::CLI.scan_timeout);
        let mut history = scan(schema, open).await?;
        let mut tally = Tally::default();
        let mut reported = Instant::now();
        loop {
            let page = scan(schema, history.next_page()).await?;
            if page.is_empty() {
                return Ok(tally);
            }
            let size = page.len();
            tally.published += size as u64;
            let absent = consumer.absent(page).await?;
            tally.arrived += (size - absent.len()) as u64;
            for event in absent {
                if self.goes_elsewhere(&event) {
                    tally.elsewhere += 1;
                } else if consumer.skips(&event) {
                    tally.skipped += 1;
                } else {
                    tally.add_absent(event, bounds);
                }
            }
            if reported.elapsed() >= PROGRESS_INTERVAL && std::io::stderr().is_terminal() {
                reported = Instant::now();
                eprintln!("{} events compared so far", tally.published);
            }
        }
    }

    fn goes_elsewhere(&self, Publication { aggregate_type, event_type, .. }: &Publication) -> bool {
        let route = self.producer.routes.iter().find(|route| route.config.filter.matches(aggregate_type, event_type));
        // Without any broker, a webhook must be the way to the consumer.
        self.producer.destinations().any(is_broker)
            && route.is_some_and(|route| !route.destinations.iter().any(is_broker))
    }

    /// Ignores the filters, as the broker's lag does.
    async fn count_since(&self, admin: &mut AdminService, since: SystemTime) -> Result<u64, CommandError> {
        let selector = admin.selector(Filter { since: Some(rfc3339_micros(since)), ..Filter::default() }).await?;
        let schema = self.producer.schema();
        let open = Publications::open(admin.connect().await?, schema, &selector, Limits::CLI.scan_timeout);
        let mut history = scan(schema, open).await?;
        let mut count = 0;
        while let size @ 1.. = scan(schema, history.next_page()).await?.len() {
            count += size as u64;
        }
        Ok(count)
    }

    /// Returns why the history may lack events of the period.
    async fn history_gap(&self, admin: &mut AdminService, selector: &Selector) -> Result<Option<String>, CommandError> {
        let reports: Vec<_> = admin.routing().await?.members.into_iter().filter_map(|member| member.report).collect();
        if reports.iter().any(|report| !report.keeps_history) || (reports.is_empty() && self.producer.history.is_none())
        {
            return Ok(Some("not every relay of the producer keeps a history; set `history.keep`".to_owned()));
        }
        let schema = self.producer.schema();
        let start = scan(schema, history_start(admin.connect().await?, schema, Limits::CLI.scan_timeout)).await?;
        Ok(match start {
            None => Some("the history is empty".to_owned()),
            Some(start) if selector.since.unwrap_or(SystemTime::UNIX_EPOCH) < start => {
                Some(format!("the history is complete only from {}; use that as --since", rfc3339_micros(start)))
            }
            Some(_) => None,
        })
    }

    /// Returns why the overdue events may not be lost.
    async fn doubt(
        &self,
        consumer: &mut Consumer<'_>,
        tally: &Tally,
        recent: u64,
    ) -> Result<Option<String>, CommandError> {
        let mut delay = consumer.delay(recent);
        for queue in self.producer.queues.iter().map(|queue| self.producer.queue(queue)) {
            let feeds_broker = queue.destinations().any(is_broker);
            if feeds_broker && for_admin::operator(&queue).counts().await?.pending.oldest_age > Some(self.grace) {
                delay = Some(format!("events wait in the queue of `{}`", queue.name));
            }
        }
        if delay.is_none()
            && let Some(other) = consumer.predecessor(&tally.listed).await?
        {
            return Ok(Some(format!(
                "the stopped consumer in schema {other} has received some of these events; if it is this one under \
                 another name, sending them again repeats their effects; otherwise start or remove it"
            )));
        }
        Ok(match delay {
            Some(delay) => Some(format!("{delay}, so these events may still arrive")),
            None if !consumer.may_change_ids(tally.arrived > 0) => None,
            None if tally.arrived > 0 => Some("a mapping with `always` may have changed these event IDs".to_owned()),
            None => Some("the inbox has none of these IDs, so a mapping may change them; if not, include an event that has arrived".to_owned()),
        })
    }
}

fn is_broker(destination: &DestinationSettings) -> bool {
    destination.broker.name() != "webhook" && !destination.broker.discards()
}
