//! Periodic jobs that serve all routes of a relay.

pub(super) mod promoter;
pub(super) mod unrouted;
