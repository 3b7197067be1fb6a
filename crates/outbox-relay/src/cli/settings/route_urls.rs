//! Turns the `url` of a route or destination into the broker table that it stands for.
//!
//! For example, `url = "kafka://localhost:9092?topic=events"` becomes a `[route.kafka]` table with the keys `brokers`
//! and `topic`. This happens while the configuration is still unparsed text in `MergedValues`, so both ways to
//! write a broker are parsed and validated alike.
//!
//! An option can also be set as a key outside the URL. The one with the higher *precedence* then applies: a flag
//! overrides a variable, which overrides the file. Setting it in both with equal precedence is an error.
//!
//! The URL can also come from a file, as `url_file`. Its credentials are then read from the file again on each use, so
//! that they can be rotated without a restart.

use std::cmp::Ordering;
use std::sync::{Arc, Mutex, PoisonError};

use outbox_core::SecretSource;

use super::keys::{Key, Value, parse_url};
use super::layers::{MergedValues, Raw, RawEntry};
use super::path::{KeyPath, Scope};
use super::registry::Definition;
use super::resolve::{self, ParsedEntry, ParsedValues};
use super::table::{Broker, Support};
use crate::admin::failure::problem::{InvalidInput, Origin};
use crate::url::parse::BrokerOptions;

/// The options that belong to the route rather than to its broker table.
const ROUTE_OPTIONS: [&str; 2] = ["format", "cloudevents_source"];

/// The options that are not secrets but are rotated together with one, as a user name is with its password.
const LOGINS: [&str; 4] = ["user", "username", "access_key_id", "oauth_client_id"];

/// The credentials of `url_file` keys, as values that read the file again on each use.
type ReloadableCredentials = ParsedValues;

/// Replaces each URL in `merged` with one key for each of its options, and then parses all values with `resolve`.
pub(super) fn expand_and_resolve(merged: &mut MergedValues) -> (ParsedValues, Vec<InvalidInput>) {
    let paths: Vec<KeyPath> = merged.values.keys().filter(|path| is_route_url(merged, path)).cloned().collect();

    let mut all_credentials = ReloadableCredentials::new();
    for path in paths {
        // Neither fails: the path was just taken from `values`, and a route's key is always stored with its index.
        let Some(entry) = merged.values.remove(&path) else { continue };
        let Some(scope) = path.scope() else { continue };

        match expand_url(merged, scope, &path, &entry) {
            Ok(credentials) => all_credentials.extend(credentials),
            Err(problem) => merged.report_fatal(problem.at(&entry.origin)),
        }
    }

    // `merged` can hold only fixed text, so the credentials of a `url_file` are parsed as constants. Replace those with
    // the values that reload.
    let (mut values, problems) = resolve::resolve(merged);
    values.extend(all_credentials);
    (values, problems)
}

/// Whether the path is the URL of a route or destination. A destination's keys have the same names as a route's.
fn is_route_url(merged: &MergedValues, path: &KeyPath) -> bool {
    // A custom publisher may have taken the name `url` for its table. The registry then has no such key.
    matches!(path.key.as_str(), "route.url" | "route.url_file") && merged.registry.has_key(&path.key)
}

/// Expands the URL at `path`, which belongs to the route or destination `scope`.
fn expand_url(
    merged: &mut MergedValues,
    scope: Scope,
    path: &KeyPath,
    entry: &RawEntry,
) -> Result<ReloadableCredentials, InvalidInput> {
    let value = resolve::parse_entry(&merged.registry, path, entry)?;
    let text = value.read_text().unwrap_or_default();
    let url = parse_url(&text).map_err(|problem| invalid(path, problem))?;

    // A URL needs a built-in broker whose keys its options can become. `memory:` has none, and a custom publisher that
    // has replaced a broker has keys of its own.
    let broker = match merged.registry.broker(url.broker) {
        Some(broker) if !matches!(broker.support, Support::Custom(_)) => broker,
        _ => return Err(invalid(path, format!("a `{}` URL works only within a Rust program", url.broker))),
    };

    // A route with destinations has no broker itself, so the URL needs a `[[route.destination]]` of its own.
    if merged.destinations_of(scope).next().is_some() {
        return Err(invalid(path, "can't be combined with destinations").remedy("move it into one of its own"));
    }
    merged.choose_broker(scope, broker.name, &entry.origin);

    let file = match value {
        Value::SecretFile(source) => {
            let file = UrlFile { path: path.clone(), broker, source, text, url: url.clone() };
            Some(Arc::new(Mutex::new(file)))
        }
        _ => None,
    };

    let credentials = ReloadableCredentials::new();
    let mut expansion = Expansion { scope, path, origin: &entry.origin, broker, file, credentials };
    for (name, text) in url.values {
        expansion.add_option(merged, &name, text)?;
    }
    Ok(expansion.credentials)
}

/// A URL whose options are being added to the configuration.
struct Expansion<'a> {
    scope: Scope,
    /// The path of the URL's key.
    path: &'a KeyPath,
    origin: &'a Origin,
    broker: &'static Broker,
    /// Set if the URL was given as `url_file`. All of the URL's credentials share it.
    file: Option<Arc<Mutex<UrlFile>>>,
    /// The options so far that are reloaded from `file`.
    credentials: ReloadableCredentials,
}

impl Expansion<'_> {
    /// Adds one option of the URL as a key, unless that key is also set with a higher precedence.
    fn add_option(&mut self, merged: &mut MergedValues, name: &str, text: String) -> Result<(), InvalidInput> {
        let table = if ROUTE_OPTIONS.contains(&name) { self.scope.table() } else { self.scope.path(self.broker.name) };
        let option_path = table.child(name);
        let Some(Definition { key, is_file_form }) = merged.registry.find(&option_path.key) else {
            let known = self.broker.keys.iter().map(|key| key.name).chain(ROUTE_OPTIONS);
            return Err(invalid(self.path, format!("a publisher has no option `{name}`")).nearest(name, known));
        };

        // `password` and `password_file` are one setting, so look for others under the name without `_file`.
        let base_path = table.child(key.name);
        if self.choose_winner(merged, &base_path)? == Winner::KeyOutsideUrl {
            return Ok(());
        }

        // An option such as `password_file` names a file of its own, and is reloaded from that one instead.
        if let Some(file) = &self.file
            && is_credential(key)
            && !is_file_form
        {
            let value = Value::SecretFile(reloaded_option(Arc::clone(file), key.name));
            self.credentials.insert(option_path.clone(), ParsedEntry { value, origin: self.origin.clone() });
        }

        // Add the option as if a variable had set its key: as text, which replaces any value of a lower precedence.
        let entry = RawEntry { raw: Raw::Untyped(text), origin: self.origin.clone() };
        merged.add_layer(vec![(option_path, entry)]);
        Ok(())
    }

    /// Compares the URL's precedence with that of the key at `base_path`, or of its `_file` form, if one is set. Fails
    /// if they are equal.
    fn choose_winner(&self, merged: &MergedValues, base_path: &KeyPath) -> Result<Winner, InvalidInput> {
        let Some((other_path, other)) = merged.find_either_form(base_path) else { return Ok(Winner::Url) };

        match self.origin.precedence().cmp(&other.origin.precedence()) {
            Ordering::Greater => Ok(Winner::Url),
            Ordering::Less => Ok(Winner::KeyOutsideUrl),
            Ordering::Equal => {
                Err(invalid(self.path, format!("contradicts `{other_path}`, which is set in the same place")))
            }
        }
    }
}

/// Where the value of an option comes from.
#[derive(PartialEq, Eq)]
enum Winner {
    Url,
    KeyOutsideUrl,
}

fn invalid(path: &KeyPath, problem: impl Into<String>) -> InvalidInput {
    InvalidInput::new(path.to_string(), problem)
}

fn is_credential(key: &Key) -> bool {
    key.is_secret() || LOGINS.contains(&key.name)
}

/// Returns a source that reads the file again each time the option is used.
fn reloaded_option(file: Arc<Mutex<UrlFile>>, name: &'static str) -> SecretSource {
    SecretSource::new(move || {
        let mut file = file.lock().unwrap_or_else(PoisonError::into_inner);
        file.reload();
        file.url.values.get(name).cloned().unwrap_or_default()
    })
}

/// A `url_file`, whose credentials can change while the relay runs.
///
/// The relay derived its settings from the URL's other options at startup, so a change to any of those is refused.
struct UrlFile {
    path: KeyPath,
    broker: &'static Broker,
    source: SecretSource,
    /// The content that was last loaded or refused.
    text: String,
    /// The last URL that was accepted.
    url: BrokerOptions,
}

impl UrlFile {
    /// Reads the file, and accepts its URL if only credentials have changed. Otherwise logs an error, once per change.
    fn reload(&mut self) {
        let text = self.source.current();
        if text == self.text {
            return;
        }

        match BrokerOptions::from_url(&text) {
            Ok(url) if self.without_credentials(&url) == self.without_credentials(&self.url) => self.url = url,
            // A URL that no longer parses is refused in the same way.
            _ => tracing::error!(
                key = %self.path,
                "more than the credentials has changed, so the file was not loaded; run `outbox-relay check`, and restart"
            ),
        }
        self.text = text;
    }

    /// Blanks the values of the credentials but keeps their names, so that adding or removing one counts as a change.
    fn without_credentials(&self, url: &BrokerOptions) -> BrokerOptions {
        let mut url = url.clone();
        for key in self.broker.keys.iter().filter(|key| is_credential(key)) {
            url.values.entry(key.name.to_owned()).and_modify(String::clear);
        }
        url
    }
}
