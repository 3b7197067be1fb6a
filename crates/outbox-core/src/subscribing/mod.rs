//! The contract of a subscriber, and the messages and positions that it returns.

pub(crate) mod decode;
pub(crate) mod delivery;
pub(crate) mod mapped;
pub(crate) mod position;
pub(crate) mod start;
pub(crate) mod subscriber;
pub(crate) mod unknown_aggregate;
