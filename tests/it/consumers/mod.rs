//! Subscribers, typed consumers, and sources with HTTP handlers.

mod chaos;
mod conformance;
mod deploys;
mod failover;
mod handlers;
mod ledger;
mod moving;
mod positions;
mod redis;
mod source;
mod subscriptions;
