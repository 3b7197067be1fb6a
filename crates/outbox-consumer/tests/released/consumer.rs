//! Fills a local queue for `tests/it/released.rs`. `cargo xtask compat` builds this program against an earlier release.
//!
//! The argument is a database URL. The program runs until its standard input is closed.

use outbox_consumer::{Consumer, Context, HandlerResult, PgConfig};
use outbox_core::{ErrorKind, NewEvent, PublishError};
use outbox_testkit::memory::MemoryQueue;

#[derive(serde::Serialize, serde::Deserialize, outbox_core::Event)]
#[event(aggregate_type = "order", event_type = "changed")]
struct Changed {
    #[event(aggregate_id)]
    order: i32,
    step: String,
}

async fn handle(event: Changed, _: &mut Context) -> HandlerResult {
    match event.step.as_str() {
        "handled" => Ok(()),
        "dead" => Err(PublishError::new(ErrorKind::Rejected, "out of stock").into()),
        _ => Err(PublishError::new(ErrorKind::Unavailable, "warehouse unavailable").into()),
    }
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let database = PgConfig::new(std::env::args().nth(1).ok_or("the database URL is missing")?);
    let queue = MemoryQueue::new();
    queue.send_raw([("step".to_owned(), "mapped".to_owned())].into(), "7");
    for (number, step) in (1..).zip(["handled", "dead", "first", "second"]) {
        let id = format!("00000000-0000-4000-8000-{number:012}").parse()?;
        let event = NewEvent::copy_of(&Changed { order: 7, step: step.to_owned() }).expect("the payload is valid");
        queue.send(&event.with_event_id(id).with_header("tenant", "acme"));
    }
    let consumer = Consumer::builder("billing", database, queue.subscriber()).on(handle).build()?;
    let closed = tokio::task::spawn_blocking(|| std::io::read_to_string(std::io::stdin()));
    consumer.run(closed).await???;
    Ok(())
}
