//! The order against a model.

mod model;

use outbox_core::RetryState;
use proptest::prelude::*;

use self::model::{Answer, Model, Step, TOPICS};
use super::*;

fn answers() -> impl Strategy<Value = Vec<Answer>> {
    let answer = prop_oneof![
        6 => Just(Answer::Confirm),
        1 => Just(Answer::Dead),
        2 => Just(Answer::GiveBack),
        2 => (0_u64..50).prop_map(Answer::Retry),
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
        8 => (any::<bool>(), 1_usize..120).prop_map(|(refill, most)| Step::Read { refill, most }),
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
    ];
    proptest::collection::vec(step, 1..120)
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 100, ..ProptestConfig::default() })]

    #[test]
    fn in_order_one_at_a_time_and_nothing_lost(steps in steps(), several: bool, budget in 1_usize..40, batch in 1_usize..200) {
        let mut model = Model::new(Ordering::Aggregate, several, budget, batch);
        steps.iter().for_each(|step| model.step(step));
        model.drain();
    }

    #[test]
    fn without_an_order_nothing_is_lost_either(steps in steps(), budget in 1_usize..40, batch in 1_usize..200) {
        let mut model = Model::new(Ordering::None, false, budget, batch);
        steps.iter().for_each(|step| model.step(step));
        model.drain();
    }
}

#[test]
fn a_waiting_key_does_not_delay_others() {
    let mut model = Model::new(Ordering::Aggregate, false, 10, 100);
    model.step(&Step::Insert { key: 1, count: 100, delay: None });
    model.step(&Step::Read { refill: false, most: 1 });
    model.step(&Step::EndRead { lost: false });
    model.step(&Step::Take { events: 1, kib: 64 });
    model.step(&Step::Answer { batch: 0, answers: vec![Answer::Retry(10_000)] });
    model.step(&Step::Insert { key: 2, count: 1, delay: None });
    model.step(&Step::Read { refill: false, most: 1_000 });
    model.step(&Step::EndRead { lost: false });
    assert!(model.queue.stuck().events <= 10 && model.queue.spilled_keys() == 1);
    model.step(&Step::Take { events: 100, kib: 64 });
    assert_eq!(model.out.iter().flatten().map(|event| event.id()).collect::<Vec<_>>(), [101]);
    assert!(!model.queue.wants_refill(), "what waits behind a retry is not read over and over");
    model.drain();
}

/// Two aggregates are far behind. While a third transaction writes two events of the first, with others' ids between them, the
/// reads of what was dropped stop there; then it commits.
#[test]
fn a_read_that_stops_among_events_that_are_not_visible_yet_does_not_part_them() {
    let mut model = Model::new(Ordering::Aggregate, false, 1_000, 1);
    for key in [1, 2] {
        model.step(&Step::Insert { key, count: 70, delay: None });
    }
    let read = |model: &mut Model, refill, most| {
        model.step(&Step::Read { refill, most });
        model.step(&Step::EndRead { lost: false });
    };
    let send = |model: &mut Model, rounds: usize| {
        for _ in 0..rounds {
            model.step(&Step::Take { events: 100, kib: 1024 });
            model.step(&Step::Answer { batch: 0, answers: vec![Answer::Confirm] });
        }
    };
    read(&mut model, false, 1_000);
    assert_eq!(model.queue.unwanted().keys, [1, 2]);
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

/// More wait than there is room for, and most of them for long.
#[test]
fn without_an_order_an_event_that_is_due_is_found_behind_many_that_are_not() {
    let mut model = Model::new(Ordering::None, false, 20, 100);
    for (count, delay) in [(249, 1_000_000_000), (1, 1_000), (50, 1_000_000_000)] {
        model.step(&Step::Insert { key: 1, count, delay: Some(delay) });
    }
    model.step(&Step::Read { refill: false, most: 1_000 });
    model.step(&Step::EndRead { lost: false });
    model.step(&Step::Advance(1_000));
    for _ in 0..10 {
        model.step(&Step::Read { refill: true, most: 64 });
        model.step(&Step::EndRead { lost: false });
        model.step(&Step::Take { events: 100, kib: 64 });
    }
    assert_eq!(model.out.iter().flatten().map(|event| event.id()).collect::<Vec<_>>(), [250]);
    assert!(!model.queue.wants_refill(), "the others are not read over and over");
}

/// An aggregate that is far behind sends one event after the other, and each is large.
#[test]
fn a_key_with_large_events_leaves_room_for_others() {
    let mut model = Model::new(Ordering::Aggregate, false, 1_000, 1_000);
    model.step(&Step::Insert { key: 1, count: 3_000, delay: None });
    model.step(&Step::Read { refill: false, most: 3_000 });
    model.step(&Step::EndRead { lost: false });
    for _ in 0..1_000 {
        model.step(&Step::Take { events: 1, kib: 64 });
        model.step(&Step::Answer { batch: 0, answers: vec![Answer::Confirm] });
        model.step(&Step::Read { refill: true, most: 1_000 });
        model.step(&Step::EndRead { lost: false });
        assert!(model.queue.active().bytes < 32 * 1024, "{:?}", model.queue.active());
    }
    model.drain();
}

#[test]
fn a_stale_answer_about_a_waiting_event_changes_nothing() {
    let mut model = Model::new(Ordering::Aggregate, false, 10, 100);
    model.step(&Step::Insert { key: 1, count: 1, delay: Some(20) });
    model.step(&Step::Read { refill: false, most: 1 });
    model.step(&Step::EndRead { lost: false });
    let asked = model.queue.waiting(0, 10);
    model.step(&Step::Advance(20));
    model.step(&Step::Take { events: 1, kib: 64 });
    model.step(&Step::Answer { batch: 0, answers: vec![Answer::Retry(1_000)] });
    assert!(model.queue.refresh(&asked[0], RetryState::Clear, model.now).is_none());
    model.step(&Step::Take { events: 1, kib: 64 });
    assert!(model.out.is_empty(), "the second delay holds");
    model.drain();
}
