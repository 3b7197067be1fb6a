//! What a failed event holds back with the default `on_dead`, and what it does not.

use outbox_consumer::{Consumer, Context, ErrorKind, HandlerResult, Headers, PublishError};

use crate::fixture::{Case, DEAD, ENTRIES, Placed, Replica, event, event_of, placed};

const BLOCKED: &str = "SELECT string_agg(aggregate_id, ' ') FROM consumer_test.retries WHERE blocked";
const QUEUED: &str = "SELECT count(*) FROM consumer_test.events";

async fn reject_zero(event: Placed, cx: &mut Context) -> HandlerResult {
    if event.0 == 0 {
        return Err(PublishError::new(ErrorKind::Rejected, "unknown customer").into());
    }
    placed(event, cx).await
}

#[tokio::test(flavor = "multi_thread")]
async fn other_orders_continue_while_the_followers_of_a_blocked_event_exceed_max_backlog() {
    let case = Case::new();
    for number in 0..100 {
        case.queue.send(&event("placed", number));
    }
    case.queue.send(&event_of(1, "placed", 1_000));

    let replica = Replica::with_defaults(case.builder().handle(reject_zero).with_max_backlog(10));
    case.wait_for(ENTRIES, "1000");
    assert_eq!([case.query(BLOCKED), case.query(QUEUED)], ["a", "100"]);
    replica.stop().await;

    // A replica that starts behind the followers receives too.
    case.queue.send(&event_of(1, "placed", 1_001));
    let _replica = Replica::with_defaults(case.builder().handle(reject_zero).with_max_backlog(10));
    case.wait_for(ENTRIES, "1000 1001");
}

#[tokio::test(flavor = "multi_thread")]
async fn failed_messages_without_an_aggregate_are_dead_letters() {
    let case = Case::new();
    let send = |id: &str, subject: &str, data: u32| {
        let start = r#""specversion":"1.0","source":"/shop","type":"placed""#;
        case.queue.send_raw(Headers::new(), format!(r#"{{{start},"id":"{id}","subject":{subject},"data":{data}}}"#));
    };
    case.queue.send_raw(Headers::new(), "not an event");
    send("a", "null", 0);
    send("b", "null", 1);
    send("c", r#""order-7""#, 0);
    send("d", r#""order-7""#, 2);

    let subscriber = case.queue.subscriber().with_format("cloudevents".parse().unwrap());
    let _replica = Replica::with_defaults(Consumer::builder("test", case.database(), subscriber).handle(reject_zero));
    case.wait_for(DEAD, "2");
    case.wait_for(BLOCKED, "order-7");
    case.wait_for(ENTRIES, "1");
}

#[tokio::test(flavor = "multi_thread")]
async fn event_without_an_aggregate_is_a_dead_letter_after_its_last_attempt() {
    let case = Case::new();
    case.query("SELECT consumer_test.enqueue('order', '*', 'placed', to_json(n)) FROM generate_series(0, 1) AS n");

    let fail_zero = async |event: Placed, cx: &mut Context| -> HandlerResult {
        if event.0 == 0 { Err("a bug".into()) } else { placed(event, cx).await }
    };
    let _replica = Replica::start(case.builder().handle(fail_zero));
    case.wait_for(ENTRIES, "1");
    case.wait_for(DEAD, "1");
}
