//! Checks the buffer against a reference model.

mod model;

use outbox_core::{RetryState, Retrying};
use outbox_fixtures::tier::workload;
use proptest::prelude::*;

use self::model::{Answer, Model, Step, TOPICS, claimed};
use super::*;

fn answers() -> impl Strategy<Value = Vec<Answer>> {
    let answer = prop_oneof![
        6 => Just(Answer::Confirm),
        1 => Just(Answer::Dead),
        2 => Just(Answer::GiveBack),
        2 => (0_u64..50).prop_map(Answer::Retry),
        2 => (0_u64..50).prop_map(Answer::Block),
        1 => Just(Answer::Park),
        2 => Just(Answer::Cut),
    ];
    proptest::collection::vec(answer, 1..6)
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let key = 0_u64..5;
    let step = prop_oneof![
        3 => (key.clone(), 1_usize..90, proptest::option::weighted(0.1, 0_u64..60))
            .prop_map(|(key, count, delay)| Step::Insert { key, count, delay }),
        1 => key.prop_map(|key| Step::Late { key }),
        1 => Just(Step::Reveal),
        8 => (any::<bool>(), 1_usize..120).prop_map(|(reload, most)| Step::Read { reload, most }),
        8 => proptest::bool::weighted(0.1).prop_map(|lost| Step::EndRead { lost }),
        6 => (1_usize..40, 1_usize..20).prop_map(|(events, kib)| Step::Take { events, kib }),
        1 => Just(Step::TakeSuspect),
        1 => (0..TOPICS).prop_map(Step::TakeParked),
        8 => (0_usize..8, answers()).prop_map(|(batch, answers)| Step::Answer { batch, answers }),
        1 => (0_usize..8).prop_map(Step::Hold),
        3 => (1_u64..30).prop_map(Step::Advance),
        1 => (0..TOPICS).prop_map(Step::Unpause),
        1 => Just(Step::Refresh),
        1 => (0_usize..4).prop_map(Step::Delete),
        1 => (0_usize..4).prop_map(Step::Unblock),
    ];
    proptest::collection::vec(step, 1..120)
}

proptest! {
    #![proptest_config(ProptestConfig { cases: workload(15, 40, 100), ..ProptestConfig::default() })]

    #[test]
    fn ordered_buffer_preserves_order_and_loses_nothing(steps in steps(), several: bool, budget in 1_usize..40, batch in 1_usize..200) {
        let mut model = Model::new(Ordering::Aggregate, several, budget, batch);
        steps.iter().for_each(|step| model.step(step));
        model.drain();
    }

    #[test]
    fn unordered_buffer_loses_nothing(steps in steps(), budget in 1_usize..40, batch in 1_usize..200) {
        let mut model = Model::new(Ordering::None, false, budget, batch);
        steps.iter().for_each(|step| model.step(step));
        model.drain();
    }
}

#[test]
fn delayed_aggregate_does_not_delay_other_aggregates() {
    let mut model = Model::new(Ordering::Aggregate, false, 10, 100);
    model.step(&Step::Insert { key: 1, count: 100, delay: None });
    model.step(&Step::Read { reload: false, most: 1 });
    model.step(&Step::EndRead { lost: false });
    model.step(&Step::Take { events: 1, kib: 64 });
    model.step(&Step::Answer { batch: 0, answers: vec![Answer::Retry(10_000)] });
    model.step(&Step::Insert { key: 2, count: 1, delay: None });
    model.step(&Step::Read { reload: false, most: 1_000 });
    model.step(&Step::EndRead { lost: false });
    assert!(model.buffer.stuck().events <= 10 && model.buffer.spilled_aggregates() == 1);
    model.step(&Step::Take { events: 100, kib: 64 });
    assert_eq!(model.out.iter().flatten().map(|event| event.id()).collect::<Vec<_>>(), [101]);
    assert!(!model.buffer.wants_reload(), "events behind a retry cause no repeated refills");
    model.drain();
}

#[test]
fn lagging_aggregate_is_not_spilled_while_batches_hold_several_of_its_events() {
    for (several, spilled_keys) in [(true, 0), (false, 1)] {
        let mut model = Model::new(Ordering::Aggregate, several, 10_000, 1_000);
        model.buffer.memory.limits.max_key_bytes = 1024 * 1024;
        for count in [10, 500] {
            model.step(&Step::Insert { key: 1, count, delay: None });
            model.step(&Step::Read { reload: false, most: 1_000 });
            model.step(&Step::EndRead { lost: false });
            model.step(&Step::Take { events: 5, kib: 1024 });
        }
        assert_eq!(model.buffer.spilled_aggregates(), spilled_keys);
        model.drain();
    }
}

/// Two aggregates have spilled events. An open transaction writes two more for the first, with other IDs in between. A
/// reload stops between those two IDs, and then the transaction commits.
#[test]
fn order_is_kept_when_events_commit_late_while_their_spilled_aggregate_is_reloaded() {
    let mut model = Model::new(Ordering::Aggregate, false, 1_000, 1);
    for key in [1, 2] {
        model.step(&Step::Insert { key, count: 70, delay: None });
    }
    let read = |model: &mut Model, reload, most| {
        model.step(&Step::Read { reload, most });
        model.step(&Step::EndRead { lost: false });
    };
    let send = |model: &mut Model, rounds: usize| {
        for _ in 0..rounds {
            model.step(&Step::Take { events: 100, kib: 1024 });
            model.step(&Step::Answer { batch: 0, answers: vec![Answer::Confirm] });
        }
    };
    read(&mut model, false, 1_000);
    assert_eq!(model.buffer.unwanted().keys, [1, 2]);
    model.step(&Step::Late { key: 1 });
    model.step(&Step::Insert { key: 2, count: 40, delay: None });
    model.step(&Step::Late { key: 1 });
    model.step(&Step::Insert { key: 2, count: 40, delay: None });
    read(&mut model, false, 1_000);
    send(&mut model, 64);
    read(&mut model, true, 20);
    model.step(&Step::Reveal);
    send(&mut model, 6);
    for _ in 0..3 {
        read(&mut model, true, 1_000);
        send(&mut model, 1);
    }
    model.drain();
}

/// More events are delayed than fit in memory, and most have distant due times.
#[test]
fn unordered_buffer_finds_a_due_event_behind_many_delayed_ones() {
    let mut model = Model::new(Ordering::None, false, 20, 100);
    for (count, delay) in [(249, 1_000_000_000), (1, 1_000), (50, 1_000_000_000)] {
        model.step(&Step::Insert { key: 1, count, delay: Some(delay) });
    }
    model.step(&Step::Read { reload: false, most: 1_000 });
    model.step(&Step::EndRead { lost: false });
    model.step(&Step::Advance(1_000));
    for _ in 0..10 {
        model.step(&Step::Read { reload: true, most: 64 });
        model.step(&Step::EndRead { lost: false });
        model.step(&Step::Take { events: 100, kib: 64 });
    }
    assert_eq!(model.out.iter().flatten().map(|event| event.id()).collect::<Vec<_>>(), [250]);
    assert!(!model.buffer.wants_reload(), "delayed events cause no repeated refills");
}

/// An aggregate with a deep backlog of large events sends them one at a time.
#[test]
fn aggregate_with_large_events_leaves_buffer_space_for_other_aggregates() {
    let mut model = Model::new(Ordering::Aggregate, false, 1_000, 1_000);
    model.step(&Step::Insert { key: 1, count: workload(1_200, 1_500, 3_000), delay: None });
    model.step(&Step::Read { reload: false, most: 3_000 });
    model.step(&Step::EndRead { lost: false });
    for _ in 0..workload(100, 300, 1_000) {
        model.step(&Step::Take { events: 1, kib: 64 });
        model.step(&Step::Answer { batch: 0, answers: vec![Answer::Confirm] });
        model.step(&Step::Read { reload: true, most: 1_000 });
        model.step(&Step::EndRead { lost: false });
        assert!(model.buffer.active().bytes < 32 * 1024, "{:?}", model.buffer.active());
    }
    model.drain();
}

#[test]
fn retry_state_read_before_the_latest_failure_does_not_cancel_the_new_retry_delay() {
    let mut model = Model::new(Ordering::Aggregate, false, 10, 100);
    model.step(&Step::Insert { key: 1, count: 1, delay: Some(20) });
    model.step(&Step::Read { reload: false, most: 1 });
    model.step(&Step::EndRead { lost: false });
    let asked = model.buffer.waiting_after(None, 10);
    model.step(&Step::Advance(20));
    model.step(&Step::Take { events: 1, kib: 64 });
    model.step(&Step::Answer { batch: 0, answers: vec![Answer::Retry(1_000)] });
    assert!(matches!(model.buffer.apply_stored_state(&asked[0], RetryState::Clear, model.now), Refreshed::Done));
    model.step(&Step::Take { events: 1, kib: 64 });
    assert!(model.out.is_empty(), "the newer delay still applies");
    model.drain();
}

#[test]
fn unblocked_event_is_read_again_because_the_operator_may_have_corrected_it() {
    for ordering in [Ordering::Aggregate, Ordering::None] {
        let mut model = Model::new(ordering, false, 10, 100);
        model.step(&Step::Insert { key: 1, count: 1, delay: None });
        model.step(&Step::Read { reload: false, most: 1 });
        model.step(&Step::EndRead { lost: false });
        model.step(&Step::Take { events: 1, kib: 64 });
        model.step(&Step::Answer { batch: 0, answers: vec![Answer::Block(60_000)] });

        model.step(&Step::Unblock(0));
        assert!(!model.buffer.has_ready() && model.buffer.wants_reload());
        model.drain();
    }
}

#[test]
fn event_with_a_recorded_crash_is_tested_after_the_other_suspects() {
    let started = Instant::now();
    let mut buffer = Buffer::new(&RouteConfig::new("test"), started);
    let now = started + std::time::Duration::from_secs(60);
    buffer.set_suspect_buckets(Buckets::ALL, now);

    let crashed = Retrying {
        attempts: 0,
        crashes: 1,
        blocked: false,
        due_in: std::time::Duration::ZERO,
        wait: outbox_core::RetryWait::Delay,
    };
    buffer.add_new_events(vec![claimed(1, 1, Some(crashed), 10), claimed(2, 2, None, 10)], &[], None, now);
    buffer.update_states(now);

    let tested = std::iter::from_fn(|| buffer.take_crash_suspect(now, |_| None));
    assert_eq!(tested.map(|event| event.id()).collect::<Vec<_>>(), [2, 1]);
}
