//! Reads events in id order without skipping late commits.

mod cursor;
mod epoch;
pub(crate) mod lane;
mod limits;
pub(crate) mod matching;
mod page;
mod plans;
pub(crate) mod statements;
mod watermark;
