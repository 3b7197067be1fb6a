//! Works out which broker a consumer's source receives from, and with which options.
//!
//! Options can come from three places, which [`SourceAddress`] combines:
//!
//! - the source's `url`, such as `nats://localhost?stream=EVENTS`;
//! - a secret file that an option of that URL names, such as `password_file=/run/secret`;
//! - the source's broker table, such as `[consumer.source.nats]`.
//!
//! If the URL and the table set the same option, the one with the higher precedence applies. Setting it in both with
//! equal precedence is an error.

use std::collections::BTreeMap;
use std::fmt;

use outbox_core::ConfigError;

use super::keys::Value;
use super::lookup::Lookup;
use super::path::KeyPath;
use super::resolve::ParsedEntry;
use super::source_keys;
use super::source_url::SourceUrl;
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
        let url_value = lookup.value(&source_path.child("url"));
        let url = match url_value.as_ref().and_then(Value::read_text) {
            Some(text) => Some(SourceUrl::parse(lookup, source_path, &text)?),
            None => None,
        };

        let broker = only_broker(lookup, source_path, url.as_ref())?;
        let table = keys_in_broker_table(lookup, source_path, broker);
        let overrides = match &url {
            Some(url) => url.overrides(table)?,
            None => table.into_iter().map(|(name, entry)| (name, entry.value.clone())).collect(),
        };

        Ok(Self { source_path: source_path.clone(), broker, url: url_value, overrides })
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
            if let Some(text) = value.read_as_url_option() {
                options.values.insert(name.to_owned(), text);
            }
        }
        Ok(options)
    }

    /// Turns an error of the subscriber, which names an option, into a problem with the key that the user must change.
    /// If the option `stream` "is missing", that is one of:
    ///
    /// - `consumer[0].source[0].url: option stream: is missing`, if the source has a URL and nothing overrides that
    ///   option;
    /// - `consumer[0].source[0].nats.stream: is missing` otherwise.
    pub(crate) fn problem_at_key(&self, error: ConfigError) -> InvalidInput {
        let ConfigError { field: option, problem, .. } = error;

        let blames_url = self.url.is_some() && !self.overrides.contains_key(&*option);
        if !blames_url {
            return InvalidInput::new(self.source_path.child(self.broker).child(&option).to_string(), problem);
        }

        let is_about_whole_url = option == "url";
        let problem = if is_about_whole_url { problem } else { format!("option {option}: {problem}") };
        InvalidInput::new(self.source_path.child("url").to_string(), problem)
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
    url: Option<&SourceUrl<'_>>,
) -> Result<&'static str, InvalidInput> {
    let mut brokers = Vec::new();
    if let Some(url) = url {
        brokers.push(url.broker());
    }

    for name in source_keys::broker_names() {
        let table = keys_in_broker_table(lookup, source_path, name);
        let is_in_effect = match url {
            Some(url) => table.values().any(|entry| !url.outranks(entry)),
            None => !table.is_empty(),
        };
        if is_in_effect && !brokers.contains(&name) {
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

/// Returns the keys that are set in the source's table for `broker`, by name.
fn keys_in_broker_table<'a>(
    lookup: &Lookup<'a>,
    source_path: &KeyPath,
    broker: &str,
) -> BTreeMap<&'static str, &'a ParsedEntry> {
    let table_path = source_path.child(broker);

    let mut keys = BTreeMap::new();
    for key in lookup.merged.registry.keys_of_source_broker(broker) {
        if let Some(entry) = lookup.values.get(&table_path.child(key.name)) {
            keys.insert(key.name, entry);
        }
    }
    keys
}
