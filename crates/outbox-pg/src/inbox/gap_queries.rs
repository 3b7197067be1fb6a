//! Records, lists and acknowledges a consumer's gaps. `Positions` calls this.
//!
//! A gap is certain if it is known to have held unread messages, and otherwise only possible. It is kept in its
//! partition's row of the table `positions`, and each change also gets an entry in the table `audit`.
//!
//! If a stream or topic has been recreated, the gap is all the rest of the former one, and its end is unknown. Such a
//! gap is written as an empty range, whose `until` equals its `from`.

use sqlx::postgres::PgRow;
use sqlx::{AssertSqlSafe, Executor as _, PgConnection, Row as _};

use super::gap::Gap;
use super::position_text::{parse_position, to_array_literal};
use super::watermarks::{Jump, JumpKind, SubscriptionKey};
use crate::SchemaName;
use crate::admin::operator::{Operator, system_time};
use crate::db::{session, statement};

/// Adds the range that `jump` skips to its partition's gap, and to the table `audit`.
pub(super) async fn record(
    tx: &mut PgConnection,
    schema: &SchemaName,
    subscription: &SubscriptionKey,
    jump: &Jump,
) -> sqlx::Result<()> {
    let is_certain = jump.kind == JumpKind::Gap;

    let extend_gap = statement::query(AssertSqlSafe(schema.sql(include_str!("sql/gaps_record.sql"))))
        .bind(subscription.id)
        .bind(&jump.partition)
        .bind(to_array_literal(jump.from))
        .bind(to_array_literal(jump.until))
        .bind(is_certain);
    tx.execute(extend_gap).await?;

    let action = if is_certain { "gap" } else { "possible-gap" };
    let audit = statement::query(AssertSqlSafe(schema.sql(include_str!("sql/positions_audit.sql"))))
        .bind(action)
        .bind(range_as_json(subscription, jump));
    tx.execute(audit).await?;
    Ok(())
}

fn range_as_json(subscription: &SubscriptionKey, jump: &Jump) -> String {
    let is_end_known = jump.from < jump.until;
    let until = if is_end_known { Some(jump.until.to_string()) } else { None };

    let range = serde_json::json!({
        "subscription": subscription.name,
        "partition": jump.partition,
        "from": jump.from.to_string(),
        "until": until,
    });
    range.to_string()
}

/// Returns the gaps that no operator has acknowledged, the oldest first.
pub(super) async fn list(conn: &mut PgConnection, schema: &SchemaName) -> sqlx::Result<Vec<Gap>> {
    let query = statement::query(AssertSqlSafe(schema.sql(include_str!("sql/gaps_list.sql"))));
    session::fetch_rows(conn, query).await?.iter().map(decode).collect()
}

/// Acknowledges all gaps. `gaps` lists them for the entry in the table `audit`.
pub(super) async fn acknowledge(
    tx: &mut PgConnection,
    schema: &SchemaName,
    gaps: &[Gap],
    operator: &Operator,
) -> sqlx::Result<()> {
    let descriptions: serde_json::Value = gaps.iter().map(Gap::to_string).collect();
    let query = statement::query(AssertSqlSafe(schema.sql(include_str!("sql/gaps_acknowledge.sql"))))
        .bind(&operator.os_user)
        .bind(&operator.reason)
        .bind(descriptions.to_string())
        .bind(i64::try_from(gaps.len()).unwrap_or(i64::MAX));
    tx.execute(query).await?;
    Ok(())
}

/// Decodes a row of `gaps_list.sql`.
fn decode(row: &PgRow) -> sqlx::Result<Gap> {
    Ok(Gap {
        subscription: row.try_get(0)?,
        partition: row.try_get(1)?,
        from: parse_position(row.try_get(2)?)?,
        until: parse_position(row.try_get(3)?)?,
        is_certain: row.try_get(4)?,
        found_at: system_time(row.try_get(5)?),
    })
}
