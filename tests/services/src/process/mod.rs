//! Child process management: process identity, signals, ports, temporary directories and cleanup.

mod command;
mod guard;
mod identity;
mod locate;
mod port;
mod server;
mod table;
mod user;
mod wait;

pub use command::run;
pub(crate) use command::{log_tail, run_within, spawn_server, tail};
pub use guard::{Guard, private_dir};
pub use identity::Identity;
pub(crate) use locate::{children, homebrew, installed, on_path};
pub use port::{free_port, is_listening};
pub use server::Detached;
pub(crate) use server::{Server, Spec};
pub(crate) use user::chown_unprivileged;
pub use user::{is_root, unprivileged};
pub(crate) use wait::kill_and_reap;
pub use wait::{HANG_GUARD, wait_until};
