//! Parses each raw value as its key's definition says, and reports unknown keys and invalid values.
//!
//! This is the second step of loading, after `layers` has merged the file, the environment and `--set`. A value is
//! first converted to text, which checks its TOML type, and the key then parses that text. A secret can also be set
//! with `<key>_file`. Its file is then read here, and the value is stored under the plain key.

use std::collections::BTreeMap;

use super::keys::{Key, Kind, Value};
use super::merged::{BrokerTable, MergedValues};
use super::path::KeyPath;
use super::raw::{Raw, RawEntry};
use super::registry::{Definition, Registry};
use super::{secret_file, unknown_key};
use crate::admin::failure::problem::{InvalidInput, MAX_PROBLEMS, Origin, nearest};
use crate::url::options::without_value;

/// The values of all keys that were set, by path. The path of a secret never ends in `_file`.
pub(crate) type ParsedValues = BTreeMap<KeyPath, ParsedEntry>;

/// A valid value, and where it was set.
pub(crate) struct ParsedEntry {
    pub(crate) value: Value,
    pub(crate) origin: Origin,
}

impl ParsedEntry {
    /// Creates a text value with the origin "default". It is for a default that depends on other keys, and is
    /// therefore not in the key's definition.
    pub(super) fn from_default_text(text: &str) -> Self {
        Self { value: Value::Text(text.to_owned()), origin: Origin::Default }
    }
}

/// Parses every value and collects all problems.
pub(crate) fn resolve(merged: &MergedValues) -> (ParsedValues, Vec<InvalidInput>) {
    let mut problems = Vec::new();
    let refused_tables = refuse_unusable_brokers(merged, &mut problems);

    let mut values = ParsedValues::new();
    for (path, entry) in &merged.values {
        if problems.len() > MAX_PROBLEMS {
            break;
        }
        if refused_tables.iter().any(|table| table.contains(path)) {
            continue; // already reported for the whole table
        }

        match parse_entry(&merged.registry, path, entry) {
            Ok(value) => {
                values.insert(plain_path(&merged.registry, path), ParsedEntry { value, origin: entry.origin.clone() });
            }
            Err(problem) => problems.push(problem),
        }
    }
    (values, problems)
}

/// Returns the path under which a value is stored: that of the secret for a file form, and otherwise `path` itself.
fn plain_path(registry: &Registry, path: &KeyPath) -> KeyPath {
    let is_file_form = registry.find(&path.key).is_some_and(|definition| definition.is_file_form);
    if is_file_form { path.without_file_suffix() } else { path.clone() }
}

/// Parses one value. For the `_file` form of a secret, that is the file's content.
pub(super) fn parse_entry(registry: &Registry, path: &KeyPath, entry: &RawEntry) -> Result<Value, InvalidInput> {
    let Some(definition) = registry.find(&path.key) else {
        return Err(unknown_key::report(registry, path, &entry.origin));
    };

    parse_raw(definition, &entry.raw).map_err(|error| {
        let text = match &entry.raw {
            Raw::UrlOption(value) => without_value(&error.problem, value),
            _ => error.problem,
        };
        let mut problem = InvalidInput::new(path.to_string(), text).at(&entry.origin);
        problem.remedy = error.remedy;
        problem
    })
}

/// Reports and returns the tables whose broker is unknown or not compiled in.
fn refuse_unusable_brokers<'a>(merged: &'a MergedValues, problems: &mut Vec<InvalidInput>) -> Vec<&'a BrokerTable> {
    let mut refused = Vec::new();
    for (table, origin) in &merged.broker_tables {
        if problems.len() > MAX_PROBLEMS {
            break;
        }
        if let Some(problem) = merged.registry.check_broker(&table.path(), &table.name) {
            problems.push(problem.at(origin));
            refused.push(table);
        }
    }
    refused
}

/// A problem with a value, before it is attributed to a path.
struct ValueError {
    problem: String,
    remedy: Option<String>,
}

impl ValueError {
    fn new(problem: impl Into<String>) -> Self {
        Self { problem: problem.into(), remedy: None }
    }

    fn with_remedy(self, remedy: impl Into<String>) -> Self {
        Self { remedy: Some(remedy.into()), ..self }
    }
}

fn parse_raw(definition: Definition, raw: &Raw) -> Result<Value, ValueError> {
    let text = to_text(definition.key.kind, raw)?;
    if definition.is_file_form { parse_secret_file(definition.key, text) } else { parse_text(definition.key, &text) }
}

/// Converts a value to the text that the key's parser takes, or fails if its TOML type does not fit the key.
fn to_text(kind: Kind, raw: &Raw) -> Result<String, ValueError> {
    const NOT_A_LIST: &str = "must be a list of strings";
    const UNQUOTE: &str = "write it without quotes";

    match (raw, kind) {
        // Variables and flags have no type to check.
        (Raw::Untyped(text) | Raw::UrlOption(text), _) => Ok(text.clone()),

        (Raw::List(items), Kind::Patterns | Kind::List | Kind::Command) => {
            serde_json::to_string(items).map_err(|error| ValueError::new(error.to_string()))
        }
        (Raw::List(items), Kind::CommaSeparated) => Ok(items.join(",")),
        (Raw::List(_), _) => Err(ValueError::new("must be one value, not a list")),

        // What remains is a single value, whatever its type, so a key that needs a list refuses it.
        (_, Kind::List) => Err(ValueError::new(NOT_A_LIST)),
        (_, Kind::Patterns) => Err(ValueError::new(NOT_A_LIST).with_remedy("for example [\"order.*\", \"paid\"]")),

        (Raw::Boolean(switch), Kind::Switch) => Ok(switch.to_string()),
        (Raw::Boolean(_), _) => Err(ValueError::new("must be a quoted string, not a value of type boolean")),

        (Raw::String(_), Kind::Switch) => {
            Err(ValueError::new("must be `true` or `false`, not text").with_remedy(UNQUOTE))
        }
        (Raw::String(_), Kind::Number) => Err(ValueError::new("must be a number, not a string").with_remedy(UNQUOTE)),
        (Raw::String(text), _) => Ok(text.clone()),

        // The parsers of durations and sizes report the missing unit.
        (Raw::Integer(number), Kind::Number | Kind::Duration | Kind::OptionalDuration | Kind::Size) => {
            Ok(number.clone())
        }
        (Raw::Integer(_), _) => {
            Err(ValueError::new("must be a string, not a number").with_remedy("write it in quotes"))
        }

        (Raw::Table, _) => Err(ValueError::new("must be a value, not a table")),

        (Raw::OtherType(_), Kind::Command) => Err(ValueError::new(NOT_A_LIST)),
        (Raw::OtherType(name), Kind::Number) => {
            Err(ValueError::new(format!("must be a whole number, not a value of type {name}")))
        }
        (Raw::OtherType(name), _) => {
            Err(ValueError::new(format!("must be a quoted string, not a value of type {name}")))
        }
    }
}

/// Reads and validates the secret in `file`. The returned value reads the file again on each use, so that the secret
/// can be rotated.
fn parse_secret_file(key: &Key, file: String) -> Result<Value, ValueError> {
    let content =
        secret_file::read(&file).map_err(|problem| ValueError::new(format!("{} {problem}", describe_file(&file))))?;

    match parse_text(key, &content)? {
        Value::Text(initial) => Ok(Value::SecretFile(secret_file::source(file, initial))),
        // Every kind of secret parses to text, so this does not occur.
        other => Ok(other),
    }
}

fn parse_text(key: &Key, text: &str) -> Result<Value, ValueError> {
    if matches!(key.kind, Kind::Path)
        && let Err(error) = check_readable(text)
    {
        return Err(ValueError::new(format!("{} can't be read: {error}", describe_file(text))));
    }

    key.parse(text).map_err(|problem| ValueError { problem, remedy: suggest_choice(key, text) })
}

fn suggest_choice(key: &Key, text: &str) -> Option<String> {
    let Kind::Choice(words) = key.kind else { return None };
    let near = nearest(text, words.iter().copied())?;
    Some(format!("did you mean `{near}`?"))
}

/// Checks that a file is readable. Its content is read on each use.
fn check_readable(file_name: &str) -> std::io::Result<()> {
    let file = std::fs::File::open(file_name)?;
    if file.metadata()?.is_dir() {
        return Err(std::io::Error::other("it is a directory"));
    }
    Ok(())
}

/// Formats a file name for an error, hiding it if it could be a secret set in place of a path.
fn describe_file(name: &str) -> String {
    if outbox_tls::may_be_secret(name.as_ref()) { outbox_tls::HIDDEN_NAME.to_owned() } else { format!("`{name}`") }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::settings::keys::{self, Place, key};

    fn read(kind: Kind, raw: &Raw) -> Result<Value, String> {
        let key = key(Place::Section("table"), "name", kind, keys::KeyDefault::Described("none"), "");
        key.parse(&to_text(kind, raw).map_err(|error| error.problem)?)
    }

    #[test]
    fn list_setting_accepts_a_comma_separated_string_or_an_array() {
        for raw in [
            Raw::String("[::1]:1,b:2".to_owned()),
            Raw::List(vec!["[::1]:1".to_owned(), "b:2".to_owned()]),
            Raw::Untyped("[::1]:1,b:2".to_owned()),
            Raw::Untyped(r#"["[::1]:1", "b:2"]"#.to_owned()),
        ] {
            assert_eq!(read(Kind::CommaSeparated, &raw), Ok(Value::Text("[::1]:1,b:2".to_owned())), "{raw:?}");
        }
    }

    #[test]
    fn command_is_an_argument_list_and_never_a_shell_line() {
        let words = vec!["print".to_owned(), "a, b".to_owned()];
        for raw in [Raw::List(words.clone()), Raw::Untyped(r#"["print", "a, b"]"#.to_owned())] {
            assert_eq!(read(Kind::Command, &raw), Ok(Value::List(words.clone())));
        }
        for raw in
            [Raw::String("echo s3cret".to_owned()), Raw::Untyped("echo,s3cret".to_owned()), Raw::List(Vec::new())]
        {
            let problem = read(Kind::Command, &raw).unwrap_err();
            assert!(problem.contains("no shell") && !problem.contains("s3cret"), "{problem}");
        }
    }
}
