//! Caches which subjects are captured by a stream that accepts batches.
//!
//! The cache is filled from acknowledgements, which needs no permission and also works for streams in other accounts.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::batch::BatchSupport;

/// The delay before batching is tried again on a subject whose stream did not support it.
const RETRY_DELAY: Duration = Duration::from_secs(60);

/// The cache is cleared when it holds this many subjects.
const MAX_SUBJECTS: usize = 10_000;

/// Subjects longer than this are never batched. A batch uses a longer reply subject than a standalone message, and both
/// subjects must fit into one protocol line.
const MAX_SUBJECT_BYTES: usize = 1_024;

#[derive(Debug, Default)]
pub(crate) struct BatchStreams(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    subjects: HashMap<String, Cached>,
    /// Whether any stream has accepted a batch.
    has_stream: bool,
    /// Until this time, batching is disabled for all subjects. This applies when a stream has refused batches and no
    /// stream has accepted one yet.
    retry_at: Option<Instant>,
}

impl BatchStreams {
    /// Whether batching is currently disabled for all subjects.
    pub(crate) fn are_unsupported(&self) -> bool {
        let state = self.0.lock();
        !state.has_stream && state.retry_at.is_some_and(|at| Instant::now() < at)
    }

    pub(crate) fn get(&self, subject: &str) -> SubjectSupport {
        match self.0.lock().subjects.get(subject) {
            Some(Cached::Accepted { stream }) => SubjectSupport::Stream(Arc::clone(stream)),
            Some(Cached::Refused { retry_at }) if Instant::now() < *retry_at => SubjectSupport::Unsupported,
            _ if subject.len() > MAX_SUBJECT_BYTES => SubjectSupport::Unsupported,
            _ => SubjectSupport::Untried,
        }
    }

    /// Makes the next batch on this subject a test batch.
    pub(crate) fn forget(&self, subject: &str) {
        self.record(subject, &BatchSupport::Unknown);
    }

    pub(crate) fn record(&self, subject: &str, support: &BatchSupport) {
        let mut state = self.0.lock();
        if state.subjects.len() >= MAX_SUBJECTS {
            state.subjects.clear();
        }

        match support {
            BatchSupport::SupportedBy(stream) => {
                state.has_stream = true;
                state.subjects.insert(subject.to_owned(), Cached::Accepted { stream: stream.as_str().into() });
            }
            BatchSupport::Unsupported => {
                let retry_at = Instant::now() + RETRY_DELAY;
                state.retry_at = Some(retry_at);
                state.subjects.insert(subject.to_owned(), Cached::Refused { retry_at });
            }
            BatchSupport::Unknown => {
                state.subjects.remove(subject);
            }
        }
    }
}

/// Whether messages on a subject may be batched.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum SubjectSupport {
    /// The stream with this name captures the subject and accepts batches.
    Stream(Arc<str>),
    Unsupported,
    Untried,
}

/// The outcome of the last batch on a subject.
#[derive(Debug)]
enum Cached {
    Accepted { stream: Arc<str> },
    Refused { retry_at: Instant },
}
