//! Generated handlers give the same rows alone, in groups and as batch handlers.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use outbox_consumer::{Consumer, ConsumerBuilder, Context, HandlerOptions, HandlerResult, Next};
use outbox_fixtures::tier::is_full;
use sqlx::{Connection as _, Executor as _};

use crate::fixture::{Case, Placed, Replica, event_of};

const EVENTS: u32 = 48;
const AGGREGATES: u32 = 4;

const TABLES: &str = "CREATE TABLE entries (place serial, event int, step int, tenant text);
                      CREATE TABLE counters AS SELECT generate_series(0, 2) AS id, 0 AS total";
const INSERT: &str =
    "INSERT INTO entries (event, step, tenant) VALUES ($1, $2, nullif(current_setting('app.tenant', true), ''))";

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Step {
    Insert,
    InsertAndRollBack,
    IgnoreErrorInSavepoint,
    /// Updates a row that other handlers and the test lock, and ignores any error.
    CountInSavepoint,
    FollowUp,
    Fail,
    /// Leaves the transaction aborted.
    IgnoreError,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Wrapper {
    SetsTenant,
    SetsTenantIfPresent,
    RequiresTenant,
    IgnoresFailures,
}

#[derive(Debug, Clone, Copy)]
enum Way {
    Alone,
    Group,
    Batch,
    BatchInGroups,
}

#[derive(Debug)]
struct Program {
    wrapper: Wrapper,
    is_keyed: bool,
    /// Each event's tenant, and what its handler does.
    events: Vec<(Option<u8>, Vec<Step>)>,
}

impl Program {
    /// Any eight consecutive seeds have every wrapper, with and without a key.
    fn generate(seed: u8) -> Self {
        use {Step::*, Wrapper::*};
        let mut rng = fastrand::Rng::with_seed(seed.into());
        let mut events = Vec::new();
        for _ in 0..EVENTS {
            let mut steps = vec![Insert, InsertAndRollBack, IgnoreErrorInSavepoint, CountInSavepoint, FollowUp];
            steps.retain(|_| rng.u8(..3) > 0);
            steps.extend([Fail, IgnoreError].get(rng.usize(..24)));
            rng.shuffle(&mut steps);
            events.push((rng.u8(..8).checked_sub(1).map(|tenant| tenant / 5), steps));
        }
        let wrapper = [SetsTenant, SetsTenantIfPresent, RequiresTenant, IgnoresFailures][usize::from(seed % 4)];
        Self { wrapper, is_keyed: matches!(seed % 8, 0 | 3 | 5 | 6), events }
    }
}

type Cx = Context<Arc<Program>>;

async fn wrapper(next: Next<Arc<Program>>, cx: &mut Cx) -> HandlerResult {
    let kind = cx.state().wrapper;
    match (cx.event().header("tenant").map(str::to_owned), kind) {
        (None, Wrapper::RequiresTenant) => return Err("no tenant".into()),
        (None, Wrapper::SetsTenantIfPresent) => {}
        (tenant, _) => {
            let set = sqlx::query("SELECT set_config('app.tenant', $1, true)").bind(tenant.unwrap_or_default());
            set.execute(cx.db()).await?;
        }
    }
    match next.run(cx).await {
        Err(error) if kind != Wrapper::IgnoresFailures => Err(error.into_inner()),
        _ => Ok(()),
    }
}

async fn handle(Placed(number): Placed, cx: &mut Cx) -> HandlerResult {
    for (step, index) in cx.state().events[number as usize].1.clone().into_iter().zip(0..) {
        let insert = sqlx::query(INSERT).bind(number.cast_signed()).bind(index);
        match step {
            Step::Insert => {
                insert.execute(cx.db()).await?;
            }
            Step::FollowUp => {
                cx.outbox().enqueue(&event_of(number % AGGREGATES, "billed", number)).await?;
            }
            Step::Fail => return Err("refused".into()),
            Step::IgnoreError => drop(cx.db().execute("SELECT 1 / 0").await),
            Step::InsertAndRollBack | Step::IgnoreErrorInSavepoint | Step::CountInSavepoint => {
                let mut savepoint = cx.db().begin().await?;
                insert.execute(&mut *savepoint).await?;
                let count = sqlx::query("UPDATE counters SET total = total + 1 WHERE id = $1 % 3");
                let is_kept = match step {
                    Step::CountInSavepoint => savepoint.execute(count.bind(number.cast_signed())).await.is_ok(),
                    Step::IgnoreErrorInSavepoint => savepoint.execute("SELECT 1 / 0").await.is_ok(),
                    _ => false,
                };
                if is_kept { savepoint.commit().await? } else { savepoint.rollback().await? }
            }
        }
    }
    Ok(())
}

async fn handle_all(events: &[Placed], cx: &mut Cx) -> HandlerResult {
    for event in events {
        handle(Placed(event.0), cx).await?;
    }
    Ok(())
}

fn consumer(case: &Case, program: &Arc<Program>, way: Way) -> ConsumerBuilder<Arc<Program>> {
    let builder = Consumer::builder_with_state("test", case.database(), case.queue.subscriber(), Arc::clone(program));
    // Concurrent slices can deadlock like any two transactions, and the handler would ignore that error.
    let in_turn = HandlerOptions::default().with_concurrency(1);
    let builder = match way {
        Way::Alone => builder.handle(handle),
        Way::Group => builder.handle(handle).with_group_size(10),
        Way::Batch => builder.handle_batch_with(in_turn, handle_all),
        Way::BatchInGroups => builder.handle_batch_with(in_turn, handle_all).with_group_size(10),
    };
    if program.is_keyed {
        builder.wrap_by_key(|event| event.header("tenant").map(str::to_owned), wrapper)
    } else {
        builder.wrap(wrapper)
    }
}

/// Runs the program, and returns its tables with each aggregate's rows in their order.
async fn tables(program: &Arc<Program>, way: Way) -> [String; 4] {
    let case = Case::new();
    case.query(TABLES);
    let mut connection = case.database().connect().await.unwrap();
    for ((tenant, _), number) in program.events.iter().zip(0..) {
        let event = event_of(number % AGGREGATES, "placed", number);
        case.queue.send(&tenant.iter().fold(event, |event, tenant| event.with_header("tenant", tenant.to_string())));
    }
    connection.execute("BEGIN; SELECT FROM counters WHERE id = 0 FOR UPDATE").await.unwrap();
    let replica = Replica::dead_lettering(consumer(&case, program, way));
    let waits = "SELECT count(*) > 0 FROM pg_stat_activity
                  WHERE datname = current_database() AND wait_event_type = 'Lock' AND query LIKE 'UPDATE counters%'";
    case.wait_for(waits, "t");
    // tidy: the lock must be held for longer than a group waits
    tokio::time::sleep(Duration::from_millis(500)).await;
    connection.execute("COMMIT").await.unwrap();
    case.wait_until_drained();
    replica.stop().await;
    [
        &format!("SELECT event, step, tenant FROM entries ORDER BY event % {AGGREGATES}, place"),
        "SELECT * FROM counters ORDER BY id",
        "SELECT payload, headers FROM outbox.events ORDER BY aggregate_id, id",
        "SELECT payload FROM consumer_test.dead_letters ORDER BY payload::text",
    ]
    .map(|query| case.query(query))
}

#[tokio::test(flavor = "multi_thread")]
async fn handlers_give_the_same_rows_alone_in_groups_and_in_batches() {
    let seeds = if is_full() { 12 } else { 4 };
    let mut steps = BTreeSet::new();
    for seed in 0..seeds {
        let program = Arc::new(Program::generate(seed));
        steps.extend(program.events.iter().flat_map(|(_, steps)| steps.clone()));
        let alone = tables(&program, Way::Alone).await;
        assert!(alone[..3].iter().all(|table| !table.is_empty()));

        // Without a key, every way has a transaction per event.
        let ways = match (is_full(), program.is_keyed) {
            (true, _) => vec![Way::Group, Way::Batch, Way::BatchInGroups],
            (false, true) => vec![Way::Group, Way::Batch],
            (false, false) => vec![Way::Group],
        };
        for way in ways {
            assert_eq!(tables(&program, way).await, alone, "seed {seed}, {way:?}, {:?}", program.wrapper);
        }
    }
    assert_eq!(steps.len(), 7);
}
