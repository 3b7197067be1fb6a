//! RabbitMQ: private nodes, and the shared broker of a test run.
//!
//! A private node has its own ports, port mapper, Erlang cookie and directories, and does not need root. Start-up takes
//! 4 to 7 s, so most tests use unique queue and exchange names on one [`shared()`] broker. A test that kills, pauses or
//! blocks the broker starts a private node with [`RabbitMq::start`].

mod binaries;
pub(crate) mod download;
mod node;
mod shared;
mod tls;

pub use binaries::{Binaries, ROOT_VARIABLE, VERSION};
pub use node::{Detached, RabbitMq};
pub use shared::{shared, shared_management, shared_or_skip};
pub use tls::{ClientCertificates, Tls};

/// The environment variable that holds the AMQP URL of an existing broker.
pub const URL_VARIABLE: &str = "OUTBOX_TEST_AMQP_URL";

/// The optional environment variable that holds the URL of the existing broker's management API, such as
/// `http://guest:guest@127.0.0.1:15672`.
pub const MANAGEMENT_URL_VARIABLE: &str = "OUTBOX_TEST_AMQP_MGMT_URL";
