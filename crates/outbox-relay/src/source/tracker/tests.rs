//! The brokers and changes that the source's simulation does not model.

use outbox_core::Cursor;
use outbox_pg::unstable::{Jump, JumpKind};

use super::*;

const OWN: &str = "group `billing` of topic `orders` at here";
const SERVER: &str = "primary";

/// A tracker, and the tables that its checkpoints write.
struct Consumer {
    tracker: Tracker,
    watermarks: Watermarks,
    jumps: Vec<Jump>,
}

impl Consumer {
    /// The database has one watermark, which is a position in the log `first`.
    fn with_watermark(subscription: &str, stored_until: u64) -> Self {
        let watermark = Watermark {
            subscription: subscription.to_owned(),
            partition: "0".to_owned(),
            stored_until: Position::new(stored_until),
            log: Some("first".to_owned()),
            server: SERVER.to_owned(),
            missing_until: None,
        };
        Self {
            tracker: Tracker::new(SubscriptionNames { own: OWN.to_owned(), configured: vec![OWN.to_owned()] }),
            watermarks: Watermarks { rows: vec![watermark], server: SERVER.to_owned() },
            jumps: Vec::new(),
        }
    }

    fn checkpoint(&mut self) -> AfterCheckpoint {
        let proposal = self.tracker.propose(self.watermarks.clone());
        let revision = proposal.revision();
        for watermark in revision.watermarks {
            upsert(&mut self.watermarks, watermark);
        }
        self.jumps.extend(revision.jumps);
        self.tracker.adopt(proposal)
    }

    /// The first survey of a process is stale, because it knew no watermarks before it.
    fn survey(&mut self, survey: &Progress) {
        self.tracker.on_survey(survey);
        assert!(self.tracker.has_positions());

        let mut after = self.checkpoint();
        if after == AfterCheckpoint::StaleSurvey {
            self.tracker.on_survey(survey);
            after = self.checkpoint();
        }
        assert_eq!(after, AfterCheckpoint::Continue);
    }

    fn stored_until(&self, subscription: &str) -> u64 {
        self.watermarks
            .rows
            .iter()
            .find(|watermark| watermark.subscription == subscription)
            .unwrap()
            .stored_until
            .number()
    }

    fn jump_kinds(&self) -> Vec<JumpKind> {
        self.jumps.iter().map(|jump| jump.kind).collect()
    }
}

/// Returns the survey of a broker that cannot rewind.
fn survey_of(identity: &str, end: u64, cursor: Cursor) -> Progress {
    let mut survey = Progress::default();
    survey.logs.push(Log {
        partition: "0".to_owned(),
        identity: Some(identity.to_owned()),
        start: Position::new(0),
        end: Position::new(end),
        cursor,
    });
    survey
}

fn span(from: u64, until: u64) -> Span {
    Span::new("0", Position::new(from), Position::new(until))
}

#[test]
fn forgotten_subscription_is_created_only_at_a_position_that_was_just_checked() {
    let mut consumer = Consumer::with_watermark(OWN, 5);
    assert_eq!(consumer.tracker.take_creation_policy(), Start::Deferred);

    let survey = survey_of("first", 9, Cursor::Missing(Position::new(9)));
    consumer.survey(&survey);

    assert_eq!(consumer.tracker.take_creation_policy(), Start::At(vec![(survey.logs[0].clone(), Position::new(5))]));
    assert_eq!(consumer.tracker.take_creation_policy(), Start::Deferred);
}

#[test]
fn renamed_group_starts_at_the_former_watermark_only_in_the_same_log() {
    for (identity, expected) in [("first", 5), ("second", 0)] {
        let mut consumer = Consumer::with_watermark("group `invoices` of topic `orders` at here", 5);

        let survey = survey_of(identity, 9, Cursor::Missing(Position::new(0)));
        consumer.survey(&survey);

        let start = Start::At(vec![(survey.logs[0].clone(), Position::new(expected))]);
        assert_eq!(consumer.tracker.take_creation_policy(), start);
        assert_eq!(consumer.jump_kinds(), []);
    }
}

#[test]
fn added_group_does_not_start_at_the_watermark_of_another_that_is_still_configured() {
    let other = "group `invoices` of topic `orders` at here";
    let mut consumer = Consumer::with_watermark(other, 5);
    let configured = vec![other.to_owned(), OWN.to_owned()];
    consumer.tracker = Tracker::new(SubscriptionNames { own: OWN.to_owned(), configured });

    let survey = survey_of("first", 9, Cursor::Missing(Position::new(0)));
    consumer.survey(&survey);

    assert_eq!(consumer.tracker.take_creation_policy(), Start::At(vec![(survey.logs[0].clone(), Position::new(0))]));
}

/// Without that watermark, the messages would be skipped unnoticed if the broker forgot the subscription at once.
#[test]
fn first_subscription_to_an_empty_log_has_a_watermark_before_it_is_created() {
    let mut consumer = Consumer::with_watermark(OWN, 0);
    consumer.watermarks.rows.clear();

    consumer.survey(&survey_of("first", 0, Cursor::Missing(Position::new(0))));

    assert_eq!(consumer.watermarks.rows.len(), 1);
    assert_eq!(consumer.stored_until(OWN), 0);
}

/// A watermark that stayed beyond the end would claim the log's next messages before they are stored.
#[test]
fn watermark_goes_back_into_the_truncated_log_of_a_custom_subscriber() {
    let mut consumer = Consumer::with_watermark(OWN, 9);
    let mut survey = Progress::default();
    survey.can_rewind = true;
    survey.coverage.spans.push(span(2, 2).with_end(Position::new(4)));

    consumer.survey(&survey);

    assert_eq!(consumer.stored_until(OWN), 2);
    assert_eq!(consumer.jump_kinds(), [JumpKind::PossibleGap]);
}

#[test]
fn recreated_log_resets_a_renamed_subscription_only_once() {
    let mut consumer = Consumer::with_watermark("group `billing` of topic `orders,refunds` at here", 9);
    let survey = survey_of("second", 3, Cursor::At(Position::new(0)));

    consumer.survey(&survey);
    consumer.survey(&survey);

    assert_eq!(consumer.stored_until(OWN), 0);
    assert_eq!(consumer.jump_kinds(), [JumpKind::PossibleGap]);
}

#[test]
fn group_of_the_same_name_on_another_broker_keeps_its_own_watermark() {
    let other = "group `billing` of topic `orders` at elsewhere";
    let mut consumer = Consumer::with_watermark(other, 9);

    consumer.survey(&survey_of("second", 3, Cursor::Missing(Position::new(3))));

    assert_eq!([OWN, other].map(|name| consumer.stored_until(name)), [3, 9]);
    assert_eq!(consumer.jump_kinds(), []);
}

#[test]
fn without_log_identities_a_watermark_from_another_address_counts_only_if_the_group_has_reached_it() {
    let other = "group `billing` of topic `orders` at elsewhere";
    let start = Position::new(0);
    for (cursor, expected) in [(Cursor::Missing(start), 0), (Cursor::At(start), 0), (Cursor::At(Position::new(5)), 5)] {
        let mut consumer = Consumer::with_watermark(other, 5);
        consumer.watermarks.rows[0].log = None;
        let mut survey = survey_of("", 9, cursor);
        survey.logs[0].identity = None;

        consumer.survey(&survey);
        assert_eq!(consumer.stored_until(OWN), expected);

        // The answer stands once the group has passed the watermark.
        survey.logs[0].cursor = Cursor::At(Position::new(9));
        consumer.survey(&survey);
        assert_eq!(consumer.stored_until(OWN), expected);
        assert_eq!(continues(OWN, other, &consumer.watermarks.rows), expected == 5);
        assert_eq!(consumer.jump_kinds(), []);
    }
}

#[test]
fn watermark_without_a_log_identity_does_not_place_a_new_group_on_another_broker() {
    let mut consumer = Consumer::with_watermark("group `billing` of topic `orders` at elsewhere", 5);
    consumer.watermarks.rows[0].log = None;

    let survey = survey_of("second", 9, Cursor::Missing(Position::new(0)));
    consumer.survey(&survey);

    assert_eq!(consumer.tracker.take_creation_policy(), Start::At(vec![(survey.logs[0].clone(), Position::new(0))]));
}

#[test]
fn restored_watermark_from_another_address_is_a_possible_gap_unless_the_group_is_exactly_there() {
    for (next, expected) in [(5, Vec::new()), (9, vec![JumpKind::PossibleGap])] {
        let mut consumer = Consumer::with_watermark("group `billing` of topic `orders` at elsewhere", 5);
        consumer.watermarks.rows[0].log = None;
        consumer.watermarks.server = "restored".to_owned();
        let mut survey = survey_of("", 9, Cursor::At(Position::new(next)));
        survey.logs[0].identity = None;

        consumer.survey(&survey);
        consumer.survey(&survey);

        assert_eq!(consumer.stored_until(OWN), 5);
        assert_eq!(consumer.jump_kinds(), expected);
    }
}

/// The database refuses a batch that starts beyond the watermark, so the consumer would otherwise stop.
#[test]
fn watermark_follows_a_broker_that_drops_acknowledged_messages() {
    let mut consumer = Consumer::with_watermark(OWN, 2);
    consumer.survey(&survey_of("first", 7, Cursor::At(Position::new(2))));

    let mut batch = Coverage::default();
    batch.spans.push(span(5, 7));
    consumer.tracker.on_batch(&batch);

    assert_eq!(consumer.checkpoint(), AfterCheckpoint::Continue);
    assert_eq!(consumer.stored_until(OWN), 5);
    assert_eq!(consumer.jump_kinds(), []);
}
