//! Subscribers, typed consumers and the Python example.

mod chaos;
mod conformance;
mod deploys;
mod handlers;
mod moving;
mod python;
mod redis;
mod subscriptions;
