//! The operators' procedures, against a whole service with the least-privilege roles.

mod consumers;
mod erase;
mod full_stream;
mod runbooks;
mod service;
mod verify;
