//! What a service writes, and the envelope in which a store returns it.

pub(crate) mod envelope;
pub(crate) mod event;
pub(crate) mod event_id;
pub(crate) mod headers;
pub(crate) mod invalid_event;
pub(crate) mod payload;
pub(crate) mod send_key;
pub(crate) mod timestamp;
