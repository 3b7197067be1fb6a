//! Works out which broker a consumer's source receives from, and with which options.
//!
//! Options can come from three places, which [`SourceAddress`] combines:
//!
//! - the source's `url`, such as `nats://localhost?stream=EVENTS`;
//! - a secret file that an option of that URL names, such as `password_file=/run/secret`;
//! - the source's broker table, such as `[source.nats]`.
//!
//! If the URL and the table set the same option, the one with the higher *precedence* applies: `--set` overrides an
//! environment variable, which overrides the configuration file. Setting it in both with equal precedence is an error.

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::fmt;

use outbox_core::ConfigError;

use super::keys::{Value, parse_url};
use super::layers::{Raw, RawEntry};
use super::lookup::Lookup;
use super::path::KeyPath;
use super::resolve::{self, ParsedEntry};
use super::source_keys;
use crate::admin::failure::problem::{InvalidInput, list};
use crate::url::parse::{self, BrokerOptions};

const EXAMPLE_URL: &str = "nats://localhost?stream=EVENTS&consumer=billing";

/// The broker and options of a source. Secrets that come from files are read again on each use.
#[derive(Clone)]
pub(crate) struct SourceAddress {
    /// Where the source is in the configuration, such as `consumer[0].source[1]`, for errors.
    source_path: KeyPath,
    broker: &'static str,
    /// The value of `url` or `url_file`. `None` if the source has only a broker table.
    url: Option<Value>,
    /// The options from the broker table and from secret files. They replace the URL's options of the same name.
    overrides: BTreeMap<&'static str, Value>,
}

impl SourceAddress {
    /// Reads the address of the source at `source_path`. Returns `None` if it is invalid.
    pub(super) fn read(lookup: &Lookup<'_>, source_path: &KeyPath, problems: &mut Vec<InvalidInput>) -> Option<Self> {
        // An invalid value has already been reported.
        if lookup.is_invalid(&source_path.child("url")) {
            return None;
        }

        match Self::combine(lookup, source_path) {
            Ok(address) => Some(address),
            Err(problem) => {
                problems.push(problem);
                None
            }
        }
    }

    /// Merges the URL, its secret files and the broker table.
    fn combine(lookup: &Lookup<'_>, source_path: &KeyPath) -> Result<Self, InvalidInput> {
        let url_path = source_path.child("url");
        let url = lookup.value(&url_path);
        let parsed_url = match url.as_ref().and_then(Value::read_text) {
            Some(text) => Some(parse_url(&text).map_err(|problem| lookup.problem(&url_path, problem))?),
            None => None,
        };

        // Without a URL, this is the precedence of a default, which is the lowest.
        let url_precedence = lookup.origin(&url_path).precedence();
        let broker = only_broker(lookup, source_path, parsed_url.as_ref(), url_precedence)?;

        let url_options = parsed_url.map(|options| options.values).unwrap_or_default();
        let secrets = read_secret_files(lookup, source_path, broker, &url_options)?;

        let mut overrides = secrets.clone();
        for (name, table_entry) in keys_in_broker_table(lookup, source_path, broker) {
            let is_in_url = url_options.contains_key(name) || secrets.contains_key(name);
            if is_in_url {
                match url_precedence.cmp(&table_entry.origin.precedence()) {
                    Ordering::Greater => continue, // the URL wins
                    Ordering::Less => {}           // the table wins
                    Ordering::Equal => {
                        let other = source_path.child(broker).child(name);
                        let problem = format!("contradicts `{other}`, which is set in the same place");
                        return Err(lookup.problem(&url_path, problem));
                    }
                }
            }
            overrides.insert(name, table_entry.value.clone());
        }

        Ok(Self { source_path: source_path.clone(), broker, url, overrides })
    }

    /// Returns the combined options. Reads each secret file again, so the result has its current content.
    pub(crate) fn read_options(&self) -> parse::Result<BrokerOptions> {
        let mut options = match self.url.as_ref().and_then(Value::read_text) {
            Some(text) => BrokerOptions::from_url(&text)?,
            None => BrokerOptions::new(self.broker, BTreeMap::new()),
        };

        for (&name, value) in &self.overrides {
            // The value replaces both forms of the URL's option, such as `password` and `password_file`.
            options.values.remove(&format!("{name}_file"));
            if let Some(text) = value.read_text() {
                options.values.insert(name.to_owned(), text);
            }
        }
        Ok(options)
    }

    /// Attributes an error of the subscriber to the `url` key, or to a key of the broker table. A secret that the URL
    /// names by its file counts as a key of the table.
    pub(crate) fn attribute_to_key(&self, error: ConfigError) -> InvalidInput {
        let is_written_in_url = self.url.is_some() && !self.overrides.contains_key(&*error.field);
        if is_written_in_url {
            let problem = if error.field == "url" { error.problem } else { format!("option {error}") };
            InvalidInput::new(self.source_path.child("url").to_string(), problem)
        } else {
            InvalidInput::new(self.source_path.child(self.broker).child(&error.field).to_string(), error.problem)
        }
    }
}

/// Omits the values, which may contain secrets.
impl fmt::Debug for SourceAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SourceAddress").field("broker", &self.broker).finish_non_exhaustive()
    }
}

/// Returns the broker that the URL or a broker table names, and fails unless there is exactly one.
///
/// Tables with a lower precedence than the URL are ignored, so a URL in an environment variable replaces the broker in
/// the configuration file.
fn only_broker(
    lookup: &Lookup<'_>,
    source_path: &KeyPath,
    parsed_url: Option<&BrokerOptions>,
    url_precedence: u8,
) -> Result<&'static str, InvalidInput> {
    let mut brokers = Vec::new();
    if let Some(options) = parsed_url {
        brokers.push(options.broker);
    }
    for (name, _) in source_keys::BY_BROKER {
        let keys = keys_in_broker_table(lookup, source_path, name);
        let is_set = keys.values().any(|parsed| parsed.origin.precedence() >= url_precedence);
        if is_set && !brokers.contains(&name) {
            brokers.push(name);
        }
    }

    match brokers[..] {
        [] => Err(lookup.missing(&source_path.child("url"), EXAMPLE_URL)),
        // This URL parses, but it would need a publisher in the same process, which the binary cannot have.
        ["memory"] => {
            Err(lookup.problem(&source_path.child("url"), "`memory:` works only within a Rust program; use a broker"))
        }
        [name] => Ok(name),
        _ => Err(InvalidInput::new(source_path.to_string(), format!("names several brokers: {}", list(&brokers)))),
    }
}

/// Reads the file of each `<secret>_file` option of the URL. For `password_file=/run/secret`, the result has the name
/// `password`, with a value that reads that file.
fn read_secret_files(
    lookup: &Lookup<'_>,
    source_path: &KeyPath,
    broker: &str,
    url_options: &BTreeMap<String, String>,
) -> Result<BTreeMap<&'static str, Value>, InvalidInput> {
    let registry = &lookup.merged.registry;
    let url_path = source_path.child("url");

    let mut secrets = BTreeMap::new();
    for (option_name, file_name) in url_options {
        // An option has the same definition as the key of its name in the broker table.
        let option_path = source_path.child(broker).child(option_name);
        let secret_name = match registry.find(&option_path.key) {
            Some(definition) if definition.is_file_form => definition.key.name,
            _ => continue,
        };
        if url_options.contains_key(secret_name) {
            return Err(lookup.problem(&url_path, format!("has both `{secret_name}` and `{option_name}`")));
        }

        // Parse it as that key, which reads and validates the file.
        let entry = RawEntry { raw: Raw::Untyped(file_name.clone()), origin: lookup.origin(&url_path).clone() };
        secrets.insert(secret_name, resolve::parse_entry(registry, &option_path, &entry)?);
    }
    Ok(secrets)
}

/// Returns the keys that are set in the source's table for `broker`, by name.
fn keys_in_broker_table<'a>(
    lookup: &Lookup<'a>,
    source_path: &KeyPath,
    broker: &str,
) -> BTreeMap<&'static str, &'a ParsedEntry> {
    // The registry lists the keys of all brokers by their full names, such as `source.nats.stream`.
    let prefix = format!("source.{broker}.");

    let mut keys = BTreeMap::new();
    for (full_name, key) in lookup.merged.registry.source_paths() {
        if full_name.starts_with(&prefix)
            && let Some(parsed) = lookup.values.get(&source_path.with_key(full_name))
        {
            keys.insert(key.name, parsed);
        }
    }
    keys
}
