//! Turns the records of the replication stream into events, and tracks the stream position. Performs no I/O.
//!
//! The server sends whole transactions in commit order: `Begin`, then the transaction's inserts and logical messages,
//! then `Commit`. Before the first insert into a table, and after the table changes, it describes the columns in `Type`
//! and `Relation` records.
//!
//! A `Position` is the LSN of a transaction's commit and the number of its items (inserts and messages) that are done.
//! Capture can therefore stop in the middle of a large transaction. After a restart, the server sends that transaction
//! again from its beginning, and the decoder skips the items up to the stored position.

use std::collections::BTreeMap;

use super::batch::Batch;
use super::config::CaptureConfig;
use super::error::{CaptureError, Result};
use super::event::Origin;
use super::mapping::{MissingColumns, RowMapper};
use super::message::push_message;
use super::position::{Lsn, Position};
use super::protocol::pgoutput::Record;
use super::protocol::response::Column;
use super::reader::special_type_oid;

/// The decoding state of one stream.
pub(super) struct Decoder<'c> {
    config: &'c CaptureConfig,
    /// Every event up to here was copied earlier or has been added to a batch.
    position: Position,
    /// The transaction being decoded. `None` between transactions.
    transaction: Option<Transaction>,
    /// The row mapper of each table, by OID. A mapping error is stored here and raised only when a row of that table
    /// must be copied, because rows that were already copied may not fit the current mapping.
    relations: BTreeMap<u32, Result<RowMapper<'c>>>,
    /// Maps the OID of a domain to that of its base type. The stream describes a column by its domain, but a domain
    /// over `jsonb` must be converted like `jsonb`, as it is in a backfill, where the server reports base types itself.
    base_types: BTreeMap<u32, u32>,
    columns_required: ColumnsRequired,
    /// The number of non-transactional messages with the captured prefix.
    ignored_messages: u64,
}

impl<'c> Decoder<'c> {
    /// Creates a decoder that skips all events up to and including `position`, because they are already copied.
    pub(super) fn new(config: &'c CaptureConfig, position: Position, columns_required: ColumnsRequired) -> Self {
        Self {
            config,
            position,
            transaction: None,
            relations: BTreeMap::new(),
            base_types: BTreeMap::new(),
            columns_required,
            ignored_messages: 0,
        }
    }

    /// Returns the position up to which every event has been added to a batch.
    pub(super) fn position(&self) -> Position {
        self.position
    }

    /// Decodes one record and adds its event, if any, to `batch`. After an error, the position is just before the
    /// record.
    pub(super) fn apply(&mut self, record: Record<'_>, batch: &mut Batch) -> Result<()> {
        match record {
            // Between transactions, a keepalive shows that the WAL up to `lsn` holds no further events.
            Record::Keepalive { lsn, .. } if self.transaction.is_none() => self.advance(Position::at(lsn)),
            Record::Begin { commit_lsn, commit_time, xid } => {
                self.apply_begin(Transaction { commit_lsn, commit_time, xid, items_seen: 0 })?;
            }
            Record::Commit { end_lsn } => self.apply_commit(end_lsn)?,
            // The record for a domain names its base type. An empty schema means that the base type is built in.
            Record::Type { oid: domain_oid, schema: "", name: base_type_name } => {
                if let Some(base_type_oid) = special_type_oid(base_type_name) {
                    self.base_types.insert(domain_oid, base_type_oid);
                }
            }
            Record::Relation { oid, schema, table, columns } => {
                let mapper = self.new_mapper(&format!("{schema}.{table}"), columns);
                self.relations.insert(oid, mapper);
            }
            Record::Insert { relation, values } => self.apply_insert(relation, &values, batch)?,
            // A message has `content` only if it has the prefix that is captured.
            Record::Message { transactional: true, content } => self.apply_message(content, batch)?,
            Record::Message { transactional: false, content: Some(_) } => self.ignore_message(),
            Record::Keepalive { .. } | Record::Type { .. } | Record::Message { .. } | Record::Ignored => {}
        }

        Ok(())
    }

    fn apply_begin(&mut self, transaction: Transaction) -> Result<()> {
        let unfinished = self.transaction.replace(transaction);
        if unfinished.is_some() {
            return Err(CaptureError::protocol("nested transaction"));
        }

        self.advance(Position::at(transaction.commit_lsn));
        Ok(())
    }

    fn apply_commit(&mut self, end_lsn: Lsn) -> Result<()> {
        let finished = self.transaction.take();
        if finished.is_none() {
            return Err(CaptureError::protocol("commit outside a transaction"));
        }

        self.advance(Position::at(end_lsn));
        Ok(())
    }

    fn apply_insert(&mut self, relation: u32, values: &[Option<&str>], batch: &mut Batch) -> Result<()> {
        let Item::New(origin) = self.enter_next_item()? else { return Ok(()) };

        match self.relations.get(&relation) {
            Some(Ok(mapper)) => mapper.push_row(values, origin, batch)?,
            Some(Err(error)) => return Err(error.clone()),
            None => return Err(CaptureError::protocol("unknown relation")),
        }

        self.advance(origin.position);
        Ok(())
    }

    /// Decodes a transactional message. One without `content` yields no event, but still counts as an item.
    fn apply_message(&mut self, content: Option<&[u8]>, batch: &mut Batch) -> Result<()> {
        let Item::New(origin) = self.enter_next_item()? else { return Ok(()) };

        if let Some(content) = content {
            push_message(content, origin, batch);
        }

        self.advance(origin.position);
        Ok(())
    }

    /// Counts a non-transactional message, and warns about such messages less and less often.
    fn ignore_message(&mut self) {
        self.ignored_messages += 1;
        if self.ignored_messages.is_power_of_two() {
            let count = self.ignored_messages;
            tracing::warn!(count, "ignoring non-transactional message; call pg_logical_emit_message(true, ...)");
        }
    }

    /// Moves the position forward, but never back. After a restart, the stream repeats records from before the
    /// position.
    fn advance(&mut self, position: Position) {
        self.position = self.position.max(position);
    }

    /// Moves on to the next insert or message of the current transaction, and decides whether it must be copied.
    fn enter_next_item(&mut self) -> Result<Item> {
        let Some(transaction) = &mut self.transaction else {
            return Err(CaptureError::protocol("change outside a transaction"));
        };
        transaction.items_seen += 1;

        let after_item = Position { lsn: transaction.commit_lsn, items_done: transaction.items_seen };
        if after_item <= self.position {
            return Ok(Item::AlreadyCopied);
        }
        Ok(Item::New(Origin { position: after_item, commit_time: transaction.commit_time, xid: transaction.xid }))
    }

    /// Creates the row mapper for the table `name`, whose following rows have these `columns`.
    fn new_mapper(&self, name: &str, mut columns: Vec<Column<'_>>) -> Result<RowMapper<'c>> {
        let Some(table) = self.config.tables.iter().find(|table| table.name == name) else {
            return Err(CaptureError::refused(format!(
                "table {name} is published but not mapped; add a capture.table"
            )));
        };

        for column in &mut columns {
            if let Some(&base_type) = self.base_types.get(&column.type_oid) {
                column.type_oid = base_type;
            }
        }

        let missing = match (self.columns_required, self.transaction) {
            (ColumnsRequired::From(lsn), Some(transaction)) if transaction.commit_lsn < lsn => {
                MissingColumns::NullIfOptional
            }
            _ => MissingColumns::Refuse,
        };
        RowMapper::new(table, &columns, missing)
    }
}

/// Which rows must have every mapped column.
#[derive(Clone, Copy)]
pub(super) enum ColumnsRequired {
    Always,
    /// The rows that commit at or after this LSN. An earlier row may be older than an optional column, which is then
    /// read as NULL.
    From(Lsn),
}

/// A transaction whose items are arriving.
#[derive(Clone, Copy)]
struct Transaction {
    commit_lsn: Lsn,
    commit_time: i64,
    xid: u32,
    items_seen: i64,
}

/// Whether an insert or message still has to be copied.
enum Item {
    /// It does. The origin says where in the stream it is.
    New(Origin),
    /// It was copied before a restart, and the server is sending its transaction again.
    AlreadyCopied,
}
