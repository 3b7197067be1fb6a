//! Subscribers, typed consumers, and sources with HTTP handlers.

mod chaos;
mod conformance;
mod deploys;
mod handlers;
mod moving;
mod redis;
mod source;
mod subscriptions;
