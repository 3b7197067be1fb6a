//! Validates and quotes the outbox's schema name, and substitutes it into SQL templates.
//!
//! Also fills the other placeholders of those templates, and formats values as SQL literals.

use std::cmp::Reverse;
use std::fmt::{self, Write as _};
use std::str::FromStr;
use std::sync::Arc;

use thiserror::Error;

/// The maximum length of a schema name. PostgreSQL silently truncates longer identifiers (`NAMEDATALEN` - 1).
const MAX_SCHEMA_BYTES: usize = 63;

/// Marks the quoted schema name in SQL files. It must not appear inside a string literal or a dollar-quoted string.
const PLACEHOLDER: &str = "{schema}";

/// The name of the schema that holds the outbox's tables. Default `outbox`.
///
/// The name is exact: `My-Schema`, `select`, `a"b` and `ż` are all usable, and upper case stays upper case. It is
/// always quoted, so no name can change the meaning of a statement.
///
/// ```
/// use outbox_pg::SchemaName;
///
/// assert_eq!("My-\"Schema".parse::<SchemaName>()?.quoted(), r#""My-""Schema""#);
/// assert!("a\nb".parse::<SchemaName>().is_err());
/// # Ok::<(), outbox_pg::InvalidSchemaName>(())
/// ```
#[derive(Clone, PartialEq, Eq, Hash, serde::Deserialize)]
#[serde(try_from = "String")]
pub struct SchemaName {
    name: String,
    quoted: String,
}

/// An invalid schema name.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[non_exhaustive]
pub enum InvalidSchemaName {
    /// The name is empty or contains only whitespace.
    #[error("the schema name must not be empty or only white space")]
    Empty,
    /// Longer than 63 bytes.
    #[error("the schema name must be at most {MAX_SCHEMA_BYTES} bytes, got {bytes}")]
    Long {
        /// The length of the name in UTF-8 bytes.
        bytes: usize,
    },
    /// The name contains a control character, such as a line break.
    #[error("the schema name must not contain control characters, got {character:?}")]
    Control {
        /// The first control character.
        character: char,
    },
    /// PostgreSQL reserves this name.
    #[error("the schema name must not be `information_schema` nor start with `pg_`, got `{name}`")]
    Reserved {
        /// The rejected name.
        name: String,
    },
}

impl SchemaName {
    /// Validates a schema name.
    ///
    /// # Errors
    /// Returns [`InvalidSchemaName`] with the rule that the name violates.
    pub fn new(name: impl Into<String>) -> Result<Self, InvalidSchemaName> {
        let name = name.into();
        if name.trim().is_empty() {
            return Err(InvalidSchemaName::Empty);
        }
        if name.len() > MAX_SCHEMA_BYTES {
            return Err(InvalidSchemaName::Long { bytes: name.len() });
        }
        if let Some(character) = name.chars().find(|c| c.is_control()) {
            return Err(InvalidSchemaName::Control { character });
        }
        if name.starts_with("pg_") || name == "information_schema" {
            return Err(InvalidSchemaName::Reserved { name });
        }

        let quoted = format!("\"{}\"", name.replace('"', "\"\""));
        Ok(Self { name, quoted })
    }

    /// The default schema of a consumer's inbox, which is independent of any outbox.
    pub(crate) fn inbox() -> Self {
        Self { name: "inbox".to_owned(), quoted: "\"inbox\"".to_owned() }
    }

    /// Returns the unquoted name.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.name
    }

    /// Returns the name as a quoted SQL identifier.
    #[must_use]
    pub fn quoted(&self) -> &str {
        &self.quoted
    }

    /// Returns the qualified name of a table or sequence as a string literal, for use as a `regclass`.
    pub(crate) fn literal(&self, table: &str) -> String {
        text_literal(&format!("{}.{table}", self.quoted))
    }

    /// Substitutes the quoted schema name into a statement from an `sql/` directory.
    ///
    /// The template is scanned once, so a placeholder inside the name is not expanded. The header comment is removed so
    /// that it is not sent with every call.
    pub(crate) fn sql(&self, template: &str) -> Arc<str> {
        without_header(template).replace("{new_event_id}", new_event_id()).replace(PLACEHOLDER, &self.quoted).into()
    }
}

/// Returns the SQL expression that generates an event ID.
pub(crate) fn new_event_id() -> &'static str {
    without_header(include_str!("sql/new_event_id.sql")).trim_end()
}

/// Returns the text of an SQL file without the comment at its start.
pub(crate) fn without_header(file: &str) -> &str {
    let text = file.trim_start_matches('\n');
    let header_bytes: usize = text.split_inclusive('\n').take_while(|line| line.starts_with("--")).map(str::len).sum();
    &text[header_bytes..]
}

/// Returns a statement with its placeholders filled in. The statement already contains the schema name, which can look
/// like a placeholder, so quoted identifiers are skipped.
///
/// Values are not escaped, so bind them as parameters wherever possible. Each replacement must be a trusted SQL
/// fragment, or a literal such as [`text_literal`] returns.
///
/// If one placeholder starts with another, as `$10` does with `$1`, the longer one applies.
pub(crate) fn filled(statement: &str, replacements: &[(impl AsRef<str>, &str)]) -> String {
    // Values can be long, so each is copied once and never scanned for placeholders.
    let value_bytes: usize = replacements.iter().map(|(_, value)| value.len()).sum();
    let mut text = String::with_capacity(statement.len() + value_bytes);

    // Splitting at double quotes yields parts that are alternately outside and inside a quoted identifier.
    for (index, part) in statement.split('"').enumerate() {
        if index > 0 {
            text.push('"');
        }

        let is_quoted = index % 2 == 1;
        if is_quoted {
            text.push_str(part);
        } else {
            push_filled(&mut text, part, replacements);
        }
    }

    text
}

/// Appends `part` with its placeholders replaced. Of two that start at the same position, the longer one applies.
fn push_filled(text: &mut String, mut part: &str, replacements: &[(impl AsRef<str>, &str)]) {
    loop {
        let leftmost = replacements
            .iter()
            .filter_map(|(placeholder, value)| {
                let start = part.find(placeholder.as_ref())?;
                Some((start..start + placeholder.as_ref().len(), *value))
            })
            .min_by_key(|(range, _)| (range.start, Reverse(range.end)));
        let Some((range, value)) = leftmost else { break };

        text.push_str(&part[..range.start]);
        text.push_str(value);
        part = &part[range.end..];
    }

    text.push_str(part);
}

/// Quotes text as a string literal. The `E'…'` form does not depend on `standard_conforming_strings`.
pub(crate) fn text_literal(text: &str) -> String {
    format!("E'{}'", text.replace('\\', r"\\").replace('\'', "''"))
}

/// Formats IDs as a PostgreSQL array literal. The values are not escaped.
pub(crate) fn array_literal(ids: &[impl fmt::Display]) -> String {
    let mut list = String::with_capacity(4 + ids.len() * 37); // a UUID and a comma
    list.push_str("'{");

    for (index, id) in ids.iter().enumerate() {
        let comma = if index > 0 { "," } else { "" };
        let _ = write!(list, "{comma}{id}"); // writing to a String cannot fail
    }

    list.push_str("}'");
    list
}

impl Default for SchemaName {
    fn default() -> Self {
        Self { name: "outbox".to_owned(), quoted: "\"outbox\"".to_owned() }
    }
}

impl fmt::Display for SchemaName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.name)
    }
}

impl fmt::Debug for SchemaName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.quoted)
    }
}

impl FromStr for SchemaName {
    type Err = InvalidSchemaName;

    fn from_str(name: &str) -> Result<Self, InvalidSchemaName> {
        Self::new(name)
    }
}

impl TryFrom<String> for SchemaName {
    type Error = InvalidSchemaName;

    fn try_from(name: String) -> Result<Self, InvalidSchemaName> {
        Self::new(name)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn valid_schema_names_are_quoted_and_invalid_ones_are_rejected() {
        let check = |name: &str, quoted: &str| assert_eq!(SchemaName::new(name).unwrap().quoted(), quoted);
        check("outbox", r#""outbox""#);
        check("a\"b", r#""a""b""#);
        check("o'brien", r#""o'brien""#);
        check("x; drop table victim; --", r#""x; drop table victim; --""#);
        check(&"x".repeat(63), &format!("\"{}\"", "x".repeat(63)));
        assert_eq!(SchemaName::default(), SchemaName::new("outbox").unwrap());

        let refuse = |name: &str, error: InvalidSchemaName| assert_eq!(SchemaName::new(name), Err(error));
        refuse("", InvalidSchemaName::Empty);
        refuse(" ", InvalidSchemaName::Empty);
        refuse(&"x".repeat(64), InvalidSchemaName::Long { bytes: 64 });
        refuse(&"ż".repeat(32), InvalidSchemaName::Long { bytes: 64 });
        refuse("a\nb", InvalidSchemaName::Control { character: '\n' });
        refuse("a\0", InvalidSchemaName::Control { character: '\0' });
        refuse("pg_outbox", InvalidSchemaName::Reserved { name: "pg_outbox".into() });
    }

    #[test]
    fn table_literal_escapes_quotes_and_backslashes() {
        let literal = |name: &str| SchemaName::new(name).unwrap().literal("events");
        assert_eq!(literal("outbox"), r#"E'"outbox".events'"#);
        assert_eq!(literal("o'b\\"), "E'\"o''b\\\\\".events'");
    }

    #[test]
    fn schema_name_that_looks_like_the_placeholder_is_not_expanded_again() {
        let schema = SchemaName::new("{schema}").unwrap();
        assert_eq!(&*schema.sql("SELECT 1 FROM {schema}.events"), "SELECT 1 FROM \"{schema}\".events");
    }

    #[test]
    fn placeholders_inside_quoted_identifiers_are_not_replaced() {
        let replacements = [("$1", "'{7}'"), ("{most}", "5")];
        for name in ["$1", "a\"$1", "{most}\"\"$1"] {
            let schema = SchemaName::new(name).unwrap();
            let statement = schema.sql("SELECT $1 FROM {schema}.events, {schema}.retries LIMIT {most}");
            let quoted = schema.quoted();
            let expected = format!("SELECT '{{7}}' FROM {quoted}.events, {quoted}.retries LIMIT 5");
            assert_eq!(filled(&statement, &replacements), expected);
        }
    }

    /// The SQL files under a directory of this crate, at any depth.
    fn sql_files(directory: &str) -> Vec<std::path::PathBuf> {
        let (mut pending, mut files) =
            (vec![std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join(directory)], Vec::new());
        while let Some(path) = pending.pop() {
            if path.is_dir() {
                pending.extend(std::fs::read_dir(path).unwrap().map(|entry| entry.unwrap().path()));
            } else if path.extension().is_some_and(|extension| extension == "sql") {
                files.push(path);
            }
        }
        assert!(!files.is_empty(), "no SQL files in {directory}");
        files
    }

    /// Inside a string literal or a dollar-quoted string, a quote in the schema name could terminate the string.
    #[test]
    fn schema_placeholder_never_appears_inside_a_string_literal() {
        let mut seen = 0;
        for path in sql_files("src") {
            let text = std::fs::read_to_string(&path).unwrap();
            let lines: Vec<&str> = text.lines().map(|line| line.split("-- ").next().unwrap_or(line)).collect();
            let code = lines.join("\n");
            for (at, _) in code.match_indices(PLACEHOLDER) {
                let (before, after) = (&code[..at], &code[at + PLACEHOLDER.len()..]);
                let tags = before.matches("$roles$").count() + before.matches("$$").count();
                let inside = before.matches('\'').count() % 2 + tags % 2;
                assert!(inside == 0 && !after.starts_with('"'), "{} at byte {at}", path.display());
                seen += 1;
            }
        }
        assert!(seen > 20, "only {seen} placeholders seen: is the directory right?");
    }

    /// A database that does not use UTF-8 rejects a statement with a character outside its encoding, even in a comment.
    #[test]
    fn sql_files_contain_only_ascii() {
        for path in ["src", env!("MIGRATIONS_DIR")].into_iter().flat_map(sql_files) {
            assert!(std::fs::read(&path).unwrap().is_ascii(), "{}", path.display());
        }
    }
}
