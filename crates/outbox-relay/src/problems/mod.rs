//! What is wrong with an outbox. `status`, the API, the console and the `outbox_problems` gauge all show this one list.
//!
//! ```
//! # fn example(relay: &outbox_relay::PgRelay) {
//! for problem in relay.health().problems() {
//!     eprintln!("{problem}. {}", problem.code.remedy());
//! }
//! # }
//! ```

mod code;
mod component;
mod problem;
pub(crate) mod rules;

pub use self::code::{Code, Severity};
pub use self::component::Component;
pub(crate) use self::component::Components;
#[cfg(feature = "admin")]
pub(crate) use self::problem::ProblemJson;
pub use self::problem::{Problem, Scope};
