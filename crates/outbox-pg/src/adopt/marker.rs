//! Works out how a polling relay tells published rows from pending ones.

use super::cutover::OldRelay;
use super::names;
use super::shapes::Shape;
use super::table::Table;

/// Returns the old relay if the table's definition leaves no doubt.
pub(super) fn infer(table: &Table) -> Option<OldRelay> {
    let (column, published, pending) = match Shape::of(table).filter(|shape| shape.has_sources()) {
        Some(shape) => shape.marker.map(|[column, published, pending]| (column, published, Some(pending)))?,
        None => (names::published_at(table)?.name.as_str(), "now", None),
    };
    Some(OldRelay::Marks {
        published: vec![(column.to_owned(), published.to_owned())],
        pending: vec![(column.to_owned(), pending.map(str::to_owned))],
    })
}

/// Returns the value that a new row has in a column: its constant default, or NULL.
pub(super) fn initial_value(table: &Table, name: &str) -> Result<Option<String>, String> {
    let column = table.column(name).ok_or_else(|| format!("the table has no column {name:?}"))?;
    match column.default.as_deref().and_then(constant) {
        // No row would count as pending, so the drain query would succeed while the old relay still has work.
        None if column.not_null => Err(format!(
            "column {name:?} is NOT NULL and has no constant default; give its pending value with --pending COLUMN=VALUE"
        )),
        value => Ok(value),
    }
}

/// Returns the value of an expression from `pg_get_expr` if it is a literal, with or without a cast.
fn constant(expression: &str) -> Option<String> {
    if let Some(quoted) = expression.strip_prefix('\'') {
        let (text, cast) = quoted.rsplit_once('\'')?;
        let is_literal = !text.replace("''", "").contains('\'') && (cast.is_empty() || cast.starts_with("::"));
        return is_literal.then(|| text.replace("''", "'"));
    }
    let value = expression.split_once("::").map_or(expression, |(value, _)| value);
    let value = value.strip_prefix('(').and_then(|value| value.strip_suffix(')')).unwrap_or(value);
    let is_number = !value.is_empty() && value.bytes().all(|byte| byte.is_ascii_digit() || byte == b'.');
    (is_number || matches!(value, "true" | "false")).then(|| value.to_owned())
}

#[cfg(test)]
mod tests {
    use super::constant;

    #[test]
    fn only_literal_defaults_are_constants() {
        for (expression, value) in [
            ("'pending'::character varying", Some("pending")),
            ("'it''s'::public.\"Status\"", Some("it's")),
            ("''::text", Some("")),
            ("'-1'::integer", Some("-1")),
            ("(0)::smallint", Some("0")),
            ("0", Some("0")),
            ("false", Some("false")),
            ("NULL::character varying", None),
            ("now()", None),
            ("('now'::text)::date", None),
            ("((1)::bigint + 2)", None),
        ] {
            assert_eq!(constant(expression).as_deref(), value, "{expression}");
        }
    }
}
