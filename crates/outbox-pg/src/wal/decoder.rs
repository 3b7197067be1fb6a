//! Turns stream records into events and tracks the position. Performs no I/O.

use std::collections::{BTreeMap, BTreeSet};

use super::batch::{Batch, Origin};
use super::config::CaptureConfig;
use super::error::{CaptureError, Result};
use super::mapping::{BYTEA_OID, RowMapper};
use super::message;
use super::position::Position;
use super::protocol::pgoutput::Record;
use super::protocol::response::Column;

pub(super) struct Decoder<'c> {
    config: &'c CaptureConfig,
    position: Position,
    /// The latest item of the open transaction.
    transaction: Option<Origin>,
    /// A mapping error is raised only by a row that is not yet copied, since older rows may need an older mapping.
    relations: BTreeMap<u32, Result<RowMapper<'c>>>,
    bytea_domains: BTreeSet<u32>,
    ignored_messages: u64,
}

impl<'c> Decoder<'c> {
    /// Skips everything up to and including `position`.
    pub(super) fn new(config: &'c CaptureConfig, position: Position) -> Self {
        let (relations, bytea_domains) = (BTreeMap::new(), BTreeSet::new());
        Self { config, position, transaction: None, relations, bytea_domains, ignored_messages: 0 }
    }

    /// Every event up to here has been added to a batch.
    pub(super) fn position(&self) -> Position {
        self.position
    }

    /// Adds at most one event to `batch`. After an error, the position is just before the record.
    pub(super) fn apply(&mut self, record: Record<'_>, batch: &mut Batch) -> Result<()> {
        match record {
            Record::Keepalive { lsn, .. } if self.transaction.is_none() => self.advance(Position::at(lsn)),
            Record::Begin { commit_lsn, commit_time, xid } => {
                let position = Position::at(commit_lsn);
                if self.transaction.replace(Origin { position, commit_time, xid }).is_some() {
                    return Err(CaptureError::protocol("nested transaction"));
                }
                self.advance(position);
            }
            Record::Commit { end_lsn } => {
                self.transaction.take().ok_or_else(|| CaptureError::protocol("commit outside a transaction"))?;
                self.advance(Position::at(end_lsn));
            }
            Record::Type { oid, schema: "", name: "bytea" } => {
                self.bytea_domains.insert(oid);
            }
            Record::Relation { oid, schema, table, columns } => {
                self.relations.insert(oid, self.mapper(&format!("{schema}.{table}"), columns));
            }
            Record::Insert { relation, values } => {
                let Some(origin) = self.next_item()? else { return Ok(()) };
                let mapper = self.relations.get(&relation).ok_or_else(|| CaptureError::protocol("unknown relation"))?;
                mapper.as_ref().map_err(Clone::clone)?.map(&values, origin, batch)?;
                self.advance(origin.position);
            }
            Record::Message { transactional: true, content } => {
                let Some(origin) = self.next_item()? else { return Ok(()) };
                if let Some(content) = content {
                    message::map(content, origin, batch);
                }
                self.advance(origin.position);
            }
            Record::Message { transactional: false, content: Some(_) } => {
                self.ignored_messages += 1;
                if self.ignored_messages.is_power_of_two() {
                    let count = self.ignored_messages;
                    tracing::warn!(
                        count,
                        "ignoring non-transactional message; call pg_logical_emit_message(true, ...)"
                    );
                }
            }
            Record::Keepalive { .. } | Record::Type { .. } | Record::Message { .. } | Record::Ignored => {}
        }
        Ok(())
    }

    fn advance(&mut self, position: Position) {
        self.position = self.position.max(position);
    }

    /// Counts an item. Returns `None` if it was copied earlier.
    fn next_item(&mut self) -> Result<Option<Origin>> {
        let origin = self.transaction.as_mut().ok_or_else(|| CaptureError::protocol("change outside a transaction"))?;
        origin.position.done += 1;
        Ok((origin.position > self.position).then_some(*origin))
    }

    fn mapper(&self, name: &str, mut columns: Vec<Column<'_>>) -> Result<RowMapper<'c>> {
        let unmapped =
            || CaptureError::refused(format!("table {name} is published but not mapped; add a capture.table"));
        let table = self.config.tables.iter().find(|table| table.name == name).ok_or_else(unmapped)?;
        for column in columns.iter_mut().filter(|column| self.bytea_domains.contains(&column.type_oid)) {
            column.type_oid = BYTEA_OID;
        }
        RowMapper::new(table, &columns)
    }
}
