//! Tracks the stored capture position over time, to detect stalls and to tell when a gap began. Performs no I/O.

use std::time::Duration;

use tokio::time::Instant;

use super::position::{Lsn, Position};

#[derive(Debug, Default)]
pub(super) struct Progress {
    /// The latest capture position, and since when it has been behind the end of the WAL without advancing.
    waiting: Option<(Position, Instant)>,
    /// An earlier end of the WAL and the server's time at that point. Once capture reaches that LSN, everything
    /// committed before that time has been copied.
    target: Option<(Lsn, String)>,
    complete_until: Option<String>,
}

impl Progress {
    /// Records the current capture position and end of the WAL. Returns how long the position has been behind the end
    /// of the WAL without advancing.
    pub(super) fn sample(&mut self, position: Position, flushed: Lsn, server_time: &str, now: Instant) -> Duration {
        if let Some((_, time)) = self.target.take_if(|(end, _)| position.lsn >= *end) {
            self.complete_until = Some(time);
        }
        self.target.get_or_insert_with(|| (flushed, server_time.to_owned()));
        self.waiting.take_if(|(earlier, _)| *earlier != position || position.lsn >= flushed);
        now.duration_since(self.waiting.get_or_insert((position, now)).1)
    }

    /// Resets the stall timer when the stream ends, so that the time without a stream does not count as a stall.
    pub(super) fn interrupt(&mut self) {
        self.waiting = None;
    }

    /// Returns a server time before which all committed events have been copied, if one was observed.
    pub(super) fn complete_until(&self) -> Option<&str> {
        self.complete_until.as_deref()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lagging_capture_counts_as_stalled_only_while_its_wal_position_does_not_advance() {
        let (mut progress, start) = (Progress::default(), Instant::now());
        for (second, position, flushed, stalled, complete) in [
            (0, 10, 20, 0, None),
            (5, 10, 30, 5, None),
            (6, 15, 40, 0, None),
            (7, 25, 50, 0, Some("0")),
            (8, 50, 50, 0, Some("7")),
            (99, 50, 50, 0, Some("8")),
        ] {
            let now = start + Duration::from_secs(second);
            let waited = progress.sample(Position::at(Lsn(position)), Lsn(flushed), &second.to_string(), now);
            assert_eq!((waited.as_secs(), progress.complete_until()), (stalled, complete), "{second}");
        }
    }
}
