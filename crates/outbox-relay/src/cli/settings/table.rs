//! Describes brokers, and holds the values that the configuration gives them.
//!
//! - A [`Broker`] is the static description of one kind of broker: its keys, and the functions that validate them and
//!   build its publisher. `cli/brokers` has one for each built-in broker, and a custom binary can register more.
//!   Together they form the registry.
//! - A [`Table`] is one `[route.<broker>]` table of the configuration, with its parsed values.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use outbox_core::Publisher;

use super::identity::{self, DestinationKeys};
use super::keys::Key;
use super::path::KeyPath;
use super::{DestinationSettings, InvalidInput, Value};
use crate::admin::failure::CommandError;
use crate::url::{self, parse::BrokerOptions};

/// The name of the table that drops a route's events. It is not a broker, so lists of brokers leave it out.
pub(crate) const DISCARD: &str = "discard";

/// An entry of the publisher registry: everything that the binary needs to know about one broker.
#[derive(Debug, Clone)]
pub(crate) struct Broker {
    /// The name of both its `[route.<name>]` table and its Cargo feature.
    pub(crate) name: &'static str,
    /// The introduction of its section on the reference page.
    #[cfg_attr(not(test), expect(dead_code, reason = "read by the test that writes the reference page"))]
    pub(crate) about: &'static str,
    pub(crate) keys: &'static [Key],
    /// The keys whose values say where events go, for [`Table::identity`].
    pub(crate) destination_keys: DestinationKeys,
    /// The keys that hold URLs, whose embedded credentials are redacted from errors.
    pub(crate) url_keys: &'static [&'static str],
    /// The keys that are used literally but could be mistaken for templates. A placeholder in one causes a warning.
    pub(crate) non_template_keys: &'static [&'static str],
    /// Whether the destination is a single stream of lines, which allows only one route and the `plain` format.
    pub(crate) is_line_stream: bool,
    /// Renders the `[route.<name>]` table that `init` writes.
    pub(crate) init_template: fn() -> String,
    /// The log targets of the adapter, which follow `log.level`.
    pub(crate) log_targets: &'static [&'static str],
    /// The log targets of clients that log every error they also return. The relay logs those errors itself.
    pub(crate) muted_log_targets: &'static [&'static str],
    /// The OpenTelemetry `messaging.system` attribute of its spans.
    #[cfg_attr(not(feature = "traces"), expect(dead_code, reason = "read only when spans are exported"))]
    pub(crate) messaging_system: &'static str,
    pub(crate) support: Support,
}

impl Broker {
    /// The values of the fields that a broker's description leaves out.
    pub(crate) const DEFAULTS: Self = Self {
        name: "",
        about: "",
        keys: &[],
        destination_keys: DestinationKeys::Listed(&[]),
        url_keys: &[],
        non_template_keys: &[],
        is_line_stream: false,
        init_template: String::new,
        log_targets: &[],
        muted_log_targets: &[],
        messaging_system: "",
        support: Support::Disabled,
    };

    /// Whether this is the built-in `[route.discard]`, and not a custom publisher that has taken its name.
    pub(crate) fn discards(&self) -> bool {
        self.name == DISCARD && !matches!(self.support, Support::Custom(_))
    }
}

pub(crate) type BuildResult = Result<Arc<dyn Publisher>, CommandError>;

/// Builds a publisher that a custom binary has registered.
pub(crate) trait Factory: fmt::Debug + Sync {
    /// Validates the table without building the publisher, which only `run` and `check` do.
    fn validate(&self, table: &Table) -> Result<(), CommandError>;

    /// Whether the publisher supports other formats than `plain`.
    fn supports_formats(&self) -> bool;

    fn build(&self, table: &Table, format: &outbox_core::wire::Format) -> BuildResult;
}

/// Whether the broker is compiled in and, if so, how its publisher is built.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Support {
    /// A built-in broker whose feature is enabled.
    Enabled {
        /// Builds the publisher, which validates its own configuration. It does not connect yet.
        build: fn(&Table, &DestinationSettings) -> BuildResult,
    },
    /// A publisher that a custom binary has registered.
    Custom(&'static dyn Factory),
    /// The binary was built without the broker's feature.
    Disabled,
}

impl Support {
    /// For a built-in broker whose publisher is built as if from a URL.
    pub(crate) const fn built_in(is_compiled_in: bool) -> Self {
        if is_compiled_in { Self::Enabled { build: Table::build_publisher } } else { Self::Disabled }
    }
}

/// A `[route.<broker>]` table with defaults applied. All required keys are present.
#[derive(Clone)]
pub(crate) struct Table {
    definition: &'static Broker,
    path: KeyPath,
    values: BTreeMap<&'static str, Value>,
}

impl Table {
    pub(super) fn new(definition: &'static Broker, path: KeyPath, values: BTreeMap<&'static str, Value>) -> Self {
        Self { definition, path, values }
    }

    /// Whether the table drops its events instead of publishing them.
    pub(crate) fn discards(&self) -> bool {
        self.definition.discards()
    }

    /// The table's path for messages, such as `route[0].rabbitmq`.
    pub(crate) fn path(&self) -> String {
        self.path.to_string()
    }

    /// The path of the route or destination that has this table, such as `route[0]`.
    pub(super) fn scope_path(&self) -> String {
        self.path.scope().map(|scope| scope.to_string()).unwrap_or_default()
    }

    /// The table's name, which is that of its broker: `kafka` for `[route.kafka]`.
    pub(crate) fn name(&self) -> &'static str {
        self.definition.name
    }

    /// The static description of the broker.
    pub(crate) const fn definition(&self) -> &'static Broker {
        self.definition
    }

    pub(crate) const fn support(&self) -> Support {
        self.definition.support
    }

    /// The value of a text key. For a secret that comes from a file, this is the file's current content.
    pub(crate) fn read_text(&self, name: &str) -> Option<String> {
        self.values.get(name)?.read_text()
    }

    /// The items of a list. It is empty if the key is not set.
    pub(crate) fn list(&self, name: &str) -> &[String] {
        match self.values.get(name) {
            Some(Value::List(items)) => items,
            _ => &[],
        }
    }

    /// Returns a copy with another value for a text key.
    pub(crate) fn with_text(&self, name: &'static str, text: &str) -> Self {
        let mut copy = self.clone();
        copy.values.insert(name, Value::Text(text.to_owned()));
        copy
    }

    /// Says where the table's events go, without credentials, as in `redis redis://cache:6379 orders`.
    pub(crate) fn identity(&self) -> String {
        identity::describe(self.name(), self.definition.destination_keys, |key| self.read_text(key))
    }

    /// Converts each key to an option, as a broker URL would have it. Publishers are built from that form.
    pub(crate) fn to_options(&self) -> BrokerOptions {
        let mut options = BTreeMap::new();
        for (&name, value) in &self.values {
            if let Some(text) = value.read_as_url_option() {
                options.insert(name.to_owned(), text);
            }
        }
        BrokerOptions::new(self.name(), options)
    }

    /// Builds the publisher as if from a broker URL with the table's options. To build the publisher of any table, go
    /// through [`support`](Self::support).
    fn build_publisher(&self, destination: &DestinationSettings) -> BuildResult {
        url::publisher::build(self.to_options(), destination.format.clone()).map_err(|errors| {
            let problems = errors
                .into_iter()
                .map(|error| InvalidInput::new(self.path.child(&error.field).to_string(), error.problem));
            CommandError::Config(problems.collect())
        })
    }
}

/// Omits the values, which may contain secrets.
impl fmt::Debug for Table {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Table").field("path", &self.path()).finish_non_exhaustive()
    }
}
