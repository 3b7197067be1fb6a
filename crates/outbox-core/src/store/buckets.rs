//! Bucket sets, and the calculation of each relay's share of a route's buckets.

use std::fmt;

/// A set of a route's buckets. The bucket count is fixed at 64, and each aggregate belongs to one bucket.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Default)]
pub struct Buckets(u64);

impl Buckets {
    /// The number of buckets per route.
    pub const COUNT: usize = 64;
    /// The full set.
    pub const ALL: Self = Self(u64::MAX);
    /// The empty set.
    pub const NONE: Self = Self(0);

    /// Whether the set contains `bucket`.
    #[must_use]
    pub const fn contains(self, bucket: u16) -> bool {
        self.0 & Self::bit(bucket) != 0
    }

    /// Returns the set with `bucket` added. Values above 63 are ignored.
    #[must_use]
    pub const fn with(self, bucket: u16) -> Self {
        Self(self.0 | Self::bit(bucket))
    }

    /// Returns the buckets in either set.
    #[must_use]
    pub const fn union(self, other: Self) -> Self {
        Self(self.0 | other.0)
    }

    /// Returns the buckets in this set but not in `other`.
    #[must_use]
    pub const fn difference(self, other: Self) -> Self {
        Self(self.0 & !other.0)
    }

    /// The number of buckets in the set.
    #[must_use]
    pub const fn len(self) -> usize {
        self.0.count_ones() as usize
    }

    /// Whether the set is empty.
    #[must_use]
    pub const fn is_empty(self) -> bool {
        self.0 == 0
    }

    /// Returns the set as a bitmask, with bucket 0 as the least significant bit.
    #[must_use]
    pub const fn bits(self) -> u64 {
        self.0
    }

    /// Iterates in ascending order.
    pub fn iter(self) -> impl Iterator<Item = u16> {
        (0..64).filter(move |bucket| self.contains(*bucket))
    }

    const fn bit(bucket: u16) -> u64 {
        match 1_u64.checked_shl(bucket as u32) {
            Some(bit) => bit,
            None => 0,
        }
    }
}

impl FromIterator<u16> for Buckets {
    fn from_iter<T: IntoIterator<Item = u16>>(buckets: T) -> Self {
        buckets.into_iter().fold(Self::NONE, Self::with)
    }
}

impl fmt::Debug for Buckets {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_set().entries(self.iter()).finish()
    }
}

/// Returns how many buckets a relay should own, given that `sharing` relays divide the route's 64 buckets and `before`
/// of them come before it in a common order.
///
/// The results differ by at most one and sum to 64, so every bucket has an owner.
///
/// `before` is `None` for a relay that joined too recently to be given a share, because it may be crash-looping. Such a
/// relay keeps its `owned` buckets and acquires more only if no other relay can.
#[must_use]
pub const fn fair_share(sharing: usize, before: Option<usize>, owned: usize) -> usize {
    let Some(before) = before else {
        return if sharing == 0 { Buckets::COUNT } else { owned };
    };

    let sharing = if sharing == 0 { 1 } else { sharing };
    let even_share = Buckets::COUNT / sharing;
    let left_over = Buckets::COUNT % sharing;

    // The first relays each take one of the buckets that are left over.
    if before < left_over { even_share + 1 } else { even_share }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shares_differ_by_at_most_one_and_sum_to_bucket_count() {
        for relays in 1..=200 {
            let shares: Vec<usize> = (0..relays).map(|before| fair_share(relays, Some(before), 0)).collect();
            assert_eq!(shares.iter().sum::<usize>(), Buckets::COUNT, "{relays}");
            assert!(shares.iter().max().unwrap() - shares.iter().min().unwrap() <= 1, "{relays}");
            assert!(relays > Buckets::COUNT || shares.iter().all(|share| *share > 0), "{relays}");
        }
        assert_eq!(fair_share(0, Some(0), 0), Buckets::COUNT);
    }

    #[test]
    fn newly_joined_relay_acquires_buckets_only_if_it_is_the_only_relay() {
        assert_eq!(fair_share(0, None, 0), Buckets::COUNT);
        assert_eq!(fair_share(1, None, 0), 0);
        assert_eq!(fair_share(3, None, 7), 7);
    }

    #[test]
    fn bucket_set_supports_membership_union_and_difference() {
        let some: Buckets = [0, 5, 63].into_iter().collect();
        assert_eq!(some.iter().collect::<Vec<_>>(), [0, 5, 63]);
        assert!(some.contains(63) && !some.contains(62) && !some.contains(64) && !Buckets::ALL.contains(64));
        assert_eq!(some.with(64), some);
        assert_eq!((some.len(), Buckets::ALL.len(), Buckets::NONE.is_empty()), (3, Buckets::COUNT, true));
        assert_eq!(Buckets::ALL.difference(some).union(some), Buckets::ALL);
        assert_eq!(Buckets::ALL.difference(some).len(), 61);
        assert_eq!(format!("{some:?}"), "{0, 5, 63}");
    }
}
