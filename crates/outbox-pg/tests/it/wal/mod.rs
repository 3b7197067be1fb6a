//! Tests of WAL capture.

mod fixture;
mod parsers;
mod slow;
