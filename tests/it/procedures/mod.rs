//! The operators' procedures, against a whole service with the least-privilege roles.

mod commands;
mod consumers;
mod erase;
mod nats_streams;
mod remedies;
mod runbooks;
mod service;
mod verify;
