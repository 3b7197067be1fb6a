//! Operator actions shared by the CLI, the HTTP API and the console. Nothing here uses clap, axum or stdout.

mod capture;
pub(crate) mod check;
mod database;
mod diagnosis;
mod error;
pub(crate) mod events;
mod job;
mod request;
pub(crate) mod response;
pub(crate) mod routes;
mod service;

pub(crate) use self::capture::CaptureService;
pub(crate) use self::database::Limits;
pub(crate) use self::diagnosis::Cause;
pub(crate) use self::error::{AdminError, ErrorCode};
pub(crate) use self::job::Job;
pub(crate) use self::request::{Action, Change, Due, ERROR_KINDS, EventQuery, Filter, Page, RouteChange};
pub(crate) use self::service::AdminService;
