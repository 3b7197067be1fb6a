//! Informs a route's wakeup, which says when new events may have been committed.
//!
//! The wakeup must know when the route reads new events, and from which buckets. Reloads do not concern it.

use outbox_core::{Activity, Buckets, ReadBatch, Selection, WakeCause, Wakeup};

/// One pipeline's use of the route's wakeup.
pub(super) struct Wakeups<'a> {
    wakeup: &'a mut dyn Wakeup,
    /// Which of the outbox's events are this route's.
    selection: &'a Selection,
    /// Whether the wakeup has been told that the route has no buckets to read.
    is_resting: bool,
}

impl<'a> Wakeups<'a> {
    pub(super) fn new(wakeup: &'a mut dyn Wakeup, selection: &'a Selection) -> Self {
        Self { wakeup, selection, is_resting: false }
    }

    /// Whether a commit would wake the route now, or `None` if the wakeup only polls.
    pub(super) fn is_listening(&self) -> Option<bool> {
        self.wakeup.is_listening()
    }

    pub(super) fn wait(&mut self) -> impl Future<Output = WakeCause> {
        self.wakeup.wait()
    }

    /// Tells the wakeup if the route no longer has any bucket to read.
    pub(super) fn update_buckets(&mut self, buckets: Buckets) {
        if buckets.is_empty() && !self.is_resting {
            self.wakeup.note(Activity::Resting);
        }
        self.is_resting = buckets.is_empty();
    }

    pub(super) fn on_read_started(&mut self, buckets: Buckets) {
        self.wakeup.set_scope(self.selection, buckets);
        self.wakeup.note(Activity::Reading);
    }

    /// Decides whether the route goes on reading, and tells the wakeup if it does.
    pub(super) fn on_read_ended(&mut self, read: &ReadBatch) -> NextRead {
        // The buckets were released during this read, and the wakeup must still take the route to be resting.
        if self.is_resting {
            return NextRead::AsScheduled;
        }
        if self.has_caught_up(read) {
            return NextRead::AfterWakeup;
        }

        // This activity also stands for a read that found nothing, but stopped before the end of the outbox.
        self.wakeup.note(Activity::Found);
        NextRead::AsScheduled
    }

    /// A route normally reads until it finds nothing. It can stop as soon as it reaches the end of the outbox if the
    /// wakeup `is_notified`, which promises a wakeup for every commit that this read may have missed.
    fn has_caught_up(&self, read: &ReadBatch) -> bool {
        read.complete && (read.events.is_empty() || self.wakeup.is_notified())
    }
}

/// When a route next reads new events.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum NextRead {
    /// When the pipeline chooses to.
    AsScheduled,
    AfterWakeup,
}
