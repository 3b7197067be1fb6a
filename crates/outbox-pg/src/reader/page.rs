//! The events of one read, and what ended it.

use outbox_core::Claimed;
use sqlx::postgres::PgRow;
use sqlx::{AssertSqlSafe, PgConnection, Row as _};

use crate::db::row::{self, Place};
use crate::reader::cursor::ReadEnd;

/// Headers up to this size are always fetched, because not every destination counts them towards its limit.
const MIN_HEADERS_LIMIT: i64 = 1024 * 1024;

/// What one statement returned.
#[derive(Debug)]
pub(crate) struct Page {
    pub(crate) events: Vec<Claimed>,
    pub(crate) end: ReadEnd,
    /// Rows came without their bodies.
    pub(crate) is_truncated: bool,
}

impl Default for Page {
    fn default() -> Self {
        Self { events: Vec::new(), end: ReadEnd::NoMoreRows, is_truncated: false }
    }
}

impl Page {
    /// The rows up to the first without its body. Whether bytes ended the page is told by the statement that counted
    /// them.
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

    /// Like [`Page::of`], but if the first row alone exceeds the page, reads it with `read_large.sql`.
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
