//! What an event's earlier publishes suggest about it. This is kept in memory only.

/// The failures that decide whether an event is published with others. The event's stored crash count is separate.
#[derive(Debug, Default)]
pub(super) struct Suspicion {
    /// Consecutive lost acknowledgements.
    lost_acks: u8,
    has_failed_probe: bool,
    has_panicked: bool,
    has_failed_on_topic: bool,
}

impl Suspicion {
    /// Records a lost acknowledgement.
    pub(super) fn lose_ack(&mut self, was_topic_probe: bool) {
        if was_topic_probe && self.is_suspect() {
            self.has_failed_probe = true;
        }
        self.lost_acks = self.lost_acks.saturating_add(1);
    }

    /// Records a publish that failed without breaking the connection.
    pub(super) fn connection_survived(&mut self) {
        self.lost_acks = 0;
        self.has_failed_probe = false;
    }

    /// Records a failure that can pause the event's topic, and that left the connection intact.
    pub(super) fn failed_on_topic(&mut self) {
        self.connection_survived();
        self.has_failed_on_topic = true;
    }

    /// Records that the publisher panicked on a batch that contained the event.
    pub(super) fn panicked(&mut self) {
        self.has_panicked = true;
    }

    /// A *suspect* lost two acknowledgements in a row, so it may be what breaks the connection.
    pub(super) fn is_suspect(&self) -> bool {
        self.lost_acks >= 2
    }

    /// Whether the event was a suspect and then lost its acknowledgement while probing a paused topic. It is now
    /// published alone even though its topic is paused.
    pub(super) fn has_failed_probe(&self) -> bool {
        self.has_failed_probe
    }

    /// Whether the event needs its own batch, because it may be what makes the publisher panic.
    pub(super) fn has_panicked(&self) -> bool {
        self.has_panicked
    }

    /// Whether a pause of the event's topic applies to it. Other events are preferred for probing that topic.
    pub(super) fn has_failed_on_topic(&self) -> bool {
        self.has_failed_on_topic
    }

    /// Whether the event may share a batch with others.
    pub(super) fn allows_batching(&self) -> bool {
        !self.has_panicked && !self.is_suspect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn two_lost_acknowledgements_in_a_row_make_a_suspect() {
        let mut suspicion = Suspicion::default();
        suspicion.lose_ack(false);
        suspicion.connection_survived();
        suspicion.lose_ack(true);
        assert!(suspicion.allows_batching());
        suspicion.lose_ack(true);
        assert!(suspicion.is_suspect() && !suspicion.allows_batching() && !suspicion.has_failed_probe());
        suspicion.lose_ack(true);
        assert!(suspicion.has_failed_probe());
        suspicion.failed_on_topic();
        assert!(suspicion.allows_batching() && suspicion.has_failed_on_topic() && !suspicion.has_failed_probe());
    }

    #[test]
    fn panic_is_not_cleared_by_a_later_response() {
        let mut suspicion = Suspicion::default();
        suspicion.panicked();
        suspicion.connection_survived();
        assert!(!suspicion.allows_batching());
    }
}
