//! Combines optional deadlines.

use tokio::time::Instant;

/// Returns the deadline that comes first, where `None` means never.
pub(super) fn earlier(one: Option<Instant>, other: Option<Instant>) -> Option<Instant> {
    one.into_iter().chain(other).min()
}
