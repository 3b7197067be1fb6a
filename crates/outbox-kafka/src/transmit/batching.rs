//! Hands ordered batches to the client, so that it sends each as exactly one record batch.
//!
//! Kafka stores a record batch entirely or not at all. Several events of one aggregate therefore keep their order if
//! they share a batch. To control what goes into a batch, this module closes the client's open batches, queues the
//! records, and closes the batches again.
//!
//! Nothing here may await: the client's send loop shares this thread and must see all records at once.

use std::collections::HashMap;

use futures_util::FutureExt as _;
use krafka::producer::{Partitioner as _, Producer};
use tokio::task::unconstrained;

use super::chunk::{Chunk, ItemState};
use crate::config::KafkaConfig;
use crate::connection::{KeyHash, cached_partition_count, max_batch_bytes};
use crate::ordered::{Batches, Partition};

/// The maximum number of records queued for ordered batches at once. The client's send loop handles 4,096 commands per
/// iteration and may send an incomplete batch between iterations, so all records must fit into one iteration.
pub(super) const MAX_ORDERED_RECORDS: usize = 4_000;

/// Queues one batch per partition for the topics in `limits`, which holds their maximum batch sizes. Sets the entry in
/// `states` of each item that becomes part of a batch, and leaves the others as they are.
pub(super) fn queue_batches(
    producer: &Producer,
    chunk: &Chunk<'_>,
    limits: HashMap<&str, usize>,
    states: &mut [ItemState],
    config: &KafkaConfig,
) {
    let topics = batchable_topics(producer, limits, config);
    if topics.is_empty() {
        return;
    }

    // Start with empty batches, so that the records of other calls take none of their space.
    flush_open_batches(producer);

    let mut batches = Batches::default();
    // For each item, the partition in whose batch it has been queued.
    let mut queued_in: Vec<Option<Partition<'_>>> = vec![None; chunk.items.len()];
    for (at, item) in chunk.items.iter().enumerate().take(MAX_ORDERED_RECORDS) {
        let name = item.record.topic();
        let Some(topic) = topics.get(name) else { continue };
        let number = KeyHash(config.partitioner).partition(name, Some(item.record.key()), topic.partitions);
        let partition = (name, number);

        // An item that is not its aggregate's first unacknowledged one, the head, must share its predecessor's batch.
        let joins_predecessor = chunk.predecessor(item).is_some_and(|previous| queued_in[previous] == Some(partition));
        if !chunk.is_head(item) && !joins_predecessor {
            continue;
        }

        let record = item.record.unpack().partition(number);
        let was_added = batches.try_add(partition, record.estimated_size(), topic.max_batch_bytes);
        if !was_added {
            continue;
        }

        // Poll once instead of awaiting. An item that the client cannot take at once stays out of the batch, and so do
        // the later items of its aggregate.
        let enqueued = unconstrained(producer.enqueue(record)).now_or_never();
        if let Some(Ok(handle)) = enqueued {
            states[at] = ItemState::Queued(handle);
            queued_in[at] = Some(partition);
        }
    }

    flush_open_batches(producer);
}

/// Closes the open batches so that the client sends them. The first poll of a flush does this; awaiting the flush would
/// also wait for the records of other calls.
pub(super) fn flush_open_batches(producer: &Producer) {
    let _ = producer.flush().now_or_never();
}

/// What must be known about a topic to form its batches.
struct Topic {
    partitions: usize,
    max_batch_bytes: usize,
}

/// Returns the topics in `limits` whose partition count the client has cached.
fn batchable_topics<'t>(
    producer: &Producer,
    limits: HashMap<&'t str, usize>,
    config: &KafkaConfig,
) -> foldhash::HashMap<&'t str, Topic> {
    let mut topics = foldhash::HashMap::default();
    for (name, limit) in limits {
        if let Some(partitions) = cached_partition_count(producer, name) {
            topics.insert(name, Topic { partitions, max_batch_bytes: limit.min(max_batch_bytes(config)) });
        }
    }
    topics
}
