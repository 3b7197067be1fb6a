//! Finds a subscription's stored positions, including those under its former names. No I/O.
//!
//! A mark is kept under the subscription's name. That changes if the address is spelt differently or the group gets
//! other topics, although the broker keeps the same subscription. Marks are therefore matched by their group.
//!
//! A log's identity tells a new spelling of an address from another broker. Without one, as on Redis, the group
//! decides when the consumer first arrives: on the same server, it exists and has read up to the mark. The first mark
//! under the new name records the answer. It copies the former mark's `log`, or has its own name there.
//!
//! A renamed group is a new subscription at the broker, with marks of its own. It starts at the former group's.

use std::collections::{BTreeMap, BTreeSet};

use outbox_core::unstable::SubscriptionAddress;
use outbox_core::{Cursor, Log};
use outbox_pg::unstable::{Mark, Marks};

/// The name of a subscription, and those of all the consumer's current ones.
#[derive(Debug)]
pub(in crate::source) struct SubscriptionNames {
    pub(in crate::source) own: String,
    pub(in crate::source) configured: Vec<String>,
}

/// Returns the marks of the subscription `names.own`, under its current and former names.
pub(super) fn marks_under_all_names<'a>(
    names: &SubscriptionNames,
    marks: &'a Marks,
    logs: &BTreeMap<String, Log>,
) -> Vec<&'a Mark> {
    let own = SubscriptionAddress::parse(&names.own);

    // A name with the same group is still another subscription's if the consumer is configured with it too, or if both
    // its address and its log differ.
    let mut other_subscriptions: BTreeSet<&String> =
        names.configured.iter().filter(|name| **name != names.own).collect();
    for mark in &marks.rows {
        let is_elsewhere = !SubscriptionAddress::parse(&mark.subscription).shares_a_server_with(&own);
        if is_elsewhere && is_of_other_log(mark, &names.own, marks, logs) {
            other_subscriptions.insert(&mark.subscription);
        }
    }

    marks
        .rows
        .iter()
        .filter(|mark| {
            SubscriptionAddress::parse(&mark.subscription).has_name_of(&own)
                && !other_subscriptions.contains(&mark.subscription)
        })
        .collect()
}

/// Returns the subscription's furthest mark in each partition. A partition can have several, because during a deploy,
/// old replicas advance the mark under the old name and new replicas that under the new name.
pub(super) fn furthest_marks<'a>(
    names: &SubscriptionNames,
    marks: &'a Marks,
    logs: &BTreeMap<String, Log>,
) -> BTreeMap<&'a str, &'a Mark> {
    // At the same position, the mark under the current name wins.
    let rank = |mark: &Mark| (mark.stored_until, mark.subscription == names.own);

    let mut furthest: BTreeMap<&str, &Mark> = BTreeMap::new();
    for mark in marks_under_all_names(names, marks, logs) {
        if furthest.get(mark.partition.as_str()).is_none_or(|other| rank(other) < rank(mark)) {
            furthest.insert(&mark.partition, mark);
        }
    }
    furthest
}

/// Returns the furthest mark in `log` of a subscription that the consumer is not configured with.
pub(super) fn mark_of_former_group<'a>(names: &SubscriptionNames, marks: &'a Marks, log: &Log) -> Option<&'a Mark> {
    let own = SubscriptionAddress::parse(&names.own);
    let is_in_log = |mark: &Mark| match (&mark.log, &log.identity) {
        (Some(stored), Some(reported)) => stored == reported,
        _ => SubscriptionAddress::parse(&mark.subscription).has_source_of(&own),
    };

    let former = marks.rows.iter().filter(|mark| !names.configured.contains(&mark.subscription));
    former.filter(|mark| mark.partition == log.partition && is_in_log(mark)).max_by_key(|mark| mark.stored_until)
}

/// Whether a group with the name of `own` has marks at another address.
pub(super) fn has_marks_elsewhere(own: &str, marks: &Marks) -> bool {
    let own = SubscriptionAddress::parse(own);
    marks.rows.iter().any(|mark| {
        let other = SubscriptionAddress::parse(&mark.subscription);
        other.has_name_of(&own) && !other.shares_a_server_with(&own)
    })
}

/// Whether the subscription `current` receives what `former` has left unread. It does if it is the same group on the
/// same broker, or another group of the same stream or topics.
pub(in crate::source) fn continues(current: &str, former: &str, marks: &[Mark]) -> bool {
    let current_marks: Vec<&Mark> = marks.iter().filter(|mark| mark.subscription == current).collect();
    let former_marks: Vec<&Mark> = marks.iter().filter(|mark| mark.subscription == former).collect();

    let current = SubscriptionAddress::parse(current);
    let former = SubscriptionAddress::parse(former);
    let is_same_group = current.has_name_of(&former);
    if current.has_source_of(&former) || (is_same_group && current.shares_a_server_with(&former)) {
        return true;
    }

    // Only the marks can show that two addresses lead to one broker, so wait for the first one at the new address.
    if current_marks.is_empty() {
        return is_same_group && !former_marks.is_empty();
    }
    former_marks.iter().any(|old| {
        let new = current_marks.iter().find(|new| new.partition == old.partition);
        new.is_some_and(|new| new.log == old.log && (old.log.is_some() || is_same_group))
    })
}

/// Whether a mark from another address is for another log than the one that the subscription `own` reads.
fn is_of_other_log(mark: &Mark, own: &str, marks: &Marks, logs: &BTreeMap<String, Log>) -> bool {
    let Some(log) = logs.get(&mark.partition) else { return false };
    if let (Some(stored), Some(reported)) = (&mark.log, &log.identity) {
        return stored != reported;
    }

    match (mark_under(own, &mark.partition, marks), log.cursor) {
        (Some(own_mark), _) => own_mark.log != mark.log,
        (None, Cursor::Missing(_)) => true,
        (None, Cursor::At(next)) => next < mark.stored_until,
        // The group is in the middle of a batch, so it was in use before the consumer came to this address.
        (None, Cursor::Unknown) => false,
    }
}

/// Whether `mark` may be from another server although the group of `own` has reached it. A database that is restored
/// from before a move has lost the marks that would show it.
pub(super) fn may_predate_move(mark: &Mark, own: &str, marks: &Marks, log: &Log) -> bool {
    let has_identities = mark.log.is_some() && log.identity.is_some();
    let is_elsewhere =
        !SubscriptionAddress::parse(&mark.subscription).shares_a_server_with(&SubscriptionAddress::parse(own));
    let is_undecided = is_elsewhere && !has_identities && mark_under(own, &mark.partition, marks).is_none();

    is_undecided && mark.server != marks.server && log.cursor != Cursor::At(mark.stored_until)
}

fn mark_under<'a>(name: &str, partition: &str, marks: &'a Marks) -> Option<&'a Mark> {
    marks.rows.iter().find(|mark| mark.subscription == name && mark.partition == partition)
}

/// Returns the identity of a partition's log, if the subscriber has reported one.
pub(super) fn identity<'a>(logs: &'a BTreeMap<String, Log>, partition: &str) -> Option<&'a str> {
    logs.get(partition)?.identity.as_deref()
}
