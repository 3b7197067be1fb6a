//! Lets a custom binary add its own publisher, which is then configured like a built-in broker.
//!
//! `Cli::publisher` takes a config type and a constructor. This module turns them into a `Broker`, the entry that
//! describes a broker's table `[route.<name>]` to the configuration loader. Each field of the config type becomes a key
//! of that table. The entry holds `'static` data, like those of the built-in brokers, so its parts are leaked.

mod fields;
mod secret;

use std::fmt;
use std::sync::Arc;

use outbox_core::Publisher;
use outbox_core::wire::Format;
use serde::de::DeserializeOwned;

pub use self::secret::Secret;
use crate::HandlerError;
use crate::admin::failure::{CommandError, with_causes};
use crate::cli::settings::keys::{Key, KeyDefault, Kind, Place, key};
use crate::cli::settings::table::{Broker, BuildResult, Factory, Support};
use crate::cli::settings::{self, InvalidInput, Table, table_secrets};
use crate::url::options;

type Constructor<C> = Box<dyn Fn(C, Format) -> Result<Arc<dyn Publisher>, HandlerError> + Sync>;

/// Returns the entry for `[route.<name>]`. It lives as long as the process, like those that are compiled in.
pub(crate) fn broker<C: DeserializeOwned + 'static>(
    name: &'static str,
    formats: Formats,
    build: Constructor<C>,
) -> Result<Broker, &'static str> {
    // Environment variables must be able to name the table.
    if !is_snake_case(name) || settings::is_reserved_publisher_name(name) {
        return Err("the name must be in lowercase snake case, and must not be a key of `[[route]]`");
    }
    let Some(field_names) = fields::names::<C>() else {
        return Err("the config type must be a struct with named fields and without `flatten`");
    };

    let place = Place::Section(format!("route.{name}").leak());
    // These keys have no default and no description, because they are not on the reference page.
    let keys: Vec<Key> =
        field_names.iter().map(|field| key(place, field, kind_of::<C>(field), KeyDefault::Described(""), "")).collect();
    let url_keys: Vec<&str> =
        keys.iter().filter(|key| matches!(key.kind, Kind::SecretUrl)).map(|key| key.name).collect();

    // The publisher's logs should follow `log.level`. Its crate is taken to be the one that defines the config type.
    let crate_name = std::any::type_name::<C>().split("::").next();

    Ok(Broker {
        name,
        keys: keys.leak(),
        url_keys: url_keys.leak(),
        log_targets: Vec::from_iter(crate_name).leak(),
        messaging_system: name,
        support: Support::Custom(Box::leak(Box::new(Custom { formats, build }))),
        ..Broker::DEFAULTS
    })
}

/// The table that `init` writes.
pub(crate) fn template(broker: &Broker) -> String {
    let keys: String = broker.keys.iter().map(|key| format!("# {} =\n", key.name)).collect();
    format!("[route.{}]\n{keys}", broker.name)
}

/// The message formats that a custom publisher supports.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Formats {
    Plain,
    All,
}

struct Custom<C> {
    formats: Formats,
    build: Constructor<C>,
}

impl<C: DeserializeOwned> Factory for Custom<C> {
    fn validate(&self, table: &Table) -> Result<(), CommandError> {
        config::<C>(table).map(drop)
    }

    fn supports_formats(&self) -> bool {
        self.formats == Formats::All
    }

    fn build(&self, table: &Table, format: &Format) -> BuildResult {
        let config = config(table)?;

        (self.build)(config, format.clone()).map_err(|error| {
            let detail = table_secrets::redactor(table).redact(&with_causes(&*error));
            CommandError::Failed(format!("{}: {detail}", table.path()))
        })
    }
}

impl<C> fmt::Debug for Custom<C> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(std::any::type_name::<C>())
    }
}

/// Deserializes the config type from the table's current values.
fn config<C: DeserializeOwned>(table: &Table) -> Result<C, CommandError> {
    let mut values = Vec::new();
    for key in table.definition().keys {
        if let Some(text) = table.read_text(key.name) {
            values.push((key.name, text));
        }
    }

    options::parse(values.iter().map(|(name, text)| (*name, text.as_str())), &[]).map_err(|error| {
        let key = format!("{}.{}", table.path(), error.field);
        let problem = table_secrets::redactor(table).redact(&error.problem);
        CommandError::Config(vec![InvalidInput::new(key, problem)])
    })
}

fn is_snake_case(name: &str) -> bool {
    name.split('_').all(|word| !word.is_empty() && word.bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9')))
}

/// The kind of a field's key. A text field counts as a secret if its name suggests that it may hold one.
fn kind_of<C: DeserializeOwned>(field: &str) -> Kind {
    let is_url = ["url", "uri", "dsn"].iter().any(|suffix| field.ends_with(suffix));

    match fields::kind::<C>(field) {
        fields::Kind::Secret => Kind::Secret,
        fields::Kind::Text if is_url => Kind::SecretUrl,
        fields::Kind::Text if options::looks_secret(field) => Kind::Secret,
        _ => Kind::Any,
    }
}

#[cfg(test)]
mod tests;
