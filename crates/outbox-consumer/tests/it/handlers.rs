//! The ways to write a handler.

use std::sync::atomic::{AtomicU32, Ordering::SeqCst};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use anyhow::Context as _;
use outbox_consumer::{Consumer, Context, EnqueueError, ErrorKind, Next, PublishError};
use outbox_fixtures::wait::block_until;
use sqlx::{Executor as _, PgConnection};
use tokio::sync::Notify;

use crate::fixture::{Case, DEAD, ENTRIES, Placed, Replica, event, event_of, placed};

#[derive(Debug, thiserror::Error)]
enum BillingError {
    #[error(transparent)]
    Database(#[from] sqlx::Error),
    #[error(transparent)]
    Enqueue(#[from] EnqueueError),
}

async fn write(db: &mut PgConnection, entry: &str) -> sqlx::Result<()> {
    sqlx::query("INSERT INTO ledger (entry) VALUES ($1)").bind(entry).execute(db).await.map(drop)
}

async fn with_anyhow(_: Placed, cx: &mut Context) -> anyhow::Result<()> {
    write(cx.db(), "anyhow").await.context("writing the ledger")
}

async fn with_own_error(_: Placed, cx: &mut Context) -> Result<(), BillingError> {
    Ok(write(cx.db(), "own").await?)
}

#[tokio::test(flavor = "multi_thread")]
async fn handlers_of_every_form_run_in_registration_order_in_one_transaction() {
    let case = Case::new();
    let captured = "captured".to_owned();
    let builder = case
        .builder()
        .handle(with_anyhow)
        .handle(with_own_error)
        .handle(placed)
        .handle(async move |_: Placed, cx| write(cx.db(), &captured).await)
        .handle(async |_: Placed, cx: &mut Context| -> outbox_consumer::HandlerResult {
            write(cx.db(), "named").await?;
            Ok(())
        })
        .handle(async |event: Placed, _: &mut Context| -> anyhow::Result<()> {
            anyhow::ensure!(event.0 != 1, "the last handler fails");
            Ok(())
        });
    let _replica = Replica::dead_lettering(builder);
    case.queue.send(&event("placed", 1));
    case.queue.send(&event("placed", 2));
    case.wait_for(ENTRIES, "anyhow own 2 captured named");
    case.wait_for(DEAD, "1");
}

#[tokio::test(flavor = "multi_thread")]
async fn handler_uses_its_state_in_a_query_and_schedules_an_event_in_the_same_trace() {
    async fn remind(_: Placed, cx: &mut Context<String>) -> Result<(), BillingError> {
        let state = cx.state();
        write(cx.db(), &state).await?;
        let cancelled = cx.outbox().enqueue_in(Duration::from_secs(60), &event("cancelled", 0)).await?;
        cx.outbox().cancel(cancelled).await?;
        cx.outbox().enqueue_in(Duration::from_secs(3_600), &event("reminded", 0)).await?;
        Ok(())
    }
    const TRACE: &str = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";
    let case = Case::new();
    let builder = Consumer::builder_with_state("test", case.database(), case.queue.subscriber(), "state".to_owned());
    let _replica = Replica::start(builder.handle(remind));
    case.queue.send(&event("placed", 1).with_header("traceparent", TRACE));
    case.wait_for(ENTRIES, "state");
    case.wait_for("SELECT event_type, headers->>'traceparent' FROM outbox.scheduled", &format!("reminded|{TRACE}"));
}

/// One failed attempt would block the event.
#[tokio::test(flavor = "multi_thread")]
async fn outage_and_deadlock_behind_anyhow_use_no_attempt() {
    let case = Case::new();
    let calls = Arc::new(AtomicU32::new(0));
    let flaky = async move |_: Placed, cx: &mut Context| -> anyhow::Result<()> {
        match calls.fetch_add(1, SeqCst) {
            0 => Err(PublishError::new(ErrorKind::Unavailable, "the tax service is down"))?,
            1 => _ = cx.db().execute("DO $$ BEGIN RAISE deadlock_detected; END $$").await?,
            2 => _ = cx.db().execute("SELECT pg_terminate_backend(pg_backend_pid())").await?,
            _ => write(cx.db(), "billed").await?,
        }
        Ok(())
    };
    let _replica =
        Replica::start(case.builder().handle(flaky).wrap(async |next: Next, cx: &mut Context| next.run(cx).await));
    case.queue.send(&event("placed", 1));
    case.wait_for(ENTRIES, "billed");
}

#[tokio::test(flavor = "multi_thread")]
async fn event_whose_session_is_always_terminated_becomes_a_dead_letter_while_others_succeed() {
    async fn bill(event: Placed, cx: &mut Context) -> sqlx::Result<()> {
        if event.0 == 0 {
            cx.db().execute("SELECT pg_terminate_backend(pg_backend_pid())").await?;
        }
        Ok(())
    }
    let case = Case::new();
    let _replica = Replica::dead_lettering(case.builder().handle(bill));

    case.queue.send(&event("placed", 0));
    block_until("the event becomes a dead letter", || {
        case.queue.send(&event_of(1, "placed", 1));
        case.query(DEAD) != "0"
    });

    case.wait_until_drained();
    let reasons = case.query("SELECT reason FROM consumer_test.dead_letters");
    assert!(reasons.contains("terminating connection") && case.query(DEAD) == "1", "{reasons}");
}

#[tokio::test(flavor = "multi_thread")]
async fn wrappers_share_the_transaction_and_see_failures() {
    static REPORTED: Mutex<String> = Mutex::new(String::new());
    async fn report(next: Next, cx: &mut Context) -> anyhow::Result<()> {
        let result = next.run(cx).await;
        if let Err(error) = &result {
            REPORTED.lock().unwrap().push_str(&error.to_string());
        }
        Ok(result?)
    }
    async fn as_tenant(next: Next, cx: &mut Context) -> anyhow::Result<()> {
        let tenant = cx.event().header("tenant").context("no tenant")?.to_owned();
        sqlx::query("SELECT set_config('app.tenant', $1, true)").bind(tenant).execute(cx.db()).await?;
        Ok(next.run(cx).await?)
    }
    async fn bill(event: Placed, cx: &mut Context) -> anyhow::Result<()> {
        let insert = sqlx::query("INSERT INTO ledger (entry) VALUES (current_setting('app.tenant') || $1)");
        insert.bind(*cx.event().event_id).execute(cx.db()).await?;
        assert_ne!(event.0, 1, "a defect");
        Ok(())
    }
    let case = Case::new();
    let _replica = Replica::dead_lettering(case.builder().wrap(report).handle(bill).wrap(as_tenant));
    case.queue.send(&event("placed", 0));
    case.queue.send(&event("placed", 1).with_header("tenant", "red"));
    let billed = case.queue.send(&event("placed", 2).with_header("tenant", "blue"));
    case.wait_for(ENTRIES, &format!("blue{}", billed.event_id));
    case.wait_for(DEAD, "2");
    let reported = REPORTED.lock().unwrap();
    assert!(reported.contains("no tenant") && reported.contains("a defect"), "{reported}");
}

#[tokio::test(flavor = "multi_thread")]
async fn wrapper_cannot_commit_the_work_of_a_handler_that_failed_or_did_not_end() {
    let abandon = Arc::new(Notify::new());
    let abandoned = Arc::clone(&abandon);
    let half_done = async move |event: Placed, cx: &mut Context| -> anyhow::Result<()> {
        write(cx.db(), &event.0.to_string()).await?;
        if event.0 == 3 {
            abandon.notify_one();
            std::future::pending::<()>().await;
        }
        anyhow::ensure!(event.0 != 1, "a defect");
        Ok(())
    };
    let forgiving = async move |next: Next, cx: &mut Context| -> anyhow::Result<()> {
        tokio::select! {
            _ = next.run(cx) => {}
            () = abandoned.notified() => {}
        }
        Ok(())
    };

    for group_size in [1, 10] {
        let case = Case::new();
        for number in 0..5 {
            case.queue.send(&event("placed", number));
        }

        let builder = case.builder().handle(half_done.clone()).wrap_by_key(|_| (), forgiving.clone());
        let replica = Replica::dead_lettering(builder.with_group_size(group_size));
        case.wait_until_drained();
        replica.stop().await;

        assert_eq!(case.query(ENTRIES), "0 2 4");
        let reasons = case.query("SELECT reason FROM consumer_test.dead_letters");
        assert!(reasons.contains("a defect") && reasons.contains("before the handler had ended"), "{reasons}");
    }
}
