//! Recovery from crashes, outages and network faults.

mod aborted_runs;
mod crash_isolation;
mod database_faults;
mod hung_connections;
mod injected_defects;
mod long_outages;
mod outages;
mod refused_batches;
mod relay_kills;
