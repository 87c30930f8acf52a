//! Keeps a hub's revocations in the form in which they are stored, so that a new one rewrites none of the others.

use std::ops::Range;
use std::sync::Arc;

use crate::log::{REVOCATIONS_PER_PAGE, Revocation};

/// Revocations in the order in which they were made, including some that have been replaced or forgotten since.
///
/// A full page never changes, and its number is not used again. So a stored page need not be written twice, and
/// a checkpoint that is never finished does no harm to the one before it.
#[derive(Debug, Default)]
pub struct RevocationPages {
    /// The number of the first page.
    first: u64,
    full: Vec<Arc<[Revocation]>>,
    /// The revocations that don't fill a page yet.
    rest: Vec<Revocation>,
}

impl RevocationPages {
    /// Creates an empty list whose first page will have the number `first`.
    pub fn starting_at(first: u64) -> Self {
        Self {
            first,
            ..Self::default()
        }
    }

    pub fn push(&mut self, revocation: Revocation) {
        self.rest.push(revocation);
        if self.rest.len() == REVOCATIONS_PER_PAGE {
            self.full.push(std::mem::take(&mut self.rest).into());
        }
    }

    /// Returns the numbers of the full pages.
    pub fn numbers(&self) -> Range<u64> {
        self.first..self.first.saturating_add(self.full.len() as u64)
    }

    /// Iterates over the full pages from the number `from` on, each with its number.
    pub fn full_from(&self, from: u64) -> impl Iterator<Item = (u64, &Arc<[Revocation]>)> {
        let skipped = from.saturating_sub(self.first) as usize;
        self.numbers().zip(&self.full).skip(skipped)
    }

    pub fn rest(&self) -> &[Revocation] {
        &self.rest
    }

    /// Returns the number of revocations in the full pages.
    pub fn paged_count(&self) -> usize {
        self.full.len() * REVOCATIONS_PER_PAGE
    }
}
