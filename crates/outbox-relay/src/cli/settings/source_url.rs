//! The parsed `url` of a consumer's source, and the values that take the place of its options.
//!
//! An option can also be set as a key of the source's broker table, such as `[consumer.source.nats]`. The one with the higher
//! precedence then applies.

use std::cmp::Ordering;
use std::collections::BTreeMap;

use super::broker_url;
use super::keys::Value;
use super::lookup::Lookup;
use super::path::KeyPath;
use super::raw::{Raw, RawEntry};
use super::resolve::{self, ParsedEntry};
use crate::admin::failure::problem::{InvalidInput, Origin};
use crate::url::parse::BrokerOptions;

pub(super) struct SourceUrl<'a> {
    lookup: &'a Lookup<'a>,
    /// The `url` key, such as `consumer[0].source[1].url`.
    url_key: KeyPath,
    /// The table of the URL's broker, such as `consumer[0].source[1].nats`. It need not exist.
    broker_table: KeyPath,
    options: BrokerOptions,
}

impl<'a> SourceUrl<'a> {
    /// Parses `text`, the URL of the source at `source_path`.
    pub(super) fn parse(lookup: &'a Lookup<'a>, source_path: &KeyPath, text: &str) -> Result<Self, InvalidInput> {
        let url_key = source_path.child("url");
        let options = broker_url::parse(text).map_err(|problem| lookup.problem(&url_key, problem))?;
        Ok(Self { lookup, url_key, broker_table: source_path.child(options.broker), options })
    }

    pub(super) const fn broker(&self) -> &'static str {
        self.options.broker
    }

    /// Whether the URL has a higher precedence than this value.
    pub(super) fn outranks(&self, entry: &ParsedEntry) -> bool {
        self.origin().precedence() > entry.origin.precedence()
    }

    /// Returns the values that replace or add to the URL's options, by name. They come from the secret files that the
    /// URL names, and from `table`, the keys that are set in the broker table.
    pub(super) fn overrides(
        &self,
        table: BTreeMap<&'static str, &ParsedEntry>,
    ) -> Result<BTreeMap<&'static str, Value>, InvalidInput> {
        let secrets = self.read_secret_files()?;

        let mut from_table = BTreeMap::new();
        for (name, entry) in table {
            let is_in_url = self.options.values.contains_key(name) || secrets.contains_key(name);
            if !is_in_url || self.table_wins(name, entry)? {
                from_table.insert(name, entry.value.clone());
            }
        }

        let mut overrides = secrets;
        overrides.extend(from_table);
        Ok(overrides)
    }

    /// Decides an option that both the URL and the table set. Fails if they have the same precedence.
    fn table_wins(&self, name: &str, in_table: &ParsedEntry) -> Result<bool, InvalidInput> {
        match in_table.origin.precedence().cmp(&self.origin().precedence()) {
            Ordering::Greater => Ok(true),
            Ordering::Less => Ok(false),
            Ordering::Equal => {
                let other = self.broker_table.child(name);
                Err(self.invalid(format!("contradicts `{other}`, which is set in the same place")))
            }
        }
    }

    /// Reads the file of each `<secret>_file` option. For `password_file=/run/secret`, the result has the name
    /// `password`, with a value that reads that file.
    fn read_secret_files(&self) -> Result<BTreeMap<&'static str, Value>, InvalidInput> {
        let mut secrets = BTreeMap::new();
        for (option, value) in &self.options.values {
            let Some(secret) = self.secret_named_by(option) else { continue };
            if self.options.values.contains_key(secret) {
                return Err(self.invalid(format!("has both `{secret}` and `{option}`")));
            }

            secrets.insert(secret, self.read_secret_file(option, value)?);
        }
        Ok(secrets)
    }

    /// Returns `password` for `password_file`, and `None` for an option that is not the file of a secret.
    fn secret_named_by(&self, option: &str) -> Option<&'static str> {
        // Options are defined as the keys of the broker table.
        let definition = self.lookup.merged.registry.find(&self.broker_table.child(option).key)?;
        if definition.is_file_form { Some(definition.key.name) } else { None }
    }

    /// Reads and validates a secret file, in the same way as if the broker table had this option as a key.
    fn read_secret_file(&self, option: &str, file_name: &str) -> Result<Value, InvalidInput> {
        let entry = RawEntry { raw: Raw::UrlOption(file_name.to_owned()), origin: self.origin().clone() };
        resolve::parse_entry(&self.lookup.merged.registry, &self.broker_table.child(option), &entry)
    }

    fn origin(&self) -> &Origin {
        self.lookup.origin(&self.url_key)
    }

    fn invalid(&self, problem: String) -> InvalidInput {
        self.lookup.problem(&self.url_key, problem)
    }
}
