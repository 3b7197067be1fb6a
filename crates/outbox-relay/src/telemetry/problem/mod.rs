//! One problem, and its text and JSON forms.

mod code;

use std::fmt;
use std::time::SystemTime;

use outbox_core::rfc3339_micros;
use serde::{Serialize, Serializer};

pub use self::code::{Code, Severity};

/// A route's database error until the first response.
pub(crate) const UNREACHED: &str = "not connected yet";

/// The reason with which a consumer pauses a type that only another version handles. Releases before 0.1.5 store
/// and recognize only this text, so it must not change.
#[doc(hidden)]
pub const WAITING_FOR_HANDLER: &str = "waiting for a version of the consumer that has the handler";

/// Something that delays events or needs an operator.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Problem {
    /// Its kind, which determines the severity and the remedy.
    pub code: Code,
    /// What it affects.
    pub scope: Scope,
    /// When it began, if that is known.
    pub since: Option<SystemTime>,
    /// The underlying error or observation.
    pub cause: String,
    /// It says only that the process has just started. That makes it unready, but is not listed as a failure.
    pub(crate) is_start_up: bool,
}

/// What a problem affects. An absent field means all of them.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[cfg_attr(feature = "admin", derive(utoipa::ToSchema))]
#[non_exhaustive]
pub struct Scope {
    /// The outbox's name, in a list that covers many.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub outbox: Option<String>,
    /// The route's name.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub route: Option<String>,
    /// The name of the relay that has the problem.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub relay: Option<String>,
}

impl Problem {
    /// Creates a problem of the whole outbox. The cause is stored and shown to operators, so it must contain no secret.
    pub fn new(code: Code, cause: impl Into<String>) -> Self {
        Self { code, scope: Scope::default(), since: None, cause: cause.into(), is_start_up: false }
    }

    /// `first` is the name of one of the topics, with the reason.
    pub(crate) fn of_paused_topics(count: u64, first: &str, awaits_handler: bool) -> Self {
        let code = if awaits_handler { Code::HandlerMissing } else { Code::TopicPaused };
        Self::new(code, if count > 1 { format!("{first} (one of {count} that are paused)") } else { first.to_owned() })
    }

    /// The rule for readiness: a process is ready unless it has such a problem of its own. Yielding is only a warning
    /// for the outbox, but that relay must not replace the others.
    pub(crate) fn prevents_readiness(&self) -> bool {
        self.is_error() || self.code == Code::RelayYielded
    }

    pub(crate) fn is_error(&self) -> bool {
        self.code.severity() == Severity::Error
    }

    /// The problem of a destination, or a source of outboxes, until its first check.
    pub(crate) fn not_checked(code: Code) -> Self {
        Self { is_start_up: true, ..Self::new(code, "not checked yet") }
    }

    pub(crate) fn on_route(mut self, route: &str) -> Self {
        self.scope.route = Some(route.to_owned());
        self
    }

    pub(crate) fn on_relay(mut self, relay: &str) -> Self {
        self.scope.relay = Some(relay.to_owned());
        self
    }

    pub(crate) fn starting(self, since: Option<SystemTime>) -> Self {
        Self { since, ..self }
    }
}

/// Names a paused topic, with the reason. The topic of a webhook or an HTTP handler is its URL.
pub(crate) fn describe_pause(topic: &str, reason: &str) -> String {
    let noun = if topic.starts_with("http://") || topic.starts_with("https://") { "endpoint" } else { "topic" };
    format!("{noun} `{topic}`: {reason}")
}

impl fmt::Display for Scope {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let parts = [("outbox", &self.outbox), ("route", &self.route), ("relay", &self.relay)];
        let parts = parts.into_iter().filter_map(|(kind, name)| Some(format!("{kind} {}", name.as_ref()?)));
        f.write_str(&parts.collect::<Vec<_>>().join(", "))
    }
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.code.as_str())?;
        if self.scope != Scope::default() {
            write!(f, " ({})", self.scope)?;
        }
        write!(f, ": {}", self.cause)
    }
}

/// Something that delays events or needs an operator.
#[derive(Serialize)]
#[cfg_attr(feature = "admin", derive(utoipa::ToSchema), schema(as = Problem))]
pub(crate) struct ProblemJson {
    /// A stable name, such as `broker_unavailable`. New codes may be added.
    code: &'static str,
    /// `error`, `warning` or `info`.
    severity: &'static str,
    scope: Scope,
    /// When it began, in RFC 3339 format; null if unknown.
    since: Option<String>,
    summary: &'static str,
    cause: String,
    remedy: &'static str,
}

impl Serialize for Problem {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let Self { code, scope, since, cause, .. } = self.clone();
        let (severity, summary, remedy) = (code.severity().as_str(), code.summary(), code.remedy());
        let since = since.map(rfc3339_micros);
        ProblemJson { code: code.as_str(), severity, scope, since, summary, cause, remedy }.serialize(serializer)
    }
}
