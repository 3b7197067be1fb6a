//! RabbitMQ: private nodes, and the shared broker of a test run.
//!
//! A private node has its own ports, port mapper, Erlang cookie and directories, and does not need root. Start-up takes
//! 4 to 7 s, so most tests use unique queue and exchange names on one [`shared`] broker. A test that kills, pauses or
//! blocks the broker starts a private node with [`RabbitMq::start`].

mod binaries;
mod node;
mod shared;
mod tls;

pub(crate) use binaries::conda_prefix;
pub use binaries::{Binaries, ROOT_VARIABLE, VERSION};
pub use node::{Detached, RabbitMq};
pub use shared::{MANAGEMENT_URL_VARIABLE, URL_VARIABLE, shared, shared_management, shared_or_skip};
pub use tls::{ClientCertificates, Tls};
