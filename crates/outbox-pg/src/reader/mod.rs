//! Reads events in id order without skipping late commits.

mod cursor;
mod epoch;
pub(crate) mod lane;
pub(crate) mod matching;
mod pace;
mod page;
mod plans;
mod reach;
pub(crate) mod statements;
mod watermark;
