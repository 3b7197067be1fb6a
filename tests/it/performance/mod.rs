//! Bounds on database load, table size and memory.

mod budget;
mod cost;
mod idle_load;
mod large_backlog;
mod trigger_budget;
mod vacuum;
