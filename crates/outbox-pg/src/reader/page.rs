//! Decodes the rows of one read into a page of events.

use outbox_core::Claimed;
use sqlx::postgres::PgRow;
use sqlx::{AssertSqlSafe, PgConnection, Row as _};

use crate::db::row::{self, Place};
use crate::reader::cursor::ReadEnd;

/// Headers up to this size are fetched even if they exceed the destination's size limit, because not every destination
/// counts headers towards that limit.
const MIN_HEADERS_LIMIT: i64 = 1024 * 1024;

/// The events returned by one statement, and the reason that the read ended.
#[derive(Debug)]
pub(crate) struct Page {
    pub(crate) events: Vec<Claimed>,
    pub(crate) end: ReadEnd,
    /// The page ends before a row that exceeded the byte limit and was returned without its payload and headers.
    pub(crate) is_truncated: bool,
}

impl Default for Page {
    fn default() -> Self {
        Self { events: Vec::new(), end: ReadEnd::NoMoreRows, is_truncated: false }
    }
}

impl Page {
    /// Decodes rows into a page. Stops before the first row whose `page` column shows that it exceeded the byte limit,
    /// because such a row has no payload or headers.
    pub(crate) fn from_rows(rows: &[PgRow], max_events: usize) -> Result<Self, sqlx::Error> {
        let mut page = Self { events: Vec::with_capacity(rows.len()), ..Self::default() };
        if rows.len() >= max_events {
            page.end = ReadEnd::PageLimit;
        }
        for row in rows {
            match row::place(row)? {
                Place::Within => {}
                Place::Last => page.end = ReadEnd::PageLimit,
                Place::Beyond => {
                    (page.end, page.is_truncated) = (ReadEnd::PageLimit, true);
                    break;
                }
            }
            page.events.push(row::claimed(row)?);
        }
        Ok(page)
    }

    /// Like [`Page::from_rows`], but if the first row alone exceeds the page, reads it with `read_large.sql`.
    pub(crate) async fn at_least_one(
        rows: Vec<PgRow>,
        max_events: usize,
        connection: &mut PgConnection,
        read_large: &str,
        max_payload: i64,
    ) -> Result<Self, sqlx::Error> {
        let mut page = Self::from_rows(&rows, max_events)?;
        let Some(first) = rows.first().filter(|_| page.events.is_empty()) else { return Ok(page) };
        let max_headers = max_payload.max(MIN_HEADERS_LIMIT);
        let query = sqlx::query(AssertSqlSafe(read_large)).persistent(false).bind(first.try_get::<i64, _>("id")?);
        let row = query.bind(max_payload).bind(max_headers).fetch_one(connection).await?;
        let mut event = row::claimed(&row)?;
        for (column, part, max) in [("headers_size", "headers", max_headers), ("payload_size", "payload", max_payload)]
        {
            let bytes: i64 = row.try_get(column)?;
            if bytes > max {
                event.defect = Some(format!(
                    "{}: {bytes} bytes of {part}, the route allows {max} (max_message_bytes)",
                    Claimed::TOO_LARGE
                ));
            }
        }
        page.events.push(event);
        Ok(page)
    }
}
