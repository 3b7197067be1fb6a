//! Turns the `url` of a route or destination into the broker table that it stands for.
//!
//! For example, `url = "kafka://localhost:9092?topic=events"` becomes a `[route.kafka]` table with the keys `brokers`
//! and `topic`. This happens while the configuration is still unparsed text in `MergedValues`, so both ways to
//! write a broker are parsed and validated alike.
//!
//! An option can also be set as a key outside the URL. The one with the higher precedence then applies. Setting it in
//! both with equal precedence is an error.
//!
//! The URL can also come from a file, as `url_file`, so that its credentials can be rotated without a restart.
//! `MergedValues` holds only fixed text, so such a credential is first added and validated like any other option. After
//! parsing, a [`ReloadingCredential`] replaces the fixed value.

use std::cmp::Ordering;

use outbox_core::SecretSource;

use super::keys::Value;
use super::merged::MergedValues;
use super::path::{KeyPath, Scope};
use super::raw::RawEntry;
use super::resolve::{self, ParsedEntry, ParsedValues};
use super::table::{Broker, Support};
use super::url_file::{UrlFile, is_credential};
use super::{broker_url, layers};
use crate::admin::failure::problem::{InvalidInput, Origin};

/// The options that belong to the route rather than to its broker table.
const ROUTE_OPTIONS: [&str; 2] = ["format", "cloudevents_source"];

/// Replaces each URL in `merged` with one key for each of its options, and then parses all values with `resolve`.
pub(super) fn expand_and_resolve(merged: &mut MergedValues) -> (ParsedValues, Vec<InvalidInput>) {
    let mut credentials = Vec::new();
    for url in find_urls(merged) {
        merged.values.remove(&url.path);

        match url.expand(merged) {
            Ok(of_url) => credentials.extend(of_url),
            Err(problem) => merged.report_fatal(problem.at(&url.entry.origin)),
        }
    }

    let (mut values, problems) = resolve::resolve(merged);
    for ReloadingCredential { path, source, origin } in credentials {
        values.insert(path, ParsedEntry { value: Value::SecretFile(source), origin });
    }
    (values, problems)
}

fn find_urls(merged: &MergedValues) -> Vec<RouteUrl> {
    let mut urls = Vec::new();
    for (path, entry) in &merged.values {
        // A destination's keys have the same names as a route's. If a custom publisher has taken the name `url` for its
        // table, the registry has no such key.
        let is_url = matches!(path.key.as_str(), "route.url" | "route.url_file") && merged.registry.has_key(&path.key);
        if is_url && let Some(scope) = path.scope() {
            urls.push(RouteUrl { scope, path: path.clone(), entry: entry.clone() });
        }
    }
    urls
}

/// A `url` or `url_file` key, before it is parsed.
struct RouteUrl {
    /// The route or destination that has the key.
    scope: Scope,
    path: KeyPath,
    entry: RawEntry,
}

/// An option of a `url_file` that is read from the file again on each use.
struct ReloadingCredential {
    /// The key that the option has become, such as `route[0].kafka.password`.
    path: KeyPath,
    source: SecretSource,
    origin: Origin,
}

impl RouteUrl {
    /// Adds the URL's broker and options to `merged`. Returns the credentials among them that must be reloaded.
    fn expand(&self, merged: &mut MergedValues) -> Result<Vec<ReloadingCredential>, InvalidInput> {
        // Both keys parse to text: `url` to its value, and `url_file` to the content of the file.
        let value = resolve::parse_entry(&merged.registry, &self.path, &self.entry)?;
        let url_text = value.read_text().unwrap_or_default();
        let options = broker_url::parse(&url_text).map_err(|problem| self.invalid(problem))?;

        let broker = self.builtin_broker(merged, options.broker)?;
        self.refuse_destinations(merged)?;
        merged.choose_broker(self.scope, broker.name, &self.entry.origin);

        let file = match value {
            Value::SecretFile(source) => {
                Some(UrlFile::new(self.path.clone(), broker, source, url_text, options.clone()))
            }
            _ => None,
        };

        let mut credentials = Vec::new();
        for (name, text) in options.values {
            credentials.extend(self.add_option(merged, broker, file.as_ref(), &name, text)?);
        }
        Ok(credentials)
    }

    /// Returns the broker that the URL names. It must be built in, because the URL's options become its keys.
    fn builtin_broker(&self, merged: &MergedValues, name: &str) -> Result<&'static Broker, InvalidInput> {
        let refusal = || self.invalid(format!("a `{name}` URL works only within a Rust program"));

        // A `memory:` URL parses, but the binary has no such broker.
        let broker = merged.registry.broker(name).ok_or_else(refusal)?;
        match broker.support {
            Support::Enabled { .. } | Support::Disabled => Ok(broker),
            // A custom publisher has replaced the built-in broker, and has other keys.
            Support::Custom(_) => Err(refusal()),
        }
    }

    /// A route with destinations has no broker itself, so the URL needs a `[[route.destination]]` of its own.
    fn refuse_destinations(&self, merged: &MergedValues) -> Result<(), InvalidInput> {
        if merged.destinations_of(self.scope).next().is_some() {
            return Err(self.invalid("can't be combined with destinations").remedy("move it into one of its own"));
        }
        Ok(())
    }

    /// Adds one option of the URL as a key, unless that key is also set with a higher precedence. If the option is a
    /// credential and the URL came from `file`, also returns its reloading value.
    fn add_option(
        &self,
        merged: &mut MergedValues,
        broker: &Broker,
        file: Option<&UrlFile>,
        written_name: &str,
        text: String,
    ) -> Result<Option<ReloadingCredential>, InvalidInput> {
        let route_table = self.scope.table();
        let broker_table = route_table.child(broker.name);
        let table = if ROUTE_OPTIONS.contains(&written_name) { route_table } else { broker_table };

        let path = table.child(written_name);
        let Some(definition) = merged.registry.find(&path.key) else {
            return Err(self.unknown_option(broker, written_name));
        };

        // `password` and `password_file` are one setting, whose canonical name is `password`.
        let canonical_name = definition.key.name;
        if !self.outranks(merged, &table.child(canonical_name))? {
            return Ok(None);
        }

        let origin = self.entry.origin.clone();
        layers::add_url_option(merged, path.clone(), text, origin.clone());

        // Credentials are reloaded from the URL's file, except one such as `password_file`, which has its own.
        let is_reloaded = is_credential(definition.key) && !definition.is_file_form;
        match file {
            Some(file) if is_reloaded => {
                Ok(Some(ReloadingCredential { path, source: file.option(canonical_name), origin }))
            }
            _ => Ok(None),
        }
    }

    /// Whether the URL takes precedence over the key at `path`, or its `_file` form, if one is set. Fails if their
    /// precedence is equal.
    fn outranks(&self, merged: &MergedValues, path: &KeyPath) -> Result<bool, InvalidInput> {
        let Some((other_path, other)) = merged.find_either_form(path) else { return Ok(true) };

        match self.entry.origin.precedence().cmp(&other.origin.precedence()) {
            Ordering::Greater => Ok(true),
            Ordering::Less => Ok(false),
            Ordering::Equal => Err(self.invalid(format!("contradicts `{other_path}`, which is set in the same place"))),
        }
    }

    fn unknown_option(&self, broker: &Broker, name: &str) -> InvalidInput {
        let known = broker.keys.iter().map(|key| key.name).chain(ROUTE_OPTIONS);
        self.invalid(format!("a publisher has no option `{name}`")).nearest(name, known)
    }

    fn invalid(&self, problem: impl Into<String>) -> InvalidInput {
        InvalidInput::new(self.path.to_string(), problem)
    }
}
