//! Chooses what the store's cursor does next, if several jobs are due.
//!
//! Reloads alternate with forward reads, and pages of the full sweep alternate with both, so that none starves.

use crate::engine::command::ReadKind;
use crate::engine::context::Context;

/// What the store's cursor can be asked to do.
#[derive(Debug)]
pub(super) enum Job {
    Read(ReadKind),
    /// Read a page of the periodic scan for events that reads have missed.
    Sweep,
}

/// The jobs that could start now.
#[derive(Debug, Clone, Copy)]
pub(super) struct DueJobs {
    pub(super) forward_read: bool,
    pub(super) reload: bool,
    pub(super) sweep: bool,
}

/// Remembers which jobs have just had their turn.
#[derive(Debug, Default)]
pub(super) struct Turns {
    /// Whether the last choice was a page of the sweep.
    swept_last: bool,
    /// Whether the last read was a reload, rather than a forward read.
    reloaded_last: bool,
}

impl Turns {
    pub(super) fn next_job(&mut self, cx: &mut Context<'_>, due: DueJobs) -> Option<Job> {
        let is_read_due = due.forward_read || due.reload;
        let may_sweep = !self.swept_last || !is_read_due;
        if due.sweep && may_sweep {
            self.swept_last = true;
            return Some(Job::Sweep);
        }

        self.swept_last = false;
        self.next_read(cx, due)
    }

    fn next_read(&mut self, cx: &mut Context<'_>, due: DueJobs) -> Option<Job> {
        let may_reload = !self.reloaded_last || !due.forward_read;
        let reload = if due.reload && may_reload { cx.buffer.begin_reload(cx.now) } else { None };
        if let Some(reload) = reload {
            self.reloaded_last = true;
            return Some(Job::Read(ReadKind::Reload(reload)));
        }

        if due.forward_read {
            self.reloaded_last = false;
            return Some(Job::Read(ReadKind::Forward));
        }
        None
    }

    /// Records a failover check, which does not wait for its turn. It is a read, so the sweep may go next.
    pub(super) fn record_failover_check(&mut self) {
        self.swept_last = false;
    }
}
