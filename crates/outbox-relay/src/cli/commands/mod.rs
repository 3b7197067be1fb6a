//! One module per command. `run` and `console` are in `daemon`.

pub(super) mod adopt;
pub(super) mod audit;
mod backfill;
pub(super) mod blocked;
pub(super) mod check;
pub(super) mod dead_letters;
pub(super) mod enqueue;
pub(super) mod erase;
pub(super) mod events;
pub(super) mod gaps;
pub(super) mod generate;
pub(super) mod handlers;
pub(super) mod inbox;
pub(super) mod init;
pub(super) mod migrate;
pub(super) mod migrate_sql;
pub(super) mod provision;
pub(super) mod purge;
mod repair;
pub(super) mod replay;
pub(super) mod retries;
pub(super) mod routes;
pub(super) mod scheduled;
pub(super) mod status;
mod verify;
pub(super) mod wal;
