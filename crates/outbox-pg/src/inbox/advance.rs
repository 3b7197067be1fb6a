//! The part of a storing statement that advances a consumer's positions over the spans of a batch.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use outbox_core::Span;
use parking_lot::Mutex;
use sqlx::Postgres;
use sqlx::postgres::PgArguments;
use sqlx::query::Query;
use uuid::Uuid;

use super::position_text::to_array_literal;
use super::row::column;
use super::watermarks::SubscriptionKey;
use crate::SchemaName;
use crate::db::schema::filled;

/// The spans over which a subscription's positions are to advance.
#[derive(Debug, Clone, Copy)]
pub struct Advance<'a> {
    /// The subscription that received the messages.
    pub subscription: &'a SubscriptionKey,
    /// At most one per partition.
    pub spans: &'a [Span],
    /// The broker's identity of the stream or topic from which each partition was read, as far as that is known.
    pub logs: &'a BTreeMap<String, String>,
}

impl Advance<'_> {
    /// Returns the subquery that advances the positions, for use in a larger statement. Its parameters are numbered
    /// from `first`.
    pub(super) fn sql(schema: &SchemaName, first: usize) -> String {
        render(include_str!("sql/positions_advance.sql"), schema, first)
    }

    /// Binds the parameters of [`sql`](Self::sql).
    pub(super) fn bind<'q>(
        self,
        query: Query<'q, Postgres, PgArguments>,
        hints: &RowHints,
    ) -> Query<'q, Postgres, PgArguments> {
        let mut hints = hints.0.lock();
        let by_partition = hints.entry(self.subscription.id).or_default();

        query
            .bind(self.subscription.id)
            .bind(column(self.spans, |span| span.partition.as_str()))
            .bind(column(self.spans, |span| self.logs.get(&span.partition).map(String::as_str)))
            .bind(column(self.spans, |span| to_array_literal(span.from)))
            .bind(column(self.spans, |span| to_array_literal(span.until)))
            .bind(column(self.spans, |span| by_partition.get(&span.partition).cloned()))
    }
}

/// An [`Advance`] over one span, of a position whose row has a hint.
pub(super) struct SingleAdvance<'a> {
    subscription: &'a SubscriptionKey,
    span: &'a Span,
    log: Option<&'a str>,
    hint: String,
}

impl<'a> SingleAdvance<'a> {
    /// Returns `None` unless `advance` is of that kind.
    pub(super) fn of(advance: Advance<'a>, hints: &RowHints) -> Option<Self> {
        let Advance { subscription, spans: [span], logs } = advance else { return None };
        let hint = hints.0.lock().get(&subscription.id)?.get(&span.partition)?.clone();
        Some(Self { subscription, span, log: logs.get(&span.partition).map(String::as_str), hint })
    }

    /// Like [`Advance::sql`].
    pub(super) fn sql(schema: &SchemaName, first: usize) -> String {
        render(include_str!("sql/positions_advance_one.sql"), schema, first)
    }

    /// Binds the parameters of [`sql`](Self::sql).
    pub(super) fn bind<'q>(&self, query: Query<'q, Postgres, PgArguments>) -> Query<'q, Postgres, PgArguments> {
        query
            .bind(self.subscription.id)
            .bind(self.span.partition.as_str())
            .bind(self.log)
            .bind(to_array_literal(self.span.from))
            .bind(to_array_literal(self.span.until))
            .bind(self.hint.as_str())
    }

    /// Records the `ctid` to which the statement has moved the position's row.
    pub(super) fn record_place(&self, hints: &RowHints, place: String) {
        hints.record(self.subscription, vec![self.span.partition.clone()], vec![place]);
    }
}

/// Fills in a subquery, and numbers its six parameters from `first`: with 13, `{id}` becomes `$13`, `{partitions}`
/// becomes `$14`, and so on.
fn render(template: &str, schema: &SchemaName, first: usize) -> String {
    let by_hint = schema.sql(include_str!("sql/positions_by_hint.sql"));
    let subquery = filled(&schema.sql(template), &[("{by_hint}", &*by_hint)]);

    let placeholders = ["{id}", "{partitions}", "{logs}", "{froms}", "{untils}", "{hints}"];
    let parameters: Vec<String> = (first..first + placeholders.len()).map(|number| format!("${number}")).collect();
    let replacements: Vec<_> = placeholders.into_iter().zip(parameters.iter().map(String::as_str)).collect();
    filled(&subquery, &replacements)
}

/// The `ctid` at which this process last wrote each position, by subscription and partition. The statement verifies a
/// hint before it relies on it, so a wrong one only costs time. Clones share the hints.
#[derive(Debug, Clone, Default)]
pub(super) struct RowHints(Arc<Mutex<HintsBySubscription>>);

type HintsBySubscription = HashMap<Uuid, HashMap<String, String>>;

impl RowHints {
    /// `places` has a `ctid` for each of the `partitions`.
    pub(super) fn record(&self, subscription: &SubscriptionKey, partitions: Vec<String>, places: Vec<String>) {
        self.0.lock().entry(subscription.id).or_default().extend(partitions.into_iter().zip(places));
    }
}
