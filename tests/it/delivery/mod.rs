//! Delivery guarantees and features when no process or server fails.

mod atomicity;
mod history;
mod large_events;
mod late_commits;
mod names_and_ids;
mod order;
mod order_at_commit;
mod orms;
mod retries;
mod routes;
mod run_until_idle;
mod scheduled;
mod sends;
