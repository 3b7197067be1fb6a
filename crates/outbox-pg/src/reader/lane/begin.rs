//! How a read begins: what may still be committed is noted, and then its snapshot is taken.

use outbox_core::{StoreError, StoreErrorKind};
use sqlx::postgres::{PgConnection, PgRow};
use sqlx::{AssertSqlSafe, Executor as _, Row as _};
use tokio::time::Instant;

use super::PgLane;
use crate::db::session::{self, CallError, Session};
use crate::reader::epoch::Identity;
use crate::reader::page::Page;
use crate::reader::plans::{Guess, Opened, Wanted};
use crate::reader::watermark::{Holder, Snapshot};

/// How a forward read has begun.
pub(super) enum Begun {
    /// There is nothing to read.
    NothingNew,
    /// A transaction is open, in this snapshot.
    Snapshot(Snapshot),
    /// A read was made in this snapshot, and its transaction has ended.
    Read(Snapshot, Page),
}

impl PgLane {
    /// Makes a note and begins the snapshot, or reads in it at once as was guessed. An idle lane makes a note alone to find out
    /// whether there may be something: that is a third of a read.
    pub(super) async fn note_and_begin(
        &mut self,
        session: &mut Session<'_>,
        guess: Option<&Guess>,
    ) -> Result<Begun, CallError> {
        let follows_nothing = self.memory.may_be_spared();
        // Another route may have connected this session since, after a crash of which this lane does not know.
        let knows_server = self.identified.is_some_and(|identified| session.is_older_than(identified));
        let asked = Instant::now();
        if follows_nothing && !self.finds_again {
            let Opened { rows, .. } = self.sql.plans.open(session, knows_server, Wanted::Note).await?;
            let value = self.identified(&expected(rows.into_iter().next())?, asked)?;
            if self.memory.is_nothing_new(value) {
                self.memory.spared();
                return Ok(Begun::NothingNew);
            }
        }
        let wanted = guess.map_or(Wanted::Begin, Wanted::Read);
        let Opened { rows, has_read } = self.sql.plans.open(session, knows_server, wanted).await?;
        let mut rows = rows.into_iter();
        let (note, snapshot) = (expected(rows.next())?, expected(rows.next())?);
        let value = self.identified(&note, asked)?;
        if follows_nothing {
            self.finds_again = !self.memory.is_nothing_new(value);
        }
        let holders: Vec<String> = note.try_get("holders")?;
        let xids: Vec<String> = note.try_get("xids")?;
        self.memory.note(value, with_xids(holders, &xids), Instant::now());
        Ok(match guess {
            Some(guess) if has_read => Begun::Read(parsed(&snapshot)?, Page::of(rows.as_slice(), guess.max_events)?),
            _ => Begun::Snapshot(self.begun(session.connection(), &snapshot).await?),
        })
    }

    /// Finds out whether what is known about ids still holds, by a note that was asked for then. Returns the sequence's value.
    fn identified(&mut self, note: &PgRow, asked: Instant) -> Result<i64, CallError> {
        if note.try_get("is_replica")? {
            return Err(session::replica().into());
        }
        let mut identity = Identity {
            started: note.try_get("started")?,
            processes: note.try_get("processes")?,
            sequence_file: note.try_get("sequence_file")?,
            value: note.try_get("value")?,
        };
        if let Some(detail) = self.identity.as_ref().and_then(|before| before.broken_by(&identity)) {
            return Err(StoreError::new(StoreErrorKind::Restarted, detail).into());
        }
        let value = identity.value;
        if self.highest_id.take_if(|id| *id > value).is_some() {
            tracing::error!(
                error = crate::db::sequence::problem(&self.sql.schema, "events"),
                "the id sequence is behind"
            );
        }
        if !identity.processes.is_empty() {
            self.identified = Some(asked);
        } else if let Some(before) = self.identity.take() {
            identity.processes = before.processes;
        }
        self.identity = Some(identity);
        Ok(value)
    }

    pub(super) async fn begin(&self, connection: &mut PgConnection) -> Result<Snapshot, CallError> {
        let snapshot = connection.fetch_one(sqlx::raw_sql(AssertSqlSafe(&*self.sql.begin))).await?;
        self.begun(connection, &snapshot).await
    }

    /// A transaction has begun, in this snapshot.
    async fn begun(&self, connection: &mut PgConnection, snapshot: &PgRow) -> Result<Snapshot, CallError> {
        if self.pace.is_slow() {
            let milliseconds = self.pace.timeout().as_millis().to_string();
            let patience = sqlx::query(AssertSqlSafe(&*self.sql.patience)).persistent(false).bind(milliseconds);
            connection.execute(patience).await?;
        }
        parsed(snapshot)
    }
}

fn expected(row: Option<PgRow>) -> Result<PgRow, StoreError> {
    row.ok_or_else(|| {
        StoreError::new(StoreErrorKind::Failed, "a note and a snapshot were expected, and rows are missing")
    })
}

fn parsed(snapshot: &PgRow) -> Result<Snapshot, CallError> {
    if snapshot.try_get(1)? {
        return Err(session::replica().into());
    }
    let text: String = snapshot.try_get(0)?;
    let unreadable = || StoreError::new(StoreErrorKind::Failed, format!("unreadable snapshot `{text}`"));
    Ok(Snapshot::parse(&text).ok_or_else(unreadable)?)
}

/// Joins the holders with their transaction ids. A transaction with savepoints holds several; the top one was assigned
/// first, so it is the oldest.
fn with_xids(holders: Vec<String>, xids: &[String]) -> Vec<Holder> {
    let older = |a: u32, b: u32| if a.wrapping_sub(b) > u32::MAX / 2 { a } else { b };
    holders
        .into_iter()
        .map(|vxid| {
            let own = xids.iter().filter_map(|entry| entry.split_once(' ')).filter(|(holder, _)| *holder == vxid);
            let xid = own.filter_map(|(_, xid)| xid.parse().ok()).reduce(older);
            Holder { vxid, xid }
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_oldest_transaction_id_is_the_top_one() {
        let xids = ["3/7 4294967295".to_owned(), "3/7 2".to_owned(), "9/1 5".to_owned()];
        let holders = with_xids(vec!["3/7".into(), "4/4".into()], &xids);
        assert_eq!(holders[0], Holder { vxid: "3/7".into(), xid: Some(u32::MAX) });
        assert_eq!(holders[1], Holder { vxid: "4/4".into(), xid: None });
    }
}
