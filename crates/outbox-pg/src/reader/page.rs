//! Decodes the rows of one read into a page: the events that fit into the read's row and byte limits.
//!
//! The server applies the byte limit, and marks each row with a [`Fit`]. It returns a row that exceeds the limit
//! without its payload and headers. The page is then truncated before that row, and a later read fetches it.

use futures_util::TryStreamExt as _;
use outbox_core::Claimed;
use sqlx::postgres::{PgArguments, PgRow};
use sqlx::query::Query;
use sqlx::{AssertSqlSafe, PgConnection, Postgres, Row as _};

use crate::db::row::{self, Fit};
use crate::db::statement;

/// Headers up to this size are fetched even if they exceed the destination's size limit, because not every destination
/// counts headers towards that limit.
const MIN_HEADERS_LIMIT: i64 = 1024 * 1024;

/// Decoding yields after this many rows. Tokio may poll no socket while a task runs, so decoding a large page at once
/// would delay the broker's acknowledgements by milliseconds.
const ROWS_PER_YIELD: usize = 128;

/// The events returned by one statement, and the reason that there are no more.
#[derive(Debug)]
pub(crate) struct Page {
    pub(crate) events: Vec<Claimed>,
    pub(crate) end: PageEnd,
    /// The ID of the row after the page, if it exceeded the byte limit and so came without its payload and headers.
    oversized: Option<i64>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum PageEnd {
    /// The page reached its row or byte limit.
    Full,
    /// There are no more rows within the statement's bounds, which may end before the table does.
    NoMoreRows,
}

impl Default for Page {
    fn default() -> Self {
        Self { events: Vec::new(), end: PageEnd::NoMoreRows, oversized: None }
    }
}

impl Page {
    /// Decodes the rows of `read_quick.sql`. A read that finds no event returns one row, whose ID is NULL.
    pub(crate) fn from_rows(rows: &[PgRow], max_events: usize) -> Result<Self, sqlx::Error> {
        let mut page = Self::default();
        for row in rows {
            let id: Option<i64> = row.try_get(0)?;
            if id.is_some() {
                page.push(row, max_events)?;
            }
        }

        // The statement's outer query has no `ORDER BY`.
        page.events.sort_unstable_by_key(|event| event.envelope.id);
        Ok(page)
    }

    /// Runs a read statement and decodes its rows while the server sends later ones.
    pub(crate) async fn fetch(
        query: Query<'_, Postgres, PgArguments>,
        max_events: usize,
        connection: &mut PgConnection,
    ) -> Result<Self, sqlx::Error> {
        let mut page = Self::default();
        let mut rows = query.fetch(connection);

        let mut received = 0_usize;
        while let Some(row) = rows.try_next().await? {
            page.push(&row, max_events)?;

            received += 1;
            if received.is_multiple_of(ROWS_PER_YIELD) {
                tokio::task::yield_now().await;
            }
        }

        Ok(page)
    }

    /// Like [`Page::fetch`], but makes progress even if the first row alone exceeds the byte limit. That event is then
    /// fetched separately with `read_large`, the text of `read_large.sql`.
    pub(crate) async fn fetch_at_least_one(
        query: Query<'_, Postgres, PgArguments>,
        max_events: usize,
        connection: &mut PgConnection,
        read_large: &str,
        max_payload: i64,
    ) -> Result<Self, sqlx::Error> {
        let mut page = Self::fetch(query, max_events, connection).await?;

        if page.events.is_empty()
            && let Some(id) = page.oversized
        {
            page.events.push(fetch_large(connection, read_large, id, max_payload).await?);
        }
        Ok(page)
    }

    /// Adds the next row, and records whether it ends the page. Rows after an oversized one are ignored, because their
    /// events must not overtake it.
    fn push(&mut self, row: &PgRow, max_events: usize) -> Result<(), sqlx::Error> {
        if self.is_truncated() {
            return Ok(());
        }

        let fit = row::decode_fit(row)?;
        match fit {
            Fit::Exceeds => self.oversized = Some(row.try_get("id")?),
            Fit::Within | Fit::Last => self.events.push(row::decode_event(row)?),
        }

        if fit != Fit::Within || self.events.len() >= max_events {
            self.end = PageEnd::Full;
        }
        Ok(())
    }

    /// Whether the page ends before a row that exceeded the byte limit.
    pub(crate) fn is_truncated(&self) -> bool {
        self.oversized.is_some()
    }

    /// Returns the last event's ID if the page filled up, because the scan then ended at that row.
    pub(crate) fn stopped_at(&self) -> Option<i64> {
        match self.events.last() {
            Some(last) if self.end == PageEnd::Full => Some(last.envelope.id),
            _ => None,
        }
    }
}

/// Fetches one event that exceeds the byte limit of a page. If it also exceeds the route's `max_payload`, it comes
/// without its payload and with a defect, so it is rejected.
async fn fetch_large(
    connection: &mut PgConnection,
    read_large: &str,
    id: i64,
    max_payload: i64,
) -> Result<Claimed, sqlx::Error> {
    let max_headers = max_payload.max(MIN_HEADERS_LIMIT);
    let row = statement::query(AssertSqlSafe(read_large))
        .bind(id)
        .bind(max_payload)
        .bind(max_headers)
        .fetch_one(connection)
        .await?;

    let mut event = row::decode_event(&row)?;
    let headers_size: i64 = row.try_get("headers_size")?;
    let payload_size: i64 = row.try_get("payload_size")?;

    if payload_size > max_payload {
        event.defect = Some(too_large("payload", payload_size, max_payload));
    } else if headers_size > max_headers {
        event.defect = Some(too_large("headers", headers_size, max_headers));
    }
    Ok(event)
}

fn too_large(part: &str, bytes: i64, max: i64) -> String {
    format!("{}: {bytes} bytes of {part}, the route allows {max} (max_message_bytes)", Claimed::TOO_LARGE)
}
