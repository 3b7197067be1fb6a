//! Loads typed settings from a TOML file, the environment and `--set`, in increasing precedence.
//!
//! `loading` runs three steps, each of which reports as many problems as it can find:
//!
//! 1. `toml_file`, `variables` and `flags` supply unparsed values, which `layers` merges.
//! 2. `resolve` parses each value as its key's definition in the `registry` says.
//! 3. `model` builds the [`Settings`] from those values, and validates across keys.
//!
//! One configuration can describe several outboxes: the main one in `database.schema`, to which the service writes,
//! consumers' local queues, destinations' queues and tenants.

// The keys that exist, and the paths by which values are addressed.
pub(crate) mod identity;
mod key_groups;
mod key_table;
pub(crate) mod keys;
mod path;
#[cfg(test)]
mod reference;
mod registry;
mod source_keys;
pub(crate) mod table;

// Step 1: merging the inputs.
mod flags;
mod indexes;
mod layers;
mod loading;
mod merged;
mod placement;
mod raw;
mod route_urls;
pub(crate) mod text_file;
mod toml_file;
mod toml_value;
mod url_file;
mod variables;

// Step 2: parsing each value.
mod broker_url;
pub(crate) mod foreign_files;
pub(crate) mod near_miss;
mod resolve;
mod secret_file;
pub(crate) mod token_file;
mod unknown_key;

// Step 3: building the settings. `model` calls a reader for each section, which gets its values through `lookup` and
// `section`.
mod admin;
mod broker_table;
mod capture;
mod combination;
mod consumer;
mod database;
mod destinations;
mod layout;
mod lookup;
mod mapping;
mod model;
mod outbox_list;
mod outboxes;
mod queues;
mod route_config;
mod route_list;
mod routes;
mod section;
mod source_address;
mod source_url;
mod template;
pub(crate) mod traces;

// Using and displaying the finished settings.
mod consumer_settings;
pub(crate) mod for_admin;
mod outbox;
mod secret;
mod show;
pub(crate) mod table_secrets;
mod template_warnings;
pub(crate) mod warnings;

use std::ffi::OsString;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

pub(crate) use outbox_core::units::{format_duration, parse_duration};
use outbox_core::wire::Format;
use outbox_core::{MessageTemplate, SecretSource};
use outbox_pg::wal::CaptureConfig;
use outbox_pg::{Partition, PgConfig, SchemaName};

pub(crate) use self::consumer_settings::{Consumer, SubscriptionSettings};
pub(crate) use self::keys::Value;
pub(crate) use self::loading::load;
pub(crate) use self::outbox::{Outbox, OutboxKind};
pub(crate) use self::outboxes::TenantDiscovery;
pub(crate) use self::registry::compiled_in;
pub(crate) use self::show::Shown;
pub(crate) use self::source_address::SourceAddress;
pub(crate) use self::table::Table;
pub(crate) use crate::admin::failure::problem::{InvalidInput, joined};
pub(crate) use crate::pg_relay::builder::WakeupMode;

use self::path::Scope;
use self::registry::Registry;
use self::table::Broker;
use crate::RouteConfig;
use crate::admin::token::Token;
use crate::command_line::Flag;

/// The file that is read, if it exists, when `--config` is not given.
pub(crate) const DEFAULT_FILE: &str = "outbox.toml";

/// The complete, validated configuration.
#[derive(Debug)]
pub(crate) struct Settings {
    pub(crate) database: Database,
    /// Every configured outbox, each followed by its queues. Never empty: see [`default_outbox`](Self::default_outbox).
    pub(crate) outboxes: Vec<Outbox>,
    /// The `[outboxes]` section. If it is present, `outboxes` holds only the template that all tenants share.
    pub(crate) tenant_discovery: Option<TenantDiscovery>,
    /// `relay.name`, which identifies this process in logs and in the `relays` table.
    pub(crate) relay_name: String,
    pub(crate) wakeup: WakeupMode,
    pub(crate) crash_detection: bool,
    /// `None` keeps dead letters indefinitely.
    pub(crate) dead_letter_retention: Option<Duration>,
    /// Change data capture settings; `None` if there is no `[capture]` section.
    pub(crate) capture: Option<CaptureConfig>,
    /// `wal.url`, which `wal drop` needs even without `[capture]`.
    pub(crate) wal_url: Option<SecretSource>,
    pub(crate) admin: Admin,
    pub(crate) log: Log,
    /// Span export settings; `None` if no spans are exported.
    pub(crate) traces: Option<traces::Config>,
    /// Why `OTEL_*` variables were ignored.
    pub(crate) trace_warnings: Vec<String>,
    /// Every key with its value and origin, for `check --show`. Secrets are redacted.
    pub(crate) effective_values: Vec<Shown>,
    /// The flags with which a suggested command reaches the same database. See [`Inputs::config_flags`].
    pub(crate) config_flags: Vec<Flag>,
    /// The brokers that this binary knows, for [`load_other`](Self::load_other).
    brokers: &'static [Broker],
}

impl Settings {
    /// Loads the file of another service, without this one's variables and flags.
    pub(crate) fn load_other(&self, file: PathBuf) -> Result<Self, Vec<InvalidInput>> {
        let inputs = Inputs { file: Some(file), ..Inputs::default() };
        load(&inputs, Needs { database: true, route: false }, self.brokers)
    }

    /// The first outbox. What that is depends on the configuration:
    ///
    /// | Configuration | Default outbox |
    /// |---|---|
    /// | With `[outboxes]` | The template that all tenants share |
    /// | With only consumers | The first consumer's outbox |
    /// | Any other | The main outbox |
    pub(crate) fn default_outbox(&self) -> &Outbox {
        &self.outboxes[0]
    }

    pub(crate) fn has_main_outbox(&self) -> bool {
        matches!(self.default_outbox().kind, OutboxKind::Main)
    }

    /// The default outbox, if the service's own code writes to it, as opposed to a relay.
    ///
    /// That is never so for a consumer's outbox, even if `database.schema` names it and thus makes it the main one.
    pub(crate) fn producers_outbox(&self) -> Option<&Outbox> {
        let outbox = self.default_outbox();
        if outbox.has_producers() { Some(outbox) } else { None }
    }

    pub(crate) const fn has_tenants(&self) -> bool {
        self.tenant_discovery.is_some()
    }

    /// The settings that all tenants share. Call this only if the configuration [has tenants](Self::has_tenants).
    pub(crate) fn tenant_template(&self) -> &Outbox {
        self.default_outbox()
    }

    /// The outboxes whose routes are written in the configuration. The one route of a queue is derived from its
    /// destination instead.
    pub(crate) fn outboxes_except_queues(&self) -> impl Iterator<Item = &Outbox> {
        self.outboxes.iter().filter(|outbox| !outbox.is_queue())
    }

    /// Whether one of the configured outboxes is in this schema.
    pub(crate) fn has_outbox_in(&self, schema: &SchemaName) -> bool {
        self.outboxes.iter().any(|outbox| outbox.schema() == schema)
    }

    /// The destinations of all routes, in configuration order.
    pub(crate) fn destinations(&self) -> impl Iterator<Item = &DestinationSettings> {
        self.outboxes_except_queues().flat_map(Outbox::destinations)
    }
}

/// The sources of the configuration.
#[derive(Debug, Default)]
pub(crate) struct Inputs {
    /// The path given with `--config`.
    pub(crate) file: Option<PathBuf>,
    /// All environment variables of the process.
    pub(crate) env: Vec<(OsString, OsString)>,
    /// The `KEY=VALUE` arguments given with `--set`.
    pub(crate) overrides: Vec<String>,
}

impl Inputs {
    /// Returns the flags that chose the configuration file, the database and the schema. Hints that suggest another
    /// command repeat them, so that the command acts on the same outbox.
    pub(crate) fn config_flags(&self) -> Vec<Flag> {
        let mut flags = Vec::new();
        if let Some(file) = &self.file {
            flags.push(Flag::new("config", file.display().to_string()));
        }
        for setting in &self.overrides {
            if setting.starts_with("database.schema=") || setting.starts_with("database.url_file=") {
                flags.push(Flag::new("set", setting));
            }
        }

        // The real URL may hold a password, so it is not printed. Without the flag, the command would act on another
        // database, so a placeholder takes the URL's place.
        if self.overrides.iter().any(|setting| setting.starts_with("database.url=")) {
            flags.push(Flag::new("set", "database.url=URL"));
        }
        flags
    }
}

/// The sections that a command requires.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Needs {
    pub(crate) database: bool,
    pub(crate) route: bool,
}

/// The schema of an outbox, and how to connect to its database.
#[derive(Debug, Clone)]
pub(crate) struct Database {
    pub(crate) schema: SchemaName,
    /// Connection settings; `None` if no URL is set and the command requires none.
    pub(crate) pg: Option<PgConfig>,
    /// `admin.database_url`, if that is set. An operator's command switches to it if `pg` lacks the operator role.
    pub(crate) operator_login: Option<Arc<PgConfig>>,
}

impl Database {
    fn with_schema(&self, schema: &SchemaName) -> Self {
        Self {
            schema: schema.clone(),
            pg: self.pg.clone().map(|pg| pg.with_schema(schema.clone())),
            // `operator_login` keeps its old schema, because it only supplies a connection. Queries use that of `pg`.
            operator_login: self.operator_login.clone(),
        }
    }
}

/// The listener for probes, metrics and the API.
#[derive(Debug)]
pub(crate) struct Admin {
    /// The listen address; `None` disables the server.
    pub(crate) listen: Option<SocketAddr>,
    /// The bearer token of the API.
    pub(crate) token: Option<Token>,
    /// A second token with read-only access.
    pub(crate) read_token: Option<Token>,
    /// How the API connects: with `admin.database_url`, or else as the relay does. `None` if neither has a URL.
    pub(crate) pg: Option<PgConfig>,
}

/// The `[history]` section: how long published events are kept.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct History {
    /// The minimum retention period.
    pub(crate) keep: Duration,
    pub(crate) partition: Partition,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum LogFormat {
    Text,
    Json,
}

#[derive(Debug, Clone, Copy)]
pub(crate) struct Log {
    pub(crate) format: LogFormat,
    pub(crate) level: tracing::Level,
}

/// The settings of one `[[route]]`.
#[derive(Debug, Clone)]
pub(crate) struct RouteSettings {
    /// Where the `[[route]]` is in the configuration.
    scope: Scope,
    /// The route's name, filter and delivery settings.
    pub(crate) config: RouteConfig,
    /// One for a route that names its broker directly, or else one for each `[[route.destination]]`. Never empty.
    pub(crate) destinations: Vec<DestinationSettings>,
}

impl RouteSettings {
    /// Whether the route drops its events instead of delivering them.
    pub(crate) fn discards(&self) -> bool {
        self.destinations.iter().all(|destination| destination.broker.discards())
    }

    /// Identifies where the route publishes, without credentials. A consumer stores a hash of this text to
    /// identify its handler.
    pub(crate) fn destination_identity(&self) -> String {
        let mut all: Vec<String> = self.destinations.iter().map(|destination| destination.broker.identity()).collect();
        all.sort_unstable();
        all.join(" + ")
    }
}

/// Everything that is needed to build the publisher for one destination.
#[derive(Debug, Clone)]
pub(crate) struct DestinationSettings {
    /// The name of the `[[route.destination]]`; `None` if the route names its broker directly.
    pub(crate) name: Option<String>,
    /// The name of its route's `[[consumer]]`.
    pub(crate) consumer: Option<String>,
    /// The settings of its route.
    pub(crate) route: RouteConfig,
    /// The message format.
    pub(crate) format: Format,
    /// `None` if events are sent as they are.
    pub(crate) template: Option<MessageTemplate>,
    /// The broker and the values of its TOML table, such as `[route.kafka]`.
    pub(crate) broker: Table,
    /// Whether the destination has `queue = true`.
    pub(crate) is_queued: bool,
    /// The route's window after the engine has adapted it to this destination's publisher.
    window: usize,
}

impl DestinationSettings {
    /// Whether a consumer could subscribe to this destination.
    pub(crate) fn is_broker(&self) -> bool {
        self.broker.name() != "webhook" && !self.broker.discards()
    }

    /// Names the route and the destination for messages.
    pub(crate) fn label(&self) -> String {
        let destination = self.name.as_ref().map(|name| format!(", destination `{name}`")).unwrap_or_default();
        let consumer = self.consumer.as_ref().map(|name| format!("consumer `{name}`, ")).unwrap_or_default();
        format!("{consumer}route `{}`{destination}", self.route.name)
    }
}

/// Whether `[route.<name>]` would collide with a key of `[[route]]`, which rules the name out for a custom publisher.
pub(crate) fn is_reserved_publisher_name(name: &str) -> bool {
    // A few keys give way to a publisher. If one is called `headers`, `route.headers` is its table and not the key.
    let gives_way = key_groups::REPLACEABLE_KEYS.contains(&name);
    Registry::without_brokers().is_route_key(name) && !gives_way
}

#[cfg(test)]
mod tests;
