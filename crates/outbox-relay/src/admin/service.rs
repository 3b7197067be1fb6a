//! The entry point for every admin operation.

use std::time::SystemTime;

use outbox_core::{EventId, NewEvent};
use outbox_pg::migrate::{self, MigrationStatus};
use outbox_pg::operator::{self, Selector};
use outbox_pg::{EnqueueError, Outbox, PgConfig, blocked, dead_letters, retries, scheduled, status};
use sqlx::Connection as _;

use super::check::{self, Finding};
use super::database::{Database, Limits, query, read};
use super::error::{AdminError, ErrorCode, Result};
use super::job::Job;
use super::request::{Action, Change, Due, Filter, Page};
use super::response::{BlockedEvent, DeadLetter, Items, ScheduledEvent, Status, WaitingEvent, WholeDeadLetter};
use crate::failure::with_causes;
use crate::settings::Settings;

/// Runs one operation on its own connection, which is opened only if the request is valid.
#[derive(Debug)]
pub(crate) struct AdminService {
    database: Database,
}

impl AdminService {
    pub(crate) const fn new(config: Option<PgConfig>, limits: Limits) -> Self {
        Self { database: Database::new(config, limits) }
    }

    pub(crate) async fn status(&mut self) -> Result<Status> {
        let status = read!(self.database, status::status);
        Ok(Status::new(self.database.open().await?.1, status))
    }

    pub(crate) async fn retries(&mut self, filter: Filter, page: Page) -> Result<Items<WaitingEvent>> {
        let selector = self.selector(filter).await?;
        Ok(read!(self.database, retries::list, &selector, page.after, page.limit).into())
    }

    pub(crate) async fn blocked(&mut self, filter: Filter, page: Page) -> Result<Items<BlockedEvent>> {
        let selector = self.selector(filter).await?;
        Ok(read!(self.database, blocked::list, &selector, page.after, page.limit).into())
    }

    pub(crate) async fn scheduled(&mut self, filter: Filter, page: Page) -> Result<Items<ScheduledEvent>> {
        let selector = self.selector(filter).await?;
        Ok(read!(self.database, scheduled::list, &selector, page.after, page.limit).into())
    }

    pub(crate) async fn dead_letters(&mut self, filter: Filter, page: Page) -> Result<Items<DeadLetter>> {
        let selector = self.selector(filter).await?;
        Ok(read!(self.database, dead_letters::list, &selector, page.after, page.limit).into())
    }

    /// Returns several items if the event was dead-lettered more than once.
    pub(crate) async fn dead_letter(&mut self, id: EventId) -> Result<Items<WholeDeadLetter>> {
        let (bytes, limit) = (read!(self.database, dead_letters::size, id), self.database.limits.payload_bytes);
        if bytes > limit {
            let message = format!(
                "event_id: {id} is {bytes} bytes, over the API limit of {limit}; use `outbox-relay dead-letters show {id}`"
            );
            return Err(AdminError::new(ErrorCode::TooLarge, message));
        }
        let rows = read!(self.database, dead_letters::show, id);
        if rows.is_empty() {
            return Err(AdminError::new(ErrorCode::NotFound, format!("no dead letter has the event id {id}")));
        }
        Ok(rows.into())
    }

    /// Validates a change and fixes its selection. Nothing changes until [`Job::step`] is called.
    pub(crate) async fn start(mut self, action: Action, change: Change) -> Result<Job> {
        change.validate(action)?;
        let now = self.now().await?;
        Job::new(self.database, action, change, now)
    }

    /// Writes all events in one transaction.
    pub(crate) async fn enqueue(&mut self, events: &[NewEvent], due: Option<Due>) -> Result<Vec<EventId>> {
        let (connection, schema) = self.database.open().await?;
        let failed = |offset: usize, error| match error {
            EnqueueError::Invalid { index, source } => {
                let place = if events.len() > 1 { format!("event {}: ", offset + index + 1) } else { String::new() };
                AdminError::new(ErrorCode::Invalid, place + &with_causes(&source))
            }
            EnqueueError::TooLate => AdminError::new(ErrorCode::Invalid, error.to_string()),
            other => AdminError::database(&other, schema),
        };
        let outbox = Outbox::new(schema.clone()).without_named_statements();
        let mut transaction = query(schema, connection.begin()).await?;
        let mut ids = Vec::new();
        while let Some(event) = events.get(ids.len()) {
            let written = match due {
                None => outbox.enqueue_many(&mut transaction, events).await,
                Some(Due::In(delay)) => outbox.enqueue_in(&mut transaction, delay, event).await.map(|id| vec![id]),
                Some(Due::At(time)) => outbox.enqueue_at(&mut transaction, time, event).await.map(|id| vec![id]),
            };
            ids.extend(written.map_err(|error| failed(ids.len(), error))?);
        }
        transaction.commit().await.map_err(|error| {
            let message = "the commit was not acknowledged; the events may or may not be written";
            AdminError::new(ErrorCode::Unavailable, format!("{message}: {}", with_causes(&error)))
        })?;
        Ok(ids)
    }

    /// Applies pending migrations, without a client-side timeout, and returns their versions.
    pub(crate) async fn migrate(&mut self) -> Result<Vec<i64>> {
        let (connection, schema) = self.database.open().await?;
        migrate::up(connection, schema).await.map_err(|error| AdminError::database(&error, schema))
    }

    /// Adds or removes the doorbell trigger. Returns whether anything changed.
    pub(crate) async fn set_doorbell(&mut self, enabled: bool) -> Result<bool> {
        let (connection, schema) = self.database.open().await?;
        let changed = match enabled {
            true => migrate::add_doorbell(connection, schema).await,
            false => migrate::remove_doorbell(connection, schema).await,
        };
        changed.map_err(|error| AdminError::database(&error, schema))
    }

    pub(crate) async fn migrations(&mut self) -> Result<MigrationStatus> {
        let (connection, schema) = self.database.open().await?;
        query(schema, migrate::status(connection, schema)).await
    }

    /// Checks that a relay with these settings could run on the database.
    pub(crate) async fn check(&mut self, settings: &Settings) -> Vec<Finding> {
        check::database(&mut self.database, settings).await.unwrap_or_else(|error| vec![error.into()])
    }

    async fn selector(&mut self, filter: Filter) -> Result<Selector> {
        filter.validate()?;
        filter.resolve(self.now().await?)
    }

    async fn now(&mut self) -> Result<SystemTime> {
        let (connection, schema) = self.database.open().await?;
        query(schema, operator::now(connection)).await
    }
}
