//! Subscribers, typed consumers and the Python example.

mod chaos;
mod conformance;
mod handlers;
mod python;
