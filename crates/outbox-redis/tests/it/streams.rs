//! Deduplication, trimming, limits and partial failures.

use std::collections::BTreeMap;
use std::time::Duration;

use outbox_core::{ErrorKind, Payload, Publisher};
use outbox_fixtures::redis::{command, private_server_with, read_stream};
use outbox_fixtures::tier::workload;
use outbox_redis::DEFAULT_DEDUP_WINDOW;

use crate::fixture::{assert_error, connect, duplicates, event, events, ids, new_config, publish, run, stored_ids};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn duplicates_are_dropped_across_publishers_and_within_a_batch() {
    let server = private_server_with(&[]);
    let (url, sent) = (server.url(), events(3));
    let config = new_config(&url, "orders");
    assert_eq!(duplicates(&connect(config.clone()), &sent[..1]).await, [false]);
    run(&url, "SCRIPT FLUSH").await;
    let resent = [0, 1, 1, 2].map(|index: usize| sent[index].clone());
    assert_eq!(duplicates(&connect(config), &resent).await, [true, false, true, false]);
    assert_eq!(stored_ids(&url, "orders").await, ids(&sent));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn send_key_is_remembered_for_one_rotation_but_not_two() {
    let server = private_server_with(&[]);
    let (url, sent) = (server.url(), events(2));
    let publisher = connect(new_config(&url, "orders"));
    // A set's age is derived from its expiry.
    let pass_one_window = format!("PEXPIRE {{orders}}:ids {}", 2 * DEFAULT_DEDUP_WINDOW.as_millis());
    assert_eq!(duplicates(&publisher, &sent).await, [false, false]);
    run(&url, &pass_one_window).await;
    assert_eq!(duplicates(&publisher, &sent[..1]).await, [true]);
    run(&url, &pass_one_window).await;
    assert_eq!(duplicates(&publisher, &sent[1..]).await, [false]);
    for key in ["{orders}:ids", "{orders}:ids:older"] {
        assert!(command::<i64>(&url, &["PTTL", key]).await > 0, "{key} must expire");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn zero_window_turns_deduplication_off() {
    let server = private_server_with(&[]);
    let (url, sent) = (server.url(), events(1));
    let publisher = connect(new_config(&url, "orders").with_dedup_window(Duration::ZERO));
    assert!(!publisher.capabilities().deduplicates);
    for _ in 0..2 {
        assert_eq!(duplicates(&publisher, &sent).await, [false]);
    }
    assert_eq!(command::<Vec<String>>(&url, &["KEYS", "*"]).await, ["orders"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn script_is_sent_only_when_the_server_lacks_it() {
    let server = private_server_with(&[]);
    let url = server.url();
    let publisher = connect(new_config(&url, "orders"));
    assert_eq!(duplicates(&publisher, &events(1)).await, [false]);
    run(&url, "ACL SETUSER default -eval").await;
    assert_eq!(duplicates(&publisher, &events(1)).await, [false]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn max_len_trims_the_oldest_entries() {
    let server = private_server_with(&[]);
    let (url, sent) = (server.url(), events(1000));
    let publisher = connect(new_config(&url, "orders").with_max_len(150));
    assert!(!duplicates(&publisher, &sent).await.contains(&true));
    let stored = stored_ids(&url, "orders").await;
    assert!((150..=250).contains(&stored.len()), "{}", stored.len());
    assert!(ids(&sent).ends_with(&stored));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failure_stores_a_prefix_and_remembers_only_its_ids() {
    let server = private_server_with(&[]);
    let (url, sent) = (server.url(), events(4));
    // Leave room for two more entry IDs.
    run(&url, &format!("XADD orders MAXLEN 0 {}-{} field value", u64::MAX, u64::MAX - 2)).await;
    let publisher = connect(new_config(&url, "orders"));
    let outcomes = publish(&publisher, &sent).await;
    assert!(outcomes[..2].iter().all(Result::is_ok), "{outcomes:?}");
    for outcome in &outcomes[2..] {
        assert_error(outcome.as_ref().unwrap_err(), ErrorKind::Misconfigured, Some("orders"), "exhausted");
    }
    assert_eq!(stored_ids(&url, "orders").await, ids(&sent[..2]));

    run(&url, "DEL orders").await;
    assert_eq!(duplicates(&publisher, &sent).await, [true, true, false, false]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failed_script_call_stops_the_calls_pipelined_after_it() {
    let server = private_server_with(&[]);
    let (url, sent) = (server.url(), events(1000));
    for millis in (1..=30).step_by(workload(3, 3, 1)) {
        let stream = format!("orders-{millis}");
        let publisher = connect(new_config(&url, &stream));
        assert_eq!(duplicates(&publisher, &sent[..1]).await, [false]);
        // Calls fail until this key expires. In most rounds, it does so between two calls of the batch.
        run(&url, &format!("SET {{{stream}}}:ids:older text PX {millis}")).await;
        let outcomes = publish(&publisher, &sent[1..]).await;
        let stored = 1 + outcomes.iter().take_while(|outcome| outcome.is_ok()).count();
        for outcome in &outcomes[stored - 1..] {
            assert_error(outcome.as_ref().unwrap_err(), ErrorKind::Misconfigured, Some(&stream), "WRONGTYPE");
        }
        assert_eq!(command::<usize>(&url, &["XLEN", &stream]).await, stored);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn large_batches_keep_their_order_when_scripts_are_flushed_and_tokens_expire() {
    let server = private_server_with(&[]);
    let url = server.url();
    for (stream, window) in [("long", DEFAULT_DEDUP_WINDOW), ("short", Duration::from_millis(1))] {
        let (publisher, sent) =
            (connect(new_config(&url, stream).with_dedup_window(window)), events(workload(2000, 2000, 5000)));
        for batch in sent.chunks(1000) {
            let (duplicates, ()) = tokio::join!(duplicates(&publisher, batch), run(&url, "SCRIPT FLUSH"));
            assert!(!duplicates.contains(&true));
        }
        assert_eq!(stored_ids(&url, stream).await, ids(&sent));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn entries_keep_their_own_fields_among_different_entries_and_duplicates() {
    let server = private_server_with(&[]);
    let (url, mut sent, mut rng) = (server.url(), events(600), fastrand::Rng::with_seed(7));
    for event in &mut sent {
        let mut text = || ["", "1", "a", "b", "{}"][rng.usize(..5)].to_owned();
        event.headers = (0..4).map(|_| (text(), text())).filter(|(name, _)| name.len() == 1).collect();
        event.payload = Payload::raw_json(text());
    }
    let publisher = connect(new_config(&url, "orders"));
    let is_early: Vec<bool> = sent.iter().map(|_| rng.u8(..4) == 0).collect();
    let select = |early| sent.iter().zip(&is_early).filter(move |(_, is_early)| **is_early == early).map(|pair| pair.0);
    assert!(!duplicates(&publisher, &select(true).cloned().collect::<Vec<_>>()).await.contains(&true));
    assert_eq!(duplicates(&publisher, &sent).await, is_early);

    let entries = read_stream(&url, "orders").await;
    assert_eq!(entries.len(), sent.len());
    for (mut entry, event) in entries.into_iter().zip(select(true).chain(select(false))) {
        assert_eq!(entry.fields.remove("event-id").unwrap(), event.event_id.to_string().as_bytes());
        assert_eq!(entry.fields.remove("payload").unwrap(), &event.payload.data()[..]);
        let own = entry.fields.into_iter().filter(|(name, _)| name.len() == 1);
        let own: BTreeMap<_, _> = own.map(|(name, value)| (name, String::from_utf8(value).unwrap())).collect();
        assert_eq!(own, event.headers);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failing_stream_holds_back_only_its_aggregates() {
    let server = private_server_with(&[]);
    let url = server.url();
    run(&url, "SET bad text").await;
    let sent = [event("1", "bad"), event("1", "good"), event("2", "good")];
    let outcomes = publish(&connect(new_config(&url, "{event_type}")), &sent).await;
    assert_error(outcomes[0].as_ref().unwrap_err(), ErrorKind::Misconfigured, Some("bad"), "WRONGTYPE");
    assert!(outcomes[1].as_ref().unwrap_err().is_deferred());
    assert!(outcomes[2].is_ok(), "{outcomes:?}");
    assert_eq!(stored_ids(&url, "good").await, ids(&sent[2..]));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn headers_are_limited_and_cannot_replace_the_payload() {
    let server = private_server_with(&[]);
    let url = server.url();
    let mut sent = [event("1", "placed"), event("2", "placed")];
    sent[0].headers = (0..999).map(|number| (format!("h{number}"), String::new())).collect();
    sent[0].headers.insert("payload".to_owned(), "forged".to_owned());
    sent[1].headers = (0..1001).map(|number| (format!("h{number}"), String::new())).collect();
    let outcomes = publish(&connect(new_config(&url, "orders")), &sent).await;
    assert!(outcomes[0].is_ok(), "{outcomes:?}");
    assert_error(outcomes[1].as_ref().unwrap_err(), ErrorKind::Rejected, None, "1001 headers");
    let fields = read_stream(&url, "orders").await.remove(0).fields;
    assert_eq!((fields.len(), fields["payload"].as_slice()), (1007, b"{}".as_slice()));
    assert_eq!(fields["outbox-header-payload"], b"forged");
}
