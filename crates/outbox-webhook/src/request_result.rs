//! The result of one request, and the error message that describes it.
//!
//! A result has two parts. Its `RequestEnd` says how far the request got, from which the publisher derives the error
//! kind. Its [`Detail`] only adds to the message. Messages name the endpoint by its origin, the scheme, host and
//! port, because the rest of the URL may be secret.

use std::error::Error;
use std::time::Duration;

use hyper::StatusCode;
use hyper_util::client::legacy::connect::CaptureConnection;
use outbox_core::unstable::causes;
use outbox_core::{ErrorKind, PublishError};

use crate::connection::ConnectError;
use crate::error::RequestEnd;

/// The longest `Retry-After` delay that is honoured, so that a wrong value or a daily quota cannot keep the relay from
/// noticing a recovery.
const MAX_DELAY: Duration = Duration::from_secs(300);

/// The result of one request.
pub(crate) struct RequestResult {
    pub(crate) end: RequestEnd,
    /// The response's `Retry-After` header, whatever its status.
    retry_after: Option<Duration>,
    /// The response's `events-handled` header, if that is a number.
    pub(crate) events_handled: Option<usize>,
    /// The connection on which the response arrived.
    pub(crate) connection: Option<CaptureConnection>,
    detail: Detail,
}

impl RequestResult {
    /// Builds the result for a response. `excerpt` is the start of its body, without secrets.
    pub(crate) fn responded(
        status: u16,
        retry_after: Option<Duration>,
        events_handled: Option<usize>,
        excerpt: Option<String>,
        redirect_target: Option<String>,
    ) -> Self {
        let end = RequestEnd::Responded { status, has_retry_after: retry_after.is_some() };
        Self {
            end,
            retry_after,
            events_handled,
            connection: None,
            detail: Detail::Response { excerpt, redirect_target },
        }
    }

    pub(crate) const fn timed_out(end: RequestEnd, after: Duration) -> Self {
        Self { end, retry_after: None, events_handled: None, connection: None, detail: Detail::TimedOut(after) }
    }

    /// Builds the result for a failed connection attempt.
    pub(crate) fn connect_error(error: ConnectError) -> Self {
        let end = match error {
            ConnectError::Forbidden { .. } => RequestEnd::AddressRefused,
            _ => RequestEnd::NotConnected,
        };
        Self::failed(end, error)
    }

    /// Builds the result for a request that could not be built. Like a failed connection, it sent nothing.
    pub(crate) fn nothing_sent(error: impl Error + Send + Sync + 'static) -> Self {
        Self::failed(RequestEnd::NotConnected, error)
    }

    pub(crate) fn from_client_error(error: hyper_util::client::legacy::Error) -> Self {
        let end = if !error.is_connect() {
            // hyper does not reliably report whether the request was written, so assume that it may have been.
            RequestEnd::NoResponse
        } else if is_forbidden(&error) {
            RequestEnd::AddressRefused
        } else {
            RequestEnd::NotConnected
        };
        Self::failed(end, error)
    }

    fn failed(end: RequestEnd, cause: impl Error + Send + Sync + 'static) -> Self {
        Self { end, retry_after: None, events_handled: None, connection: None, detail: Detail::Cause(Box::new(cause)) }
    }

    /// Whether the connection closed before a response arrived. A timeout does not count.
    pub(crate) fn was_closed(&self) -> bool {
        self.end == RequestEnd::NoResponse && matches!(self.detail, Detail::Cause(_))
    }

    /// Returns the `Retry-After` delay if the status indicates throttling or overload.
    pub(crate) fn delay(&self) -> Option<Duration> {
        match self.end {
            RequestEnd::Responded { status: 425 | 429 | 503 | 507 | 509 | 529, .. } => {
                self.retry_after.map(|delay| delay.min(MAX_DELAY))
            }
            // `Retry-After` has a different meaning with other statuses, such as redirects.
            _ => None,
        }
    }

    /// Builds the error to report.
    pub(crate) fn into_error(self, kind: ErrorKind, origin: &str) -> PublishError {
        self.into_error_with_sizes(kind, origin, None)
    }

    /// Like [`Self::into_error`]. `sizes` describes a request that the endpoint found too large.
    pub(crate) fn into_error_with_sizes(self, kind: ErrorKind, origin: &str, sizes: Option<&str>) -> PublishError {
        let error = PublishError::new(kind, self.describe(origin, sizes));
        match self.detail {
            Detail::Cause(cause) => error.with_source(Cause(cause)),
            Detail::Response { excerpt: Some(excerpt), .. } => error.with_response_body(excerpt),
            _ => error,
        }
    }

    /// Builds the error for a 2xx response that does not confirm its batch of `events`.
    pub(crate) fn into_confirmation_error(self, events: usize, origin: &str) -> PublishError {
        let header = match self.events_handled {
            Some(handled) => format!("with `events-handled: {handled}`"),
            None => "without a number in `events-handled`".to_owned(),
        };
        let detail = format!(
            "{} {header}; it must send that header with the number of events in the request, here {events}; or set \
             confirm_batches = false to accept any 2xx",
            self.describe(origin, None)
        );
        PublishError::new(ErrorKind::Misconfigured, detail)
    }

    fn describe(&self, origin: &str, sizes: Option<&str>) -> String {
        match (self.end, &self.detail) {
            (RequestEnd::Responded { status, .. }, Detail::Response { redirect_target, .. }) => {
                let mut message = format!("{origin} returned {}", describe_status(status));
                if let Some(sizes) = sizes {
                    message.push_str(&format!(" ({sizes})"));
                }
                if (300..400).contains(&status) {
                    message.push_str(&describe_redirect(redirect_target.as_deref()));
                }
                message
            }
            (RequestEnd::NoResponse, Detail::TimedOut(after)) => {
                format!("sent to {origin}, no response within {after:?}")
            }
            (_, Detail::TimedOut(after)) => format!("no connection to {origin} within {after:?}"),
            (RequestEnd::NoResponse, _) => format!("sent to {origin}, but the connection closed without a response"),
            _ => format!("no connection to {origin}"),
        }
    }
}

/// What an error message can say about a request, beyond how it ended.
enum Detail {
    Cause(Box<dyn Error + Send + Sync>),
    TimedOut(Duration),
    Response { excerpt: Option<String>, redirect_target: Option<String> },
}

/// Returns the status code, followed by its standard name if it has one.
fn describe_status(status: u16) -> String {
    let name = StatusCode::from_u16(status).ok().and_then(|status| status.canonical_reason());
    match name {
        Some(name) => format!("{status} {name}"),
        None => status.to_string(),
    }
}

fn describe_redirect(redirect_target: Option<&str>) -> String {
    let place = redirect_target.map(|place| format!(" to {place}")).unwrap_or_default();
    format!(": a redirect{place}, which is not followed; set url to the new location")
}

fn is_forbidden(error: &hyper_util::client::legacy::Error) -> bool {
    causes(error).any(|cause| matches!(cause.downcast_ref(), Some(ConnectError::Forbidden { .. })))
}

/// Wraps a boxed error so that it implements `Error`.
#[derive(Debug, thiserror::Error)]
#[error(transparent)]
struct Cause(#[from] Box<dyn Error + Send + Sync>);
