//! What a publisher or subscriber needs at its broker, and whether that exists.

use std::fmt;
use std::pin::Pin;

use crate::PublishError;
use crate::publishing::error::{MAX_ERROR_BYTES, sanitize};

/// What a call of `provision` may do. No mode deletes anything.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Provision {
    /// Only report what exists.
    Inspect,
    /// Also create what is missing.
    Create,
    /// Raise the size limit of existing objects to the configured one, and create nothing. Only NATS supports this.
    Grow,
}

/// An exchange, queue, binding, stream or topic. Its texts are shown to operators, and contain no secret.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct BrokerObject {
    /// The broker's word for it, such as `queue`.
    pub kind: &'static str,
    /// Its name.
    pub name: String,
    /// Whether it exists.
    pub state: ObjectState,
    /// The settings that it has or will get, or what to do by hand. May be empty.
    pub detail: String,
    /// Harmless ways in which it differs from an object that `provision` creates.
    pub differences: Vec<String>,
    /// Its settings that can lose or reorder events.
    pub risks: Vec<String>,
    /// Whether this call raised its size limit, for [`Provision::Grow`].
    pub has_grown: bool,
}

impl BrokerObject {
    /// Describes an object without details, differences or risks.
    pub fn new(kind: &'static str, name: impl Into<String>, state: ObjectState) -> Self {
        Self {
            kind,
            name: printable(name),
            state,
            detail: String::new(),
            differences: Vec::new(),
            risks: Vec::new(),
            has_grown: false,
        }
    }

    /// Sets [`detail`](Self::detail).
    #[must_use]
    pub fn with_detail(mut self, detail: impl Into<String>) -> Self {
        self.detail = printable(detail);
        self
    }

    /// Adds to [`differences`](Self::differences).
    pub fn add_difference(&mut self, difference: impl Into<String>) {
        self.differences.push(printable(difference));
    }

    /// Adds to [`risks`](Self::risks). Name the setting and its consequence.
    pub fn add_risk(&mut self, risk: impl Into<String>) {
        self.risks.push(printable(risk));
    }
}

/// Shows the kind and name.
impl fmt::Display for BrokerObject {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} `{}`", self.kind, self.name)
    }
}

/// Whether a [`BrokerObject`] exists.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum ObjectState {
    /// It exists.
    Exists,
    /// It does not exist, and [`Provision::Create`] would create it.
    Missing,
    /// This call created it, or a concurrent one did.
    Created,
    /// The broker does not show whether it exists. [`Provision::Create`] makes sure that it does.
    Unknown,
    /// It must be created in another way, and was not looked for.
    Manual,
}

impl ObjectState {
    /// Returns the name in lowercase.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Exists => "exists",
            Self::Missing => "missing",
            Self::Created => "created",
            Self::Unknown => "unknown",
            Self::Manual => "manual",
        }
    }
}

/// What a service knows about a subscription, for a broker that does not show whether anything feeds it.
pub struct KnownUse<'a> {
    /// The objects that the service's routes provision.
    pub of_routes: &'a [BrokerObject],
    /// Whether the consumer has received a message. Awaiting it connects to the database.
    pub has_received: Pin<Box<dyn Future<Output = bool> + Send + 'a>>,
}

impl Default for KnownUse<'_> {
    fn default() -> Self {
        Self { of_routes: &[], has_received: Box::pin(async { false }) }
    }
}

impl fmt::Debug for KnownUse<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("KnownUse").field("of_routes", &self.of_routes).finish_non_exhaustive()
    }
}

/// The reason that an object could not be looked up or created. Objects that were created before it remain.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct ProvisionError(String);

impl ProvisionError {
    /// Creates an error. `detail` is shown to operators: name the cause and the fix, and omit secrets.
    pub fn new(detail: impl Into<String>) -> Self {
        Self(printable(detail))
    }
}

impl From<PublishError> for ProvisionError {
    fn from(error: PublishError) -> Self {
        Self::new(error.report())
    }
}

fn printable(text: impl Into<String>) -> String {
    sanitize(text.into(), MAX_ERROR_BYTES)
}
