//! Counters, status, problems and throttled logging for routes.

mod batch_timer;
mod destinations;
mod gauges;
mod health;
pub(crate) mod histogram;
mod log_limit;
mod outage_log;
#[cfg_attr(not(feature = "postgres"), allow(dead_code, unreachable_pub, reason = "`problems` exports it"))]
pub(crate) mod problem;
pub(crate) mod recorded;
mod reporter;
mod status;

pub(crate) use self::batch_timer::BatchTimer;
pub(crate) use self::destinations::DestinationFigures;
pub use self::gauges::Gauges;
pub(crate) use self::gauges::LiveGauges;
pub(crate) use self::health::LiveCounters;
pub use self::health::{Counters, RouteHealth};
pub(crate) use self::log_limit::LogLimit;
#[cfg(feature = "postgres")]
pub(crate) use self::log_limit::MESSAGES_PER_PERIOD;
pub(crate) use self::outage_log::OutageLog;
pub(crate) use self::reporter::{LogKind, Reporter, StoreCall};
pub use self::status::{DestinationState, RouteStatus, Unrouted};
