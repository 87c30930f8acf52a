//! The simulation's only source of randomness. A seed always produces the same values.

use std::collections::VecDeque;

use rand_chacha::ChaCha8Rng;
use rand_chacha::rand_core::{Rng, SeedableRng};

/// A ChaCha8 generator. Sampling is implemented here, because a library's algorithm may change between
/// versions.
#[derive(Debug)]
pub struct Random {
    generator: ChaCha8Rng,
    /// The top bytes of the next numbers.
    choices: VecDeque<u8>,
}

impl Random {
    /// Creates a generator from a seed.
    pub fn new(seed: u64) -> Self {
        let mut bytes = [0; 32];
        bytes[..8].copy_from_slice(&seed.to_le_bytes());
        Self {
            generator: ChaCha8Rng::from_seed(bytes),
            choices: VecDeque::new(),
        }
    }

    /// Creates a generator whose first numbers have `choices` as their top bytes, which decide the samples.
    /// Their other bytes are random, so that ids stay unique whatever the choices are.
    pub fn starting_with(choices: &[u8]) -> Self {
        Self {
            choices: choices.to_vec().into(),
            ..Self::new(0)
        }
    }

    /// Returns an independent generator, and leaves this one's numbers as they are. A workload can make new choices
    /// with it, and seeds keep their other choices.
    pub fn fork(&self) -> Self {
        let mut generator = self.generator.clone();
        generator.set_stream(generator.get_stream() + 1);
        Self {
            generator,
            choices: VecDeque::new(),
        }
    }

    /// Returns a random `u64`.
    pub fn number(&mut self) -> u64 {
        let number = self.generator.next_u64();
        match self.choices.pop_front() {
            Some(choice) => u64::from(choice) << 56 | number >> 8,
            None => number,
        }
    }

    /// Returns a number below `limit`, or 0 if `limit` is 0.
    pub fn below(&mut self, limit: u64) -> u64 {
        ((u128::from(self.number()) * u128::from(limit)) >> 64) as u64
    }

    /// A number in a range, both ends included.
    pub fn within(&mut self, (low, high): (u64, u64)) -> u64 {
        low + self.below(high.saturating_sub(low) + 1)
    }

    /// Returns true with a probability of `chance` in 1,000.
    pub fn permille(&mut self, chance: u64) -> bool {
        self.below(1000) < chance
    }

    /// Returns an index below `len`, which must not be 0.
    pub fn index(&mut self, len: usize) -> usize {
        self.below(len as u64) as usize
    }

    /// Returns a random item. The slice must not be empty.
    pub fn pick<T: Copy>(&mut self, items: &[T]) -> T {
        items[self.index(items.len())]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_seed_gives_fixed_values() {
        let mut random = Random::new(7);
        let draws: Vec<u64> = (0..4).map(|_| random.below(1000)).collect();
        assert_eq!(draws, EXPECTED);
    }

    const EXPECTED: [u64; 4] = [764, 465, 5, 301];

    #[test]
    fn choices_decide_the_first_samples() {
        let mut random = Random::starting_with(&[0, 128, 255]);
        let samples = [(); 3].map(|()| random.below(4));
        assert_eq!(samples, [0, 2, 3]);
    }

    #[test]
    fn ranges_include_both_ends() {
        let mut random = Random::new(1);
        let mut seen = [false; 3];
        for _ in 0..100 {
            seen[random.within((4, 6)) as usize - 4] = true;
        }
        assert_eq!(seen, [true; 3]);
        assert_eq!(random.below(0), 0);
    }
}
