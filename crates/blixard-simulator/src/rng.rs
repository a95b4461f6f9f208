//! Random numbers from a seed: the same seed gives the same run on every machine.

use std::time::Duration;

use parking_lot::Mutex;

/// A generator of random numbers. It can be shared between tasks.
pub(crate) struct SeededRng(Mutex<u64>);

impl SeededRng {
    pub(crate) fn new(seed: u64) -> Self {
        Self(Mutex::new(seed))
    }

    /// Returns the next number of the SplitMix64 generator.
    fn next(&self) -> u64 {
        let mut state = self.0.lock();
        *state = state.wrapping_add(0x9E37_79B9_7F4A_7C15);
        let mut mixed = *state;
        mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
        mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
        mixed ^ (mixed >> 31)
    }

    /// Returns a number from `from` to `to`, both included.
    pub(crate) fn between(&self, from: u64, to: u64) -> u64 {
        from + self.next() % (to - from + 1)
    }

    /// Returns true with a probability of `chance` percent.
    pub(crate) fn percent(&self, chance: u64) -> bool {
        self.next() % 100 < chance
    }

    /// Returns a duration from `from` to `to` microseconds.
    pub(crate) fn micros(&self, from: u64, to: u64) -> Duration {
        Duration::from_micros(self.between(from, to))
    }

    /// Returns a duration from `from` to `to` milliseconds.
    pub(crate) fn millis(&self, from: u64, to: u64) -> Duration {
        self.micros(from * 1000, to * 1000)
    }

    /// Returns a random element of a list, or `None` when it is empty.
    pub(crate) fn pick<'a, T>(&self, of: &'a [T]) -> Option<&'a T> {
        (!of.is_empty()).then(|| &of[self.between(0, of.len() as u64 - 1) as usize])
    }
}
