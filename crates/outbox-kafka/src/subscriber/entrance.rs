//! Delays joining a consumer group that has a dead member.
//!
//! Joining starts a rebalance, which stops every member until all have rejoined or timed out. A crashed member never
//! rejoins. The process that replaces it would therefore stop the survivors until the crashed member's session expires.
//!
//! Kafka lists a crashed member like any other, so the new member watches the group's offsets from outside. A partition
//! is stuck if it has unread records at two checks in a row, and its committed offset has not moved in between. While
//! a partition is stuck, its member is presumed dead, and the new member waits.

use std::collections::{BTreeSet, HashMap};
use std::time::Duration;

use krafka::admin::AdminClient;
use krafka::consumer::TopicPartition;
use tokio::time::{Instant, sleep};

use super::offsets;

/// The pause before each check of the group.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// How long a group is watched before it counts as healthy. A dead member's partitions need time to fall behind.
const MIN_WATCH: Duration = Duration::from_secs(2);

/// Watches a group from outside, until a new member can join without stopping the others for long.
pub(super) struct JoinDelay {
    started: Instant,
    /// The IDs of the members when the watch started.
    members: BTreeSet<String>,
    /// The partitions that had unread records at the last check, with their committed offsets.
    lagging: HashMap<TopicPartition, Option<i64>>,
    has_logged: bool,
}

impl JoinDelay {
    /// Starts watching the group. Returns `None` if there is no need to wait, because the group has fewer than two
    /// members: it takes one that is dead and another that would be stopped.
    pub(super) async fn start_if_needed(admin: &AdminClient, group: &str) -> krafka::Result<Option<Self>> {
        let members = stable_members(admin, group).await?;
        if members.len() <= 1 {
            return Ok(None);
        }

        Ok(Some(Self { started: Instant::now(), members, lagging: HashMap::new(), has_logged: false }))
    }

    /// Sleeps for [`CHECK_INTERVAL`] and checks the group once. Advises joining once no partition is stuck, or once any
    /// dead member must be gone: the members have changed, or `session_timeout` has passed.
    pub(super) async fn pause_and_check(
        &mut self,
        admin: &AdminClient,
        group: &str,
        partitions: &[TopicPartition],
        session_timeout: Duration,
    ) -> krafka::Result<JoinAdvice> {
        sleep(CHECK_INTERVAL).await;
        if self.started.elapsed() >= session_timeout || stable_members(admin, group).await? != self.members {
            return Ok(JoinAdvice::Join);
        }

        let lagging = lagging_partitions(admin, group, partitions).await?;
        let is_stuck = lagging.iter().any(|(partition, committed)| self.lagging.get(partition) == Some(committed));
        self.lagging = lagging;

        if self.started.elapsed() < MIN_WATCH {
            return Ok(JoinAdvice::Wait);
        }

        if is_stuck && !self.has_logged {
            self.has_logged = true;
            tracing::info!(
                group,
                "a member of the consumer group is not reading; joining once its session has expired"
            );
        }
        Ok(if is_stuck { JoinAdvice::Wait } else { JoinAdvice::Join })
    }
}

/// What a new member should do after one check of the group.
#[derive(PartialEq, Eq)]
pub(super) enum JoinAdvice {
    Join,
    /// Check again before joining.
    Wait,
}

/// Returns the partitions that have unread records, with their committed offsets.
async fn lagging_partitions(
    admin: &AdminClient,
    group: &str,
    partitions: &[TopicPartition],
) -> krafka::Result<HashMap<TopicPartition, Option<i64>>> {
    let mut lagging = HashMap::new();
    for (partition, offsets) in offsets::read(admin, group, partitions).await? {
        if offsets.lag() > 0 {
            lagging.insert(partition, offsets.committed);
        }
    }
    Ok(lagging)
}

/// Returns the IDs of the group's members, or an empty set if the group is not stable. That ends the wait, because a
/// rebalance that is already running takes no longer with a new member.
async fn stable_members(admin: &AdminClient, group: &str) -> krafka::Result<BTreeSet<String>> {
    let mut described = Box::pin(admin.describe_consumer_groups([group], Default::default())).await?;

    match described.remove(group) {
        Some(Ok(group)) if group.state == "Stable" => {
            Ok(group.members.into_iter().map(|member| member.member_id).collect())
        }
        Some(Err(error)) => Err(error),
        _ => Ok(BTreeSet::new()),
    }
}
