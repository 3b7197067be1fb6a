//! Compares the events that one outbox has published with those that a consumer has received.
//!
//! `inbox verify` runs one [`Comparison`] for each outbox of the producer. It reads the producer's *history* (its table
//! of published events) in pages, and looks the IDs up in the consumer's *inbox* (its table of received IDs).
//!
//! An event that the inbox lacks is *absent*. That alone does not prove a loss, so a `Tally` counts it as one of these:
//!
//! - `routed_to_no_broker`: the producer sends it only to destinations that no consumer can subscribe to.
//! - `skipped`: the consumer does not want its type.
//! - `too_old`: the inbox may have purged its ID.
//! - `never_received`: no event of its type has ever arrived, so the subscription probably leaves the type out.
//! - `on_their_way`: it is younger than `--grace`. Those that an operator has replayed also count as `replaying`.
//! - `overdue`: none of the above, so it should have arrived.
//!
//! Overdue events are reported as missing, with a command that sends them again. If there is a *doubt*, which is a
//! reason why they may not be lost (a stopped consumer, for example), they are reported as unknown instead. A report
//! is *incomplete* if it has a doubt, or any other reason why it does not cover every event.

use std::collections::BTreeSet;
use std::io::IsTerminal as _;
use std::ops::Range;
use std::time::{Duration, Instant, SystemTime};

use outbox_core::{Filter as TypePatterns, rfc3339_micros};
use outbox_pg::operator::Selector;

use super::consumer::Consumer;
use super::doubt::find_doubt;
use super::producer::{Producer, is_broker};
use super::report::{Report, Verdict};
use super::tally::{Bounds, Tally, TypeNames};
use super::{resend, resend_notes};
use crate::admin::Filter;
use crate::admin::failure::CommandError;
use crate::cli::settings::Outbox;
use crate::command_line::{self, Flag};

const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);

const NEVER_RECEIVED: &str = "the consumer has never received some types, so its subscription probably leaves them \
                              out; name the types that it selects with --event-type, or add --producer FILE if another \
                              service publishes them";

/// One outbox and one consumer to compare, with the options of the command.
pub(super) struct Comparison<'a> {
    pub(super) producer: &'a Outbox,
    pub(super) consumer: &'a Outbox,
    /// The conditions that the database applies to the history. It cannot match patterns such as `order.*`.
    pub(super) sql_filter: &'a Filter,
    /// All conditions on types, including patterns. They are applied to the rows that `sql_filter` selects.
    pub(super) type_patterns: &'a TypePatterns,
    /// Arrivals in this period are counted, so that the caller can tell how many came from other producers.
    pub(super) receiving_period: &'a Range<SystemTime>,
    /// How long an event may take to arrive.
    pub(super) grace: Duration,
    /// The most overdue events that the report lists.
    pub(super) limit: usize,
    /// The flags with which a suggested command selects the producer's outbox.
    pub(super) producer_flags: Vec<Flag>,
}

impl<'a> Comparison<'a> {
    pub(super) async fn run(&self) -> Result<Report, CommandError> {
        let mut session = self.open().await?;
        let history_problem = session.producer.why_history_is_incomplete(&session.selector).await?;

        let first_pass = self.scan_history(&mut session, Tally::default()).await?;
        let doubt =
            find_doubt(&mut session.producer, &mut session.consumer, &first_pass, session.bounds, self.grace).await?;
        let tally = if doubt.is_none() && self.may_include_unsubscribed_types(&session.consumer) {
            self.separate_never_received(&mut session, first_pass).await?
        } else {
            first_pass
        };

        let verdict = if doubt.is_some() { Verdict::Unknown } else { Verdict::Missing };
        let mut report = Report::new(&tally, verdict, self.limit);
        report.incomplete.extend(history_problem);
        report.incomplete.extend(why_incomplete(&session, &tally));
        report.incomplete.extend(doubt);

        self.add_unpublished(&session, &mut report).await?;
        if tally.overdue > self.limit as u64 {
            report.notes.push(format!("only {} are listed; raise --limit for more", self.limit));
        }
        if verdict == Verdict::Missing {
            self.add_resend_command(&mut session, &tally, &mut report).await?;
        }
        Ok(report)
    }

    /// Connects to the producer and the consumer, and fixes the bounds for the tally.
    async fn open(&self) -> Result<Session<'a>, CommandError> {
        let mut producer = Producer::new(self.producer);
        let selector = producer.admin.resolve_filter(self.sql_filter.clone()).await?;
        let now = producer.admin.now().await?;
        let consumer = Consumer::open(self.consumer).await?;

        let bounds = Bounds {
            inbox_start: consumer.receipts.complete_from(now),
            overdue_before: now.checked_sub(self.grace).unwrap_or(SystemTime::UNIX_EPOCH),
            // The command that resends events may name more of them than the report lists.
            max_kept_events: self.limit.max(resend::MAX_IDS),
        };
        Ok(Session { producer, consumer, selector, bounds, now })
    }

    /// Looks up each selected event of the history in the inbox, and adds it to `tally`.
    async fn scan_history(&self, session: &mut Session<'_>, mut tally: Tally) -> Result<Tally, CommandError> {
        let mut history = session.producer.history(&session.selector).await?;
        let mut reported = Instant::now();

        while let Some(mut page) = history.next_page().await? {
            page.retain(|event| self.type_patterns.matches(&event.aggregate_type, &event.event_type));
            let lookup = session.consumer.look_up(&page, self.receiving_period).await?;
            tally.published += page.len() as u64;
            tally.received_in_period += lookup.received_in_period;

            for event in page {
                if !lookup.absent.contains(&event.event_id) {
                    tally.add_arrived(event);
                    continue;
                }

                match self.expectation(&session.consumer, &event.aggregate_type, &event.event_type) {
                    Expectation::ShouldArrive => tally.add_absent(event, session.bounds),
                    Expectation::RoutedToNoBroker => tally.routed_to_no_broker += 1,
                    Expectation::Skipped => tally.skipped += 1,
                }
            }

            if reported.elapsed() >= PROGRESS_INTERVAL && std::io::stderr().is_terminal() {
                reported = Instant::now();
                eprintln!("{} events compared so far", tally.published);
            }
        }

        tally.listed.sort_by_key(|event| event.published_at);
        Ok(tally)
    }

    fn expectation(&self, consumer: &Consumer<'_>, aggregate_type: &str, event_type: &str) -> Expectation {
        if !self.can_reach_consumer(aggregate_type, event_type) {
            Expectation::RoutedToNoBroker
        } else if consumer.skips(aggregate_type, event_type) {
            Expectation::Skipped
        } else {
            Expectation::ShouldArrive
        }
    }

    /// Whether the producer's route for this type may lead to the consumer. That takes a broker, because a consumer
    /// cannot subscribe to a webhook.
    fn can_reach_consumer(&self, aggregate_type: &str, event_type: &str) -> bool {
        // If the producer has no broker at all, a webhook must be how its events reach the consumer after all.
        let has_any_broker = self.producer.destinations().any(is_broker);
        if !has_any_broker {
            return true;
        }

        // A type that no configured route matches cannot be ruled out.
        let route = self.producer.routes.iter().find(|route| route.config.filter.matches(aggregate_type, event_type));
        route.is_none_or(|route| route.destinations.iter().any(is_broker))
    }

    /// Whether overdue events may just be of types that the subscription leaves out. That is ruled out if the operator
    /// has named the events, or if the consumer's handlers show which types it wants.
    fn may_include_unsubscribed_types(&self, consumer: &Consumer<'_>) -> bool {
        let are_events_named = !self.type_patterns.event_type.is_empty() || !self.sql_filter.event_ids.is_empty();
        !are_events_named && !consumer.has_known_handlers()
    }

    /// The first pass counts events as overdue even if no event of their type has ever arrived. If there are such
    /// types, this scans the history again and counts their events separately.
    async fn separate_never_received(
        &self,
        session: &mut Session<'_>,
        first_pass: Tally,
    ) -> Result<Tally, CommandError> {
        let never_received = self.find_never_received_types(session, &first_pass).await?;
        if never_received.is_empty() {
            return Ok(first_pass);
        }
        self.scan_history(session, Tally::with_never_received(never_received)).await
    }

    /// Returns the types of overdue events of which not one event in the whole history has arrived.
    async fn find_never_received_types(
        &self,
        session: &mut Session<'_>,
        tally: &Tally,
    ) -> Result<BTreeSet<TypeNames>, CommandError> {
        let mut types: BTreeSet<TypeNames> = tally.overdue_types.difference(&tally.arrived_types).cloned().collect();
        if types.is_empty() {
            return Ok(types);
        }

        // No event of these types arrived in the selected period. Search the rest of the history for one that did.
        let any_aggregate_type = Vec::new();
        let event_types = types.iter().map(|overdue| overdue.event_type.clone()).collect();
        let filter = Filter::default().with_types(any_aggregate_type, event_types);

        let selector = session.producer.admin.resolve_filter(filter).await?;
        let mut history = session.producer.history(&selector).await?;

        while !types.is_empty() {
            let Some(page) = history.next_page().await? else { break };
            let lookup = session.consumer.look_up(&page, self.receiving_period).await?;
            for arrived in page.iter().filter(|event| !lookup.absent.contains(&event.event_id)) {
                types.remove(&TypeNames::of(arrived));
            }
        }
        Ok(types)
    }

    /// Adds a note for the events that are still pending or dead, in the producer's outbox or in the queue of one of
    /// its brokers. They have not reached the broker, and the comparison cannot show that.
    async fn add_unpublished(&self, session: &Session<'_>, report: &mut Report) -> Result<(), CommandError> {
        let mut outboxes = vec![self.producer.clone()];
        outboxes.extend(session.producer.queues_to_brokers());

        for outbox in &outboxes {
            let Unpublished { pending, dead } = self.count_unpublished(session, outbox).await?;
            let total = pending + dead;
            if total == 0 {
                continue;
            }

            let holder =
                if outbox.is_queue() { format!("the queue of `{}`", outbox.name) } else { "the producer".to_owned() };
            let status = command_line::with_flags("status", &self.producer_flags);
            report.unpublished += total;
            report.notes.push(format!(
                "{holder} still holds {total} events that it has not sent ({pending} pending, {dead} dead); to see \
                 why, run `{status}` in the producer's environment"
            ));
        }
        Ok(())
    }

    /// Counts the events in `outbox` that the consumer expects.
    async fn count_unpublished(&self, session: &Session<'_>, outbox: &Outbox) -> Result<Unpublished, CommandError> {
        let groups = Producer::new(outbox).unpublished(&session.selector, session.bounds.overdue_before).await?;

        let mut unpublished = Unpublished::default();
        for group in groups {
            let is_selected = self.type_patterns.matches(&group.aggregate_type, &group.event_type);
            let expectation = self.expectation(&session.consumer, &group.aggregate_type, &group.event_type);
            if !is_selected || expectation != Expectation::ShouldArrive {
                continue;
            }

            if group.is_dead {
                unpublished.dead += group.events;
            } else {
                unpublished.pending += group.events;
            }
        }
        Ok(unpublished)
    }

    /// Adds the command that sends the missing events again, if there are any, and what to know before running it.
    async fn add_resend_command(
        &self,
        session: &mut Session<'_>,
        tally: &Tally,
        report: &mut Report,
    ) -> Result<(), CommandError> {
        // Without overdue events, there is no period and nothing to send again.
        let Some(period) = tally.overdue_period else { return Ok(()) };
        let filter = resend::narrowed(self.sql_filter, tally);

        let first_receipt = session.consumer.receipts.first_at;
        report.notes.extend(resend_notes::about_timing(self.producer, period, first_receipt, session.now));
        report.notes.extend(resend_notes::about_selection(self.producer, &filter, tally));

        // The command reaches every destination of the events' routes, not only this consumer.
        let audience = session.producer.admin.find_audience(&filter).await?;
        report.notes.push(format!("when they are sent again, {}", audience.recipients()));
        report.notes.push(audience.effects_with_same_ids().to_owned());
        report.notes.push("they arrive after any newer events of their aggregates".to_owned());
        report.notes.push(resend_notes::about_cause(self.consumer));

        report.destinations = audience.destinations;
        report.command = resend::command(&self.producer_flags, &filter, tally, &self.consumer.name);
        Ok(())
    }
}

/// The open connections to the producer and the consumer, and the values that are fixed when the comparison begins.
struct Session<'a> {
    producer: Producer<'a>,
    consumer: Consumer<'a>,
    /// The comparison's filter, with ages such as `2h` resolved to times.
    selector: Selector,
    bounds: Bounds,
    /// When the comparison began, by the producer's database clock.
    now: SystemTime,
}

/// Whether the events of one type should be in the consumer's inbox.
#[derive(PartialEq, Eq)]
enum Expectation {
    ShouldArrive,
    RoutedToNoBroker,
    Skipped,
}

/// The number of events that an outbox has not published.
#[derive(Default)]
struct Unpublished {
    pending: u64,
    dead: u64,
}

/// Lists the reasons why an absent event could be lost although it does not count as overdue.
fn why_incomplete(session: &Session<'_>, tally: &Tally) -> Vec<String> {
    let mut reasons = Vec::new();
    if tally.too_old > 0 {
        let start = rfc3339_micros(session.bounds.inbox_start);
        reasons.push(format!("the inbox may have forgotten {} events from before {start}", tally.too_old));
    }

    // These were sent again by an operator, perhaps because they were missing, so their arrival matters.
    if tally.replaying > 0 {
        reasons.push(format!("{} replayed events have not arrived yet", tally.replaying));
    }

    // Other events that are on their way are normal, unless the consumer is not receiving at all.
    let on_their_way_for_first_time = tally.on_their_way - tally.replaying;
    if on_their_way_for_first_time > 0 {
        reasons.extend(session.consumer.subscriptions.why_not_receiving());
    }

    if tally.skipped > 0 && session.consumer.may_change_types(&tally.arrived_types) {
        reasons.push("a mapping may change the types of skipped events; select one with --event-type".to_owned());
    }
    if !tally.never_received.is_empty() {
        reasons.push(NEVER_RECEIVED.to_owned());
    }
    reasons
}
