//! Finds the subscriptions that may match a group, so that a publish need not try every pattern (R15).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crate::log::{Offset, SubscriptionSettings};
use crate::session::GroupPattern;
use crate::wire::GroupName;

/// The parsed patterns of a subscription's groups.
#[derive(Debug, Clone)]
pub struct Patterns(Arc<[GroupPattern]>);

impl Patterns {
    pub fn new(settings: &SubscriptionSettings) -> Self {
        Self(
            settings
                .groups
                .iter()
                .filter_map(|text| GroupPattern::parse(text))
                .collect(),
        )
    }

    pub fn matches(&self, group: &GroupName) -> bool {
        self.0
            .iter()
            .any(|pattern| pattern.matches_name(group.as_str()))
    }
}

/// The subscriptions by the prefixes of their patterns: the text before the first wildcard or escape. The
/// outer key is the prefix's length in bytes, and the inner key is the prefix. Each `Offset` is a
/// subscription's id: the offset of the record that created it.
#[derive(Debug, Default)]
pub struct PrefixIndex(BTreeMap<usize, BTreeMap<Box<str>, BTreeSet<Offset>>>);

impl PrefixIndex {
    pub fn insert(&mut self, id: Offset, patterns: &[String]) {
        for prefix in prefixes(patterns) {
            self.0
                .entry(prefix.len())
                .or_default()
                .entry(prefix.into())
                .or_default()
                .insert(id);
        }
    }

    pub fn remove(&mut self, id: Offset, patterns: &[String]) {
        for prefix in prefixes(patterns) {
            let Some(by_prefix) = self.0.get_mut(&prefix.len()) else {
                continue;
            };
            if by_prefix
                .get_mut(prefix)
                .is_some_and(|ids| ids.remove(&id) && ids.is_empty())
            {
                by_prefix.remove(prefix);
            }
            if by_prefix.is_empty() {
                self.0.remove(&prefix.len());
            }
        }
    }

    /// Returns the subscriptions that may match `group`, because its name begins with the prefix of one of
    /// their patterns. Their ids are sorted and have no duplicates.
    pub fn candidates(&self, group: &str) -> Vec<Offset> {
        let found = self
            .0
            .range(..=group.len())
            .filter_map(|(len, by_prefix)| by_prefix.get(group.get(..*len)?));
        let mut ids: Vec<Offset> = found.flatten().copied().collect();
        ids.sort_unstable();
        ids.dedup();
        ids
    }
}

fn prefixes(patterns: &[String]) -> impl Iterator<Item = &str> {
    patterns
        .iter()
        .map(|pattern| pattern.split(['*', '?', '\\']).next().unwrap_or_default())
}
