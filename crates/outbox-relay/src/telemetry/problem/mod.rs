//! One problem of an outbox, and how it is worded for operators, as text and as JSON.
//!
//! As a line of text, a problem has three parts:
//!
//! ```text
//! broker_unavailable (outbox eu, route orders): connection refused
//! └──── code ──────┘  └─────── place ───────┘   └─ description ──┘
//! ```
//!
//! The place comes from the field `scope`, and the description from the field `cause`. The field `subject` adjusts the
//! wording, for example to speak of a consumer's handler instead of a broker, and the flags of suggested commands.

mod advice;
mod code;
mod subject;

use std::fmt;
use std::sync::Arc;
use std::time::SystemTime;

use outbox_core::rfc3339_micros;
use serde::{Serialize, Serializer};

pub(crate) use self::advice::Advice;
pub use self::code::{Code, Severity};
pub(crate) use self::subject::{ConsumerSubject, Subject};
use crate::command_line::{self, STOCK_NAME};

/// The name of a route whose configuration gives none.
pub(crate) const DEFAULT_ROUTE: &str = "default";

/// The name of a relay whose configuration gives none, which is that of the binary.
const DEFAULT_RELAY: &str = STOCK_NAME;

/// The text that a route shows as its database error until the database first responds.
pub(crate) const NOT_CONNECTED_YET: &str = "not connected yet";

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
    /// Whether the problem only stands for a check that has not run yet, because the process has just started. It makes
    /// the process unready, but is not listed as a failure.
    pub(crate) is_placeholder: bool,
    /// How to name the outbox and its consumer. `None` if nothing is known about the outbox beyond `scope`.
    pub(crate) subject: Option<Arc<Subject>>,
}

// Creating a problem.
impl Problem {
    /// Creates a problem of the whole outbox. The cause is stored and shown to operators, so it must contain no secret.
    pub fn new(code: Code, cause: impl Into<String>) -> Self {
        Self { code, scope: Scope::default(), since: None, cause: cause.into(), is_placeholder: false, subject: None }
    }

    /// Creates the placeholder that a destination, or a discovery of outboxes, has until its first check.
    pub(crate) fn not_checked(code: Code) -> Self {
        Self { is_placeholder: true, ..Self::new(code, "not checked yet") }
    }

    /// Creates the problem of `count` paused topics. `example` is the text of [`describe_pause`] for one of them.
    pub(crate) fn of_paused_topics(count: u64, example: &str) -> Self {
        let cause = if count > 1 { format!("{example} (one of {count} that are paused)") } else { example.to_owned() };
        Self::new(Code::TopicPaused, cause)
    }

    pub(crate) fn on_route(mut self, route: &str) -> Self {
        self.scope.route = Some(route.to_owned());
        self
    }

    pub(crate) fn on_relay(mut self, relay: &str) -> Self {
        self.scope.relay = Some(relay.to_owned());
        self
    }

    pub(crate) fn with_since(self, since: Option<SystemTime>) -> Self {
        Self { since, ..self }
    }
}

// Its effect on the process.
impl Problem {
    pub(crate) fn is_error(&self) -> bool {
        self.code.severity() == Severity::Error
    }

    /// Whether a process that has this problem is unready.
    ///
    /// `RelayYielded` is only a warning, because other relays deliver the events. The relay that has yielded must still
    /// be unready, or a rolling deploy would go on to replace the working relays with failing ones.
    pub(crate) fn prevents_readiness(&self) -> bool {
        self.is_error() || self.code == Code::RelayYielded
    }
}

// Its wording.
impl Problem {
    /// Returns what an operator should do. Its commands select the problem's outbox.
    #[must_use]
    pub fn remedy(&self) -> String {
        self.add_flags_to_commands(&self.advice().remedy())
    }

    /// Adds `--outbox` to the commands that a cause or a remedy quotes. `command_line::complete` also adds the flags
    /// that this process was started with, such as `--config`.
    fn add_flags_to_commands(&self, text: &str) -> String {
        command_line::complete(text, self.outbox_flag())
    }

    /// Returns the value that commands need for `--outbox`, or `None` if they act on this outbox by default.
    fn outbox_flag(&self) -> Option<&str> {
        match &self.subject {
            // Only a subject knows whether its outbox is the default. It then has no value for the flag.
            Some(subject) => subject.outbox.as_deref(),
            None => self.scope.outbox.as_deref(),
        }
    }

    /// Returns the summary of the problem's code, or one that says "handler" if a consumer's handler has failed.
    #[cfg(feature = "admin")]
    pub(crate) fn title(&self) -> &'static str {
        self.advice().title()
    }

    /// Returns the consumer that has the problem, if the outbox is a consumer's local queue. For some codes, that is
    /// not the subject's consumer, which only reports the problem.
    pub(crate) fn consumer(&self) -> Option<&ConsumerSubject> {
        self.advice().consumer()
    }

    /// Returns the rules that word this kind of problem for its outbox and route.
    fn advice(&self) -> Advice<'_> {
        Advice::new(self.code, self.subject.as_deref(), self.scope.route.as_deref())
    }

    /// Returns the route if its name is worth showing, because the user chose it: it is neither the default nor the
    /// name of the route's consumer.
    pub(crate) fn chosen_route(&self) -> Option<&str> {
        self.scope.route.as_deref().filter(|route| *route != DEFAULT_ROUTE && !self.is_consumer_name(route))
    }

    /// Returns the relay if the user chose its name. By default, it is named after the binary or after its consumer.
    pub(crate) fn chosen_relay(&self) -> Option<&str> {
        self.scope.relay.as_deref().filter(|relay| *relay != DEFAULT_RELAY && !self.is_consumer_name(relay))
    }

    fn is_consumer_name(&self, name: &str) -> bool {
        self.consumer().is_some_and(|consumer| consumer.name == name)
    }

    /// Says what the problem affects, as in "outbox eu, route orders". Default names are left out, so it may be empty.
    pub(crate) fn place(&self) -> String {
        let mut parts = Vec::new();
        parts.extend(self.consumer_or_outbox());
        if let Some(route) = self.chosen_route() {
            parts.push(format!("route {route}"));
        }
        if let Some(relay) = self.chosen_relay() {
            parts.push(format!("relay {relay}"));
        }

        parts.join(", ")
    }

    /// Names the consumer, or else the outbox, for [`place`](Self::place). Returns `None` if a handler has failed,
    /// because the description then names the consumer.
    fn consumer_or_outbox(&self) -> Option<String> {
        let Some(consumer) = self.consumer() else {
            return self.scope.outbox.as_ref().map(|outbox| format!("outbox {outbox}"));
        };

        let is_named_in_description = self.advice().handler_failure().is_some();
        if is_named_in_description { None } else { Some(format!("consumer {}", consumer.name)) }
    }

    /// Returns the cause, with flags added to its commands. If a handler has failed, a phrase that says so comes first.
    pub(crate) fn description(&self) -> String {
        let cause = self.add_flags_to_commands(&self.cause);
        match self.advice().handler_failure() {
            Some(failure) => format!("{failure}: {cause}"),
            None => cause,
        }
    }
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.code.as_str())?;
        let place = self.place();
        if !place.is_empty() {
            write!(f, " ({place})")?;
        }
        write!(f, ": {}", self.description())
    }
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

/// Names every field that is set. The text of a [`Problem`] differs from this, by leaving out default names.
impl fmt::Display for Scope {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut parts = Vec::new();
        for (kind, name) in [("outbox", &self.outbox), ("route", &self.route), ("relay", &self.relay)] {
            if let Some(name) = name {
                parts.push(format!("{kind} {name}"));
            }
        }
        f.write_str(&parts.join(", "))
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
    remedy: String,
}

impl Serialize for Problem {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        // JSON has the summary and the cause as they are, where text has `title` and `description`.
        let json = ProblemJson {
            code: self.code.as_str(),
            severity: self.code.severity().as_str(),
            scope: self.scope.clone(),
            since: self.since.map(rfc3339_micros),
            summary: self.code.summary(),
            cause: self.cause.clone(),
            remedy: self.remedy(),
        };
        json.serialize(serializer)
    }
}

/// Names a relay, unless it has the default name.
#[cfg(feature = "postgres")]
pub(crate) fn describe_relay(name: &str) -> String {
    if name == DEFAULT_RELAY { "a relay".to_owned() } else { format!("relay {name}") }
}

/// Names a paused topic, with the reason. The topic of a webhook or an HTTP handler is its URL.
pub(crate) fn describe_pause(topic: &str, reason: &str) -> String {
    let noun = if topic.starts_with("http://") || topic.starts_with("https://") { "endpoint" } else { "topic" };
    format!("{noun} `{topic}`: {reason}")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of_consumer(code: Code, route: &str, relay: &str) -> Problem {
        let consumer = ConsumerSubject { name: "crm".to_owned(), bridges: vec!["out".to_owned()], is_configured: true };
        let subject = Subject { outbox: Some("consumer_crm".to_owned()), consumer: Some(consumer) };
        Problem { subject: Some(subject.into()), ..Problem::new(code, "503").on_route(route).on_relay(relay) }
    }

    #[test]
    fn outage_of_a_handler_names_its_consumer_and_no_default() {
        let problem = of_consumer(Code::BrokerUnavailable, "default", "outbox-relay");

        assert_eq!(problem.to_string(), "broker_unavailable: the handler of consumer `crm` is down: 503");
        assert!(problem.remedy().ends_with("`outbox-relay events list --outbox consumer_crm` shows them."));
    }

    #[test]
    fn outage_of_a_bridge_is_a_brokers() {
        let problem = of_consumer(Code::BrokerUnavailable, "out", "pod-1");

        assert_eq!(problem.to_string(), "broker_unavailable (consumer crm, route out, relay pod-1): 503");
        assert!(problem.remedy().contains("`outbox-relay provision --apply --outbox consumer_crm`"));
    }
}
