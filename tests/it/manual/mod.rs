//! Runs the commands, scripts and example programs in the manual.

mod axum_service;
mod backup;
mod blue_green;
mod configurations;
mod figures;
mod idempotent_consumer;
mod journal_relay;
mod modular_monolith;
mod producers;
mod saga;
mod scaling_out;
mod service_unit;
mod walkthrough;
