//! Reads text that a statement returns as bytes, because an `SQL_ASCII` database may hold invalid UTF-8.

/// A `bytea` column. With `#[sqlx(try_from = "LossyText")]`, a derived `FromRow` reads it as a string.
#[derive(sqlx::Type)]
#[sqlx(transparent, no_pg_array)]
pub(crate) struct LossyText(Vec<u8>);

impl From<LossyText> for String {
    fn from(text: LossyText) -> Self {
        Self::from_utf8_lossy(&text.0).into_owned()
    }
}
