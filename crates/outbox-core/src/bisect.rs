//! Batch sizing that finds the item responsible for a failed batch.

/// A batch size that halves after a failure and doubles after a success.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Bisect {
    size: usize,
    max: usize,
}

impl Bisect {
    /// Starts with batches of `max` items.
    #[must_use]
    pub const fn new(max: usize) -> Self {
        Self { size: max, max }
    }

    /// Returns the size of the next batch.
    #[must_use]
    pub const fn size(&self) -> usize {
        self.size
    }

    /// Records a successful batch.
    pub fn succeeded(&mut self) {
        self.size = self.size.saturating_mul(2).min(self.max);
    }

    /// Records that a batch of `len` items failed. If `len` is 1, that item is the cause.
    pub fn failed(&mut self, len: usize) {
        self.size = (len / 2).max(1);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn batch_size_halves_on_failure_and_doubles_on_success_up_to_the_maximum() {
        let mut bisect = Bisect::new(6);
        let sizes = [false, false, false, true, true, true].map(|succeeded| {
            if succeeded {
                bisect.succeeded()
            } else {
                bisect.failed(bisect.size())
            }
            bisect.size()
        });
        assert_eq!(sizes, [3, 1, 1, 2, 4, 6]);
    }
}
