//! Applies an operator's change, such as a retry or a redrive, to one page of the selected events.
//!
//! Every change has the same steps, in one transaction: select and lock a page of rows, keep as many of them as fit the
//! byte limit, change those, and write an audit record. The modules of the individual actions supply the SQL.

use sqlx::postgres::PgRow;
use sqlx::{Arguments as _, AssertSqlSafe, FromRow, PgConnection, Row as _};
use uuid::Uuid;

use crate::SchemaName;
use crate::admin::operator::{self, Changed, MAX_ATTEMPTS, Operator, Selector};
use crate::db::{sqlstate, statement};

/// A change stops adding events to its transaction once their headers and payloads reach this size. Moving events to
/// another table copies that data, which must finish well within the statement timeout of [`operator::begin`].
///
/// `promote.sql` uses the same limit when it moves due scheduled events into `events`.
const MAX_BYTES: i64 = 16 * 1024 * 1024;

/// An audited change to the selected events, made of one statement that selects them and one that changes them.
pub(super) struct Change {
    /// The action recorded in `audit`.
    pub(super) action: &'static str,
    /// The statement that selects and locks the events. It takes the selector's parameters, $1 to $18, and returns
    /// [`SelectedRow`]s.
    pub(super) select_sql: &'static str,
    /// The statement that changes the events and returns their count. $1 is their row ids, $2 their event ids.
    pub(super) change_sql: &'static str,
    pub(super) extra_parameter: ExtraParameter,
    /// The maximum events per transaction, chosen so that locks are held for about a second at most.
    pub(super) limit: u32,
}

/// A further parameter that one of a change's statements takes.
#[derive(Clone, Copy)]
pub(super) enum ExtraParameter {
    None,
    /// $19 of `select_sql`: an upper bound, such as the highest id to scan.
    Bound(Option<i64>),
    /// $3 of `change_sql`: whether a redrive assigns new event ids.
    AssignsNewIds(bool),
}

impl Change {
    /// Changes one page of the events with ids above `after`. Retries after a deadlock or serialization failure.
    pub(super) async fn apply(
        &self,
        conn: &mut PgConnection,
        schema: &SchemaName,
        selector: &Selector,
        operator: &Operator,
        after: i64,
    ) -> Result<Changed, sqlx::Error> {
        let mut attempts = 1;
        loop {
            match self.try_apply(conn, schema, selector, operator, after).await {
                Err(error) if attempts < MAX_ATTEMPTS && sqlstate::DEADLOCK_OR_SERIALIZATION.matches(&error) => {
                    attempts += 1;
                }
                result => return result,
            }
        }
    }

    /// Like [`apply`](Self::apply), for retrying or blocked events, whose state relays keep in memory.
    pub(super) async fn apply_and_signal(
        &self,
        conn: &mut PgConnection,
        schema: &SchemaName,
        selector: &Selector,
        operator: &Operator,
        after: i64,
    ) -> Result<Changed, sqlx::Error> {
        let changed = self.apply(conn, schema, selector, operator, after).await?;

        // The signal has its own transaction, so that a change never holds a lock that relays need for a takeover. Its
        // failure is not that of the change, which has committed and which relays also find by themselves.
        if changed.affected > 0
            && let Err(error) = operator::signal_relays(conn, schema).await
        {
            tracing::warn!(%error, "cannot signal the change; relays check 1,000 waiting events per second");
        }
        Ok(changed)
    }

    async fn try_apply(
        &self,
        conn: &mut PgConnection,
        schema: &SchemaName,
        selector: &Selector,
        operator: &Operator,
        after: i64,
    ) -> Result<Changed, sqlx::Error> {
        let mut transaction = operator::begin(conn, schema).await?;
        let (changed, _) = self.apply_in(&mut transaction, schema, selector, operator, after).await?;
        transaction.commit().await?;
        Ok(changed)
    }

    /// Changes one page in a transaction from [`operator::begin`], which the caller commits. Also returns its rows.
    pub(super) async fn apply_in(
        &self,
        transaction: &mut PgConnection,
        schema: &SchemaName,
        selector: &Selector,
        operator: &Operator,
        after: i64,
    ) -> Result<(Changed, Vec<SelectedRow>), sqlx::Error> {
        let mut selected = self.select(transaction, schema, selector, after).await?;
        let len = batch_len(selected.iter().map(|row| (row.id, row.bytes)));
        let batch = &selected[..len];

        let affected = self.change(transaction, schema, batch).await?;
        if affected > 0 {
            operator::audit(transaction, schema, self.action, selector, operator, affected).await?;
        }

        // More events may follow if the byte limit has cut the page short, or if the page was full.
        let may_have_more = batch.len() < selected.len() || selected.len() >= self.limit as usize;
        let next = match batch.last() {
            Some(last) if may_have_more => Some(last.id),
            _ => None,
        };

        selected.truncate(len);
        Ok((Changed::new(affected, next), selected))
    }

    async fn select(
        &self,
        transaction: &mut PgConnection,
        schema: &SchemaName,
        selector: &Selector,
        after: i64,
    ) -> Result<Vec<SelectedRow>, sqlx::Error> {
        let mut arguments = selector.arguments(after, self.limit)?;
        if let ExtraParameter::Bound(bound) = self.extra_parameter {
            arguments.add(bound).map_err(sqlx::Error::Encode)?;
        }

        let sql = Selector::sql(schema, self.select_sql);
        statement::query_as_with(AssertSqlSafe(sql), arguments).fetch_all(transaction).await
    }

    /// Returns the number of events changed.
    async fn change(
        &self,
        transaction: &mut PgConnection,
        schema: &SchemaName,
        batch: &[SelectedRow],
    ) -> Result<u64, sqlx::Error> {
        let ids: Vec<i64> = batch.iter().map(|row| row.id).collect();
        let event_ids: Vec<Uuid> = batch.iter().map(|row| row.event_id).collect();

        let mut query = statement::query_scalar(AssertSqlSafe(schema.sql(self.change_sql))).bind(ids).bind(event_ids);
        if let ExtraParameter::AssignsNewIds(assigns_new_ids) = self.extra_parameter {
            query = query.bind(assigns_new_ids);
        }

        let affected: i64 = query.fetch_one(transaction).await?;
        Ok(affected.unsigned_abs())
    }
}

/// An event that [`Change::select_sql`] has selected.
pub(super) struct SelectedRow {
    pub(super) id: i64,
    event_id: Uuid,
    /// The stored size of the headers and payload, or zero if the statement does not measure it.
    bytes: i64,
    /// The aggregate type and the event type, if the statement returns them.
    pub(super) types: Option<(String, String)>,
}

impl FromRow<'_, PgRow> for SelectedRow {
    fn from_row(row: &PgRow) -> Result<Self, sqlx::Error> {
        let text = |column| row.try_get(column).ok().map(|bytes| String::from_utf8_lossy(bytes).into_owned());

        Ok(Self {
            id: row.try_get("id")?,
            event_id: row.try_get("event_id")?,
            bytes: row.try_get("bytes")?,
            types: text("aggregate_type_bytes").zip(text("event_type_bytes")),
        })
    }
}

/// Returns how many of these `(row id, size)` pairs form a batch. It ends once its size has reached [`MAX_BYTES`].
///
/// Several rows can have the same id, for example after a restore. They stay in one batch, because the next page starts
/// after the batch's last id, and would miss the rest.
pub(super) fn batch_len(selected: impl Iterator<Item = (i64, i64)>) -> usize {
    let mut len = 0;
    let mut total_bytes = 0_i64;
    let mut last_id = None;

    for (id, bytes) in selected {
        if total_bytes >= MAX_BYTES && last_id != Some(id) {
            break;
        }
        len += 1;
        total_bytes = total_bytes.saturating_add(bytes);
        last_id = Some(id);
    }
    len
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn batch_respects_the_byte_limit_but_keeps_rows_with_the_same_id_together() {
        let check = |selected: &[(i64, i64)], expected| {
            assert_eq!(batch_len(selected.iter().copied()), expected, "{selected:?}");
        };
        check(&[], 0);
        check(&[(1, i64::MAX), (2, i64::MAX)], 1);
        check(&[(1, MAX_BYTES - 1), (2, 9), (3, 0)], 2);
        check(&[(1, MAX_BYTES), (1, MAX_BYTES), (2, 0)], 2);
        check(&[(1, 0), (2, 0), (3, 0)], 3);
    }
}
