//! Chooses the title and the remedy for a kind of problem, on a particular outbox and route.
//!
//! Each `Code` has a general wording. It does not fit the outbox of a consumer, whose routes usually pass events to a
//! handler and not to a broker.

use std::fmt;

use super::code::Code;
use super::subject::{ConsumerSubject, Subject};
use crate::command_line::quoted;

/// Everything that the wording of a problem depends on, apart from its cause.
#[derive(Clone, Copy)]
pub(crate) struct Advice<'a> {
    code: Code,
    subject: Option<&'a Subject>,
    route: Option<&'a str>,
}

impl<'a> Advice<'a> {
    pub(crate) const fn new(code: Code, subject: Option<&'a Subject>, route: Option<&'a str>) -> Self {
        Self { code, subject, route }
    }

    /// Returns the summary of the code, or one that says "handler" if a consumer's handler has failed.
    #[cfg(feature = "admin")]
    pub(crate) fn title(self) -> &'static str {
        match self.handler_failure() {
            Some(HandlerFailure::Down { .. }) => "Handler is down",
            Some(HandlerFailure::OneFailing { .. }) => "A handler is failing",
            None => self.code.summary(),
        }
    }

    /// Returns what an operator should do. The caller must add flags such as `--outbox` to the commands in it.
    pub(crate) fn remedy(self) -> String {
        if self.code == Code::RoutePaused
            && let Some(route) = self.route
        {
            return resume_advice(route);
        }
        if self.code == Code::CutoverDraining
            && let Some(pause) = self.route
        {
            let remedy = self.code.remedy();
            let pause = quoted(pause);
            return format!(
                "{remedy} If the old relay has given up on the remaining rows, requeue them, or leave them behind with \
                 `outbox-relay routes resume {pause}`."
            );
        }
        if let Some(consumer) = self.consumer()
            && let Some(remedy) = consumer.remedy(self.code, self.route)
        {
            return remedy.to_owned();
        }
        self.code.remedy().to_owned()
    }

    /// Returns the consumer that has the problem, if the outbox is a consumer's.
    pub(super) fn consumer(self) -> Option<&'a ConsumerSubject> {
        // A running consumer reports this code for the schema that a removed or renamed consumer has left behind. The
        // subject is then the reporter, and not the consumer that has the problem.
        if self.code == Code::OutboxStranded {
            return None;
        }
        self.subject?.consumer.as_ref()
    }

    /// Returns how a consumer's handler has failed, if that is the problem.
    pub(super) fn handler_failure(self) -> Option<HandlerFailure<'a>> {
        let consumer = self.consumer()?;
        if !consumer.calls_handler(self.route) {
            return None;
        }

        match self.code {
            Code::BrokerUnavailable => Some(HandlerFailure::Down { consumer: &consumer.name }),
            Code::TopicPaused => Some(HandlerFailure::OneFailing { consumer: &consumer.name }),
            _ => None,
        }
    }
}

/// The failure of a consumer's handler, which displays as a phrase for operators.
pub(super) enum HandlerFailure<'a> {
    /// The consumer can handle no event at all.
    Down { consumer: &'a str },
    /// The handler of one event type fails.
    OneFailing { consumer: &'a str },
}

impl fmt::Display for HandlerFailure<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Down { consumer } => write!(f, "the handler of consumer `{consumer}` is down"),
            Self::OneFailing { consumer } => write!(f, "a handler of consumer `{consumer}` is failing"),
        }
    }
}

/// The remedy for a route that an operator has paused. It says that the pause does not count against any event's
/// `max_attempts`.
fn resume_advice(route: &str) -> String {
    format!(
        "Waiting uses no attempts. Once the pause is no longer needed, run `outbox-relay routes resume {}`.",
        quoted(route)
    )
}
