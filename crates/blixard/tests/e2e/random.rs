//! Reproducible random numbers.

/// Random number generator. The same seed gives the same series.
pub(crate) struct Random(u64);

impl Random {
    pub(crate) fn new(seed: u64) -> Self {
        Self(seed)
    }

    /// Uses the seed in `BLIXARD_E2E_SEED`, or else the fixed one of the test. Prints the seed.
    pub(crate) fn seeded(fixed: u64) -> Self {
        let seed = number_in("BLIXARD_E2E_SEED").unwrap_or(fixed);
        println!("BLIXARD_E2E_SEED={seed} repeats this series");
        Self(seed)
    }

    pub(crate) fn below(&mut self, limit: u64) -> u64 {
        // The splitmix64 algorithm.
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        (z ^ (z >> 31)) % limit
    }

    /// Returns `count` items. Each item comes once, in a random order, before any comes again.
    pub(crate) fn series_of<T: Copy>(&mut self, items: &[T], count: u64) -> Vec<T> {
        let mut left = Vec::new();
        let next = |_| {
            if left.is_empty() {
                left = items.to_vec();
            }
            left.swap_remove(self.below(left.len() as u64) as usize)
        };
        (0..count).map(next).collect()
    }
}

/// Returns the number in an environment variable, if it is set.
pub(crate) fn number_in(variable: &str) -> Option<u64> {
    std::env::var(variable).ok().map(|text| {
        text.parse()
            .unwrap_or_else(|_| panic!("{variable} is not a number"))
    })
}
