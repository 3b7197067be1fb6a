//! Leases, rebalancing and takeover between relays.

mod clock_skew;
mod crash_detection;
mod destinations;
mod rebalancing;
mod rollouts;
mod yielding;
