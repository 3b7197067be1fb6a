//! Holds the simulated database to PostgreSQL: both get the same random calls, and must return the same results.

use std::sync::Arc;

use outbox_core::wire::Received;
use outbox_core::{Coverage, Cursor, Deletion, Delivery, EventId, Log, NewEvent, Payload, Position, Progress, Span};
use outbox_pg::inbox::Inbox;
use outbox_pg::unstable::{HandlerPool, LocalQueue, SubscriptionKey};
use outbox_pg::{PgConfig, SchemaName};
use outbox_testkit::services::postgres::require_database;
use uuid::Uuid;

use super::parts::{Network, SimulatedDatabase};
use crate::source::Tables;
use crate::source::database::{Batch, Checkpoint, Database, Insertion};
use crate::source::misfits::MappingProblems;
use crate::source::store::Store;
use crate::source::tracker::{SubscriptionNames, Tracker};

const NAME: &str = "orders";

/// Returns a survey of two partitions. Its spans also serve as those of a batch.
fn random_progress(random: &mut fastrand::Rng) -> Progress {
    let mut progress = Progress::default();
    progress.can_rewind = true;
    for partition in ["0", "1"] {
        let mut positions = [(); 4].map(|()| Position::new(random.u64(..30)));
        positions.sort();
        let [start, from, until, end] = positions;
        let identity = (random.u8(..5) > 0).then(|| (random.u8(..5) / 4).to_string());
        let Coverage { spans, deletions, identities, .. } = &mut progress.coverage;
        spans.extend(random.bool().then(|| Span::new(partition, from, until)));
        deletions.extend(random.bool().then(|| Deletion::new(partition, None, start, random.bool())));
        identities.extend(identity.clone().map(|identity| (partition.to_owned(), identity)));
        progress.logs.push(Log { partition: partition.to_owned(), identity, start, end, cursor: Cursor::At(from) });
    }
    progress
}

async fn transcript(database: &mut dyn Database) -> Vec<String> {
    let random = &mut fastrand::Rng::with_seed(1);
    let mut tracker = Tracker::new(SubscriptionNames { own: NAME.to_owned(), configured: Vec::new() });
    let mut results = Vec::new();
    for _ in 0..300 {
        let progress = random_progress(random);
        if random.u8(..3) == 0 {
            tracker.on_survey(&progress);
            let Checkpoint { proposal, .. } = database.checkpoint(&tracker).await.unwrap();
            results.push(format!("{:?}", proposal.jumps()));
            results.push(format!("{:?} {:?}", tracker.adopt(proposal), tracker.positions()));
        } else {
            let ids = (0..random.u8(..3)).map(|_| EventId::from_uuid(Uuid::from_u128(random.u128(1..201))));
            let events = ids.map(|id| Received::new(id, NewEvent::new("order", "1", "placed", Payload::raw_json("1"))));
            let batch = Batch::new(events.map(|event| Delivery::Event(event).into()).collect());
            let stored = match database.insert(&batch, &progress.coverage, &MappingProblems::default()).await.unwrap() {
                Insertion::Stored { new_events } => Some(new_events),
                Insertion::Refused => None,
            };
            results.push(format!("stored {stored:?}"));
        }
    }
    results
}

#[tokio::test]
async fn simulated_database_agrees_with_postgres() {
    let server = require_database("simulated_database");
    let pool = Arc::new(HandlerPool::for_intake(&PgConfig::new(&server.url)).unwrap());
    let tables = Tables { schema: SchemaName::default(), inbox: Inbox::default() };
    tables.create(&mut pool.connect().await.unwrap()).await.unwrap();
    let queue = LocalQueue::new(&tables.inbox, "billing", tables.schema);
    let real =
        transcript(&mut Store::new(pool, queue, SubscriptionKey { id: Uuid::nil(), name: NAME.to_owned() })).await;

    let mut simulated =
        SimulatedDatabase { network: Network(Arc::default()), replica: 0, subscription: NAME.to_owned() };
    assert_eq!(transcript(&mut simulated).await, real);
    for outcome in ["stored None", "stored Some(2)", "Rewind", "kind: Gap", "PossibleGap"] {
        assert!(real.iter().any(|result| result.contains(outcome)), "no call gave {outcome}");
    }
}
