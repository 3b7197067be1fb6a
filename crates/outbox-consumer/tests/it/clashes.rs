//! Different messages that have one ID.

use outbox_consumer::mapping::{Field, MessageMapping};
use outbox_consumer::{Consumer, Context, Headers, Mapped};
use outbox_fixtures::wait::block_until;

use crate::fixture::{Case, ENTRIES, Replica, placed, write};

#[derive(serde::Deserialize, outbox_consumer::Event)]
#[event(aggregate_type = "order", event_type = "paid")]
struct Paid(#[event(aggregate_id)] u32);

#[tokio::test(flavor = "multi_thread")]
async fn events_of_two_types_are_both_kept_and_their_retries_are_not() {
    let case = Case::new();
    let send = |id: u32, event_type: &str, number: u32| {
        case.queue.send_raw(Headers::new(), format!(r#"{{"id":{id},"type":"{event_type}","sent":{number}}}"#));
    };
    let mapping = MessageMapping::default()
        .with_event_id(Field::path(["id"]))
        .with_event_type(Field::path(["type"]))
        .with_aggregate_id(Field::value("a"))
        .with_payload(Field::path(["sent"]));
    send(7, "placed", 1);
    send(7, "placed", 2);
    send(7, "paid", 3);
    let builder = Consumer::builder("test", case.database(), Mapped::new(case.queue.subscriber(), mapping).unwrap());
    let paid = async |event: Paid, cx: &mut Context| write(cx, &event.0.to_string()).await;
    let replica = Replica::start(builder.handle(placed).handle(paid));
    case.wait_for(ENTRIES, "1 3");
    block_until("the clash is reported", || {
        replica.health.relay().problems().iter().any(|problem| problem.code.as_str() == "ids_shared")
    });
    send(7, "paid", 4);
    send(8, "paid", 5);
    case.wait_for(ENTRIES, "1 3 5");
}
