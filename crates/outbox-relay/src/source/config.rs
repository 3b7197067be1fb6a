//! The settings of a source, and their validation.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use outbox_core::{ConfigError, Subscriber};
use outbox_pg::inbox::{DEFAULT_RETENTION, Inbox, MIN_RETENTION};

use super::admission::Admission;
use super::decoder::function::Mapping;
use super::routing::Routing;

/// Leaves room for `consumer_` in a schema name.
const MAX_NAME_BYTES: usize = 50;

/// Each subscription has a database connection while it receives, and is part of every lease renewal.
pub(crate) const MAX_SUBSCRIPTIONS: usize = 16;

pub(crate) const DEFAULT_MAX_BACKLOG: u64 = 50_000;

/// The settings of a source.
pub struct SourceConfig {
    /// The label in logs and metrics.
    pub name: String,
    /// Events are deduplicated per this name. Default: `name`.
    pub inbox_name: String,
    /// At least one. They receive independently of each other.
    pub subscribers: Vec<Box<dyn Subscriber>>,
    /// Identifies where the routes deliver, without secrets. `None` if the handlers are in this process.
    pub handler: Option<String>,
    /// The configured routes, if the relay runs wider ones.
    pub routing: Option<Routing>,
    /// Reads the messages that a subscriber's format and its own mapping cannot.
    pub mapping: Option<Mapping>,
    /// Without one, events of every type are stored.
    pub admission: Option<Arc<dyn Admission>>,
    pub inbox: Inbox,
    /// How long the inbox keeps event IDs.
    pub retention: Option<Duration>,
    /// Receiving pauses while the local queue holds this many events, not counting those that wait behind a blocked
    /// event.
    pub max_backlog: u64,
    /// Whether startup creates and upgrades the tables.
    pub migrates: bool,
}

impl SourceConfig {
    pub fn new(name: String, subscriber: Box<dyn Subscriber>) -> Self {
        Self {
            inbox_name: name.clone(),
            name,
            subscribers: vec![subscriber],
            handler: None,
            routing: None,
            mapping: None,
            admission: None,
            inbox: Inbox::default(),
            retention: Some(DEFAULT_RETENTION),
            max_backlog: DEFAULT_MAX_BACKLOG,
            migrates: true,
        }
    }

    /// Returns every invalid setting.
    #[must_use]
    pub fn problems(&self) -> Vec<ConfigError> {
        let mut problems = problems(&self.name, self.max_backlog, self.retention);
        if self.subscribers.len() > MAX_SUBSCRIPTIONS {
            let problem = format!("a consumer has at most {MAX_SUBSCRIPTIONS} subscribers");
            problems.push(ConfigError::new("subscribe", problem));
        }
        problems
    }
}

impl fmt::Debug for SourceConfig {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SourceConfig").field("name", &self.name).finish_non_exhaustive()
    }
}

/// Validates the settings that can be checked without a subscriber.
pub(crate) fn problems(name: &str, max_backlog: u64, retention: Option<Duration>) -> Vec<ConfigError> {
    let mut problems = Vec::new();

    if !is_valid_name(name) {
        problems.push(ConfigError::new("name", "must have 1 to 50 lowercase letters, digits, `_` or `-`"));
    }
    if max_backlog == 0 {
        problems.push(ConfigError::new("max_backlog", "must be at least 1"));
    }
    if retention.is_some_and(|keep| keep < MIN_RETENTION) {
        problems.push(ConfigError::new("inbox_retention", "must be at least 14 days"));
    }

    problems
}

fn is_valid_name(name: &str) -> bool {
    (1..=MAX_NAME_BYTES).contains(&name.len())
        && name.bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'_' | b'-'))
}
