//! Confirms that the publisher would notice if a stream elected a new leader. After an unnoticed election, a batch
//! could [lose events](super::aggregates), so without that confirmation events are sent as standalone messages.
//!
//! A new leader announces itself with an advisory message, but only within the stream's own NATS account. Two
//! conditions must therefore hold: the session receives advisories, and the stream is among those that the user's
//! account lists.

use std::collections::HashSet;

use parking_lot::{Mutex, MutexGuard};
use tokio::time::Instant;

use crate::config::NatsConfig;
use crate::connection::Session;
use crate::probe::{self, OwnStreams, STREAM_NAMES};
use crate::topic::subject_filter;
use crate::transmit::QUESTION_TIMEOUT;

/// Each set is cleared at this size.
const MAX_ENTRIES: usize = 10_000;

const SLOW_PATH: &str =
    "each aggregate sends one event per round trip, because ordered batches need notice of elections";

#[derive(Debug, Default)]
pub(crate) struct Safety {
    /// The streams that this account has listed.
    own_streams: Mutex<HashSet<String>>,
    /// The causes that have been logged, so that each is logged once.
    logged: Mutex<HashSet<String>>,
}

impl Safety {
    /// Whether the session notices elections in its own account. Logs once why it does not.
    pub(crate) fn sees_elections(&self, session: &Session) -> bool {
        let Some(cause) = session.why_elections_are_missed() else { return true };
        self.log_once(cause);
        false
    }

    /// Whether `stream`, which has stored a message on `subject`, is known to be in the user's account. Asks the server
    /// unless it has already confirmed that. Logs once why the answer is no.
    pub(crate) async fn confirm_own_account(&self, session: &Session, subject: &str, stream: &str) -> bool {
        if lock_bounded(&self.own_streams).contains(stream) {
            return true;
        }

        match probe::list_stream_names(session, subject, Instant::now() + QUESTION_TIMEOUT).await {
            OwnStreams::Streams(streams) if streams.iter().any(|own| own == stream) => {
                lock_bounded(&self.own_streams).insert(stream.to_owned());
                return true;
            }
            OwnStreams::Streams(_) => self.log_once(format!("stream `{stream}` belongs to another account")),
            OwnStreams::Denied => self.log_once(lookup_denied()),
            // The API does not respond while it elects its own leader. A later batch asks again.
            OwnStreams::Unanswered => {}
        }
        false
    }

    fn log_once(&self, cause: String) {
        let is_new = lock_bounded(&self.logged).insert(cause.clone());
        if is_new {
            tracing::warn!(cause, "{SLOW_PATH}");
        }
    }
}

/// Returns why ordered batches would not be used although they are enabled, or `None`. Publishes no event.
pub(crate) async fn obstacle(session: &Session, config: &NatsConfig) -> Option<String> {
    if !config.ordered_batches {
        return None;
    }

    // The server answers a subscription only to deny it. Subscribe before the lookup, so that any denial has arrived by
    // the time the lookup returns.
    session.watch_elections(config.connect_timeout).await;
    let filter = subject_filter(&config.topic);
    let listing = probe::list_stream_names(session, &filter, Instant::now() + config.connect_timeout).await;

    let cause = match listing {
        OwnStreams::Denied => lookup_denied(),
        OwnStreams::Streams(streams) if streams.is_empty() => "this account has no stream for the topic".to_owned(),
        OwnStreams::Streams(_) | OwnStreams::Unanswered => session.why_elections_are_missed()?,
    };
    Some(format!("{SLOW_PATH}: {cause}; fix that, or set ordered_batches = false"))
}

fn lookup_denied() -> String {
    format!("this user may not publish on `{STREAM_NAMES}`, which shows whether the stream is in its account")
}

/// Locks the set, and clears it if it has reached [`MAX_ENTRIES`].
fn lock_bounded(set: &Mutex<HashSet<String>>) -> MutexGuard<'_, HashSet<String>> {
    let mut set = set.lock();
    if set.len() >= MAX_ENTRIES {
        set.clear();
    }
    set
}
