//! Operator actions shared by the CLI, the HTTP API and the console. Nothing here uses clap, axum or stdout.

mod audience;
#[cfg(feature = "cli")]
mod capture;
mod cause;
#[cfg(feature = "cli")]
pub(crate) mod check;
mod database;
mod diagnosis;
mod enqueue;
mod error;
pub(crate) mod escape;
pub(crate) mod events;
pub(crate) mod failure;
mod job;
mod local;
mod overview;
mod pause;
mod progress;
mod request;
mod resend;
pub(crate) mod response;
pub(crate) mod routes;
mod service;
mod status;
pub(crate) mod subscription;
pub(crate) mod token;

pub(crate) use self::audience::Audience;
#[cfg(feature = "cli")]
pub(crate) use self::capture::CaptureService;
pub(crate) use self::cause::Cause;
pub(crate) use self::database::Limits;
#[cfg(feature = "cli")]
pub(crate) use self::database::scan;
pub(crate) use self::error::{AdminError, ErrorCode};
#[cfg(feature = "cli")]
pub(crate) use self::job::Job;
pub(crate) use self::local::LocalConfig;
#[cfg(feature = "cli")]
pub(crate) use self::local::LocalDestination;
pub(crate) use self::request::{
    Action, Change, ERROR_KINDS, EventQuery, Filter, Grouping, Page, RECOMMENDED_REASON_CHARS, RouteChange,
};
#[cfg(feature = "cli")]
pub(crate) use self::request::{BACKFILL_REASON, Due, TriggerChange, length_warnings};
pub(crate) use self::service::AdminService;
