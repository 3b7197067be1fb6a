//! Tests of the consumer that need PostgreSQL but no broker.

mod released;
