//! Decides which records may share a batch with an earlier record of their aggregate.
//!
//! Kafka stores a record batch entirely or not at all, but after a failed batch the client sends the partition's next
//! one. A record may therefore follow its predecessor only within the same batch.
//!
//! The client also halves a batch that the broker finds too large, twice at most, and sends the pieces independently. A
//! batch is kept within the topic's limit so that this does not happen. In case the limit has just been lowered, each
//! quarter is also kept within [`MAX_PIECE_BYTES`], so that every piece is accepted.

pub(crate) mod limits;

use foldhash::HashMap;

/// The size limit for each quarter of a batch. With framing and incompressible data, a quarter stays under 128 KiB.
pub(crate) const MAX_PIECE_BYTES: usize = 120 * 1024;

/// A topic and a partition.
pub(crate) type Partition<'a> = (&'a str, i32);

/// The batches being formed, one per partition.
#[derive(Debug, Default)]
pub(crate) struct Batches<'a>(HashMap<Partition<'a>, Batch>);

#[derive(Debug, Default, Clone, Copy)]
struct Batch {
    records: usize,
    bytes: usize,
    largest: usize,
}

impl<'a> Batches<'a> {
    /// Adds a record to its partition's batch and returns `true`, unless the batch would exceed `limit` or a quarter of
    /// it could exceed [`MAX_PIECE_BYTES`].
    pub(crate) fn add(&mut self, partition: Partition<'a>, bytes: usize, limit: usize) -> bool {
        let batch = self.0.entry(partition).or_default();
        let grown = Batch { records: batch.records + 1, bytes: batch.bytes + bytes, largest: batch.largest.max(bytes) };
        let largest_piece = (grown.records.div_ceil(4) * grown.largest).min(grown.bytes);
        // Compression adds up to 1% to data that it cannot shrink.
        let fits = grown.bytes <= limit - limit / 50 && largest_piece <= MAX_PIECE_BYTES;
        if fits {
            *batch = grown;
        }
        fits
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn accepted(sizes: impl IntoIterator<Item = usize>, limit: usize) -> usize {
        let mut batches = Batches::default();
        sizes.into_iter().take_while(|bytes| batches.add(("t", 0), *bytes, limit)).count()
    }

    #[test]
    fn ordered_batch_stays_within_size_limits_even_if_split_into_quarters() {
        let repeat = std::iter::repeat;
        assert_eq!(accepted(repeat(1_000), 50_000), 49);
        assert_eq!(accepted(repeat(1_024), 1 << 20), 480);
        assert_eq!(accepted(repeat(MAX_PIECE_BYTES), 1 << 20), 4);
        assert_eq!(accepted([100, MAX_PIECE_BYTES + 1], 1 << 20), 1);
        assert_eq!(accepted([100_000].into_iter().chain(repeat(1_000)), 1 << 20), 23);
    }
}
