//! How long published events and dead letters are kept.

use std::ops::RangeInclusive;
use std::time::Duration;

use outbox_pg::Partition;

use super::keys::Value;
use super::model::Reader;
use super::path::Path;
use super::{History, format_duration};
use crate::failure::problem::Problem;

/// How long published events and dead letters may be kept: they are looked at once an hour, and PostgreSQL's clock begins
/// some thousand years ago.
const KEPT: RangeInclusive<Duration> = Duration::from_secs(3_600)..=Duration::from_secs(36_500 * 24 * 3_600);

impl Reader<'_> {
    pub(super) fn history(&self, problems: &mut Vec<Problem>) -> Option<History> {
        let path = |name: &str| Path::new(None, format!("history.{name}"));
        let partition = match self.text(&path("partition"))?.as_str() {
            "month" => Partition::Month,
            _ => Partition::Day,
        };
        Some(History { keep: self.kept("history.keep", problems)?, partition })
    }

    pub(super) fn kept(&self, key: &str, problems: &mut Vec<Problem>) -> Option<Duration> {
        let path = Path::new(None, key.to_owned());
        let Value::OptionalDuration(Some(keep)) = self.value(&path)? else { return None };
        if !KEPT.contains(&keep) {
            let problem = format!("must be 1h to 36500d, or `off`, got {}", format_duration(keep));
            problems.push(self.problem(&path, problem));
        }
        Some(keep)
    }
}
