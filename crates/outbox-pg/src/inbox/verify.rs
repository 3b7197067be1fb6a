//! The queries of `outbox-relay inbox verify`, which lists the published events that a consumer has never received.
//!
//! The command compares two tables, which may be in different databases:
//!
//! - The producer's *history* keeps its published events. [`Publications`] reads it in pages.
//! - The consumer's *inbox* keeps the IDs of the events that it has received. [`Receipts`] looks each page up in it.
//!
//! Both tables lose their old rows, so [`history_start`] and [`Receipts::complete_from`] say how far back each is
//! complete. [`unpublished()`] counts the events that have not been published yet.

pub use super::history_start::history_start;
pub use super::publications::{Publication, Publications};
pub use super::receipts::{Lookup, Receipts};
pub use super::unpublished::{Unpublished, unpublished};
