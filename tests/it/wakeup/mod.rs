//! Waking idle relays through the doorbell or by polling.

mod doorbell;
mod doorbell_overhead;
mod routes;
mod thundering_herd;
