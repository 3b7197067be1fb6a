//! Finds the events that a renamed or removed consumer has left behind.
//!
//! A `[[consumer]]` that is renamed without `schema` starts a second local queue. It receives nothing while events wait
//! in the former queue, so that none is overtaken. Its role must be able to read that schema.

use std::time::Duration;

use outbox_pg::inbox::directory::{queued_events, stranded_events};
use outbox_pg::operator::begin_read_only;
use outbox_pg::unstable::Predecessor;
use outbox_pg::{QueryError, SchemaName};
use sqlx::PgConnection;

use crate::command_line::with_outbox;
use crate::problems::rules::events;
use crate::problems::{Code, Problem};

/// A lock in another consumer's schema must not hold up the caller.
const TIMEOUT: Duration = Duration::from_secs(1);

/// Longer than [`TIMEOUT`], because a predecessor's queue that cannot be read delays receiving.
const PREDECESSOR_TIMEOUT: Duration = Duration::from_secs(10);

/// Describes the first of these consumers that has events and no relay. One that cannot be read is another service's.
pub(crate) async fn find_stranded(conn: &mut PgConnection, queues: &[SchemaName]) -> Option<Problem> {
    for queue in queues {
        let mut tx = begin_read_only(conn, TIMEOUT).await.ok()?;
        let count = stranded_events(&mut tx, queue).await.unwrap_or(0);
        if count > 0 {
            let cause = format!(
                "schema {queue} has {}, but no running consumer; a renamed consumer must keep its schema; see \
                 `outbox-relay events list`",
                events(count)
            );
            return Some(Problem::new(Code::OutboxStranded, with_outbox(&cause, queue.as_str())));
        }
    }

    None
}

/// Explains why the subscription of `predecessor` must not be received from yet. Returns `None` if its queue is empty.
///
/// Its relays' leases do not matter. A replica that shuts down gives up the subscription before its lease.
pub(super) async fn reason_to_wait_for(conn: &mut PgConnection, predecessor: &Predecessor) -> Option<String> {
    let Predecessor { name, schema, queue, .. } = predecessor;

    let count = async {
        let mut tx = begin_read_only(conn, PREDECESSOR_TIMEOUT).await?;
        queued_events(&mut tx, queue).await.map_err(QueryError::from)
    };
    match count.await {
        Ok(0) => None,
        Ok(count) => Some(format!(
            "consumer `{name}` had this subscription and left {} in schema {queue}, which newer ones would overtake; \
             set this `[[consumer]]`'s `schema` to {schema}, or run `{name}` until its queue is empty; to give the \
             events up, drop schema {queue}",
            events(count)
        )),
        Err(error) => Some(format!(
            "consumer `{name}` had this subscription and may have left events in schema {queue}; let this role read \
             that schema, or drop it if it is empty: {error}"
        )),
    }
}
