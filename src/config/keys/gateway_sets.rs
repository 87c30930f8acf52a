//! Settings that divide hubs among sets of gateways on one NATS cluster.

use std::collections::BTreeSet;

use oncewire_protocol::wire::HubName;

use super::macros::{Table, record_key_order, table};

table! {
    /// A set of gateways: those that have the same `nats_prefix`.
    #[schemars(extend("required" = ["nats_prefix"]))]
    pub struct GatewaySet {
        /// The `nats_prefix` of the set's gateways, which is also the set's name.
        nats_prefix: String = String::new(), example: "games";

        /// The hubs that are assigned to this set of gateways when they are created. Each entry is a hub's
        /// name, or a pattern such as `game*`, which matches all names with that beginning. Case is ignored. If
        /// the entries of several sets match a hub, an exact name wins over a pattern, and a longer pattern
        /// wins over a shorter one. One set must have the entry `*`, for all remaining hubs. A hub that already
        /// exists stays in its set, even if you change this key.
        hubs: Vec<String> = Vec::new();
    }
}

/// An error in the `[[gateway_sets]]` sections of the configuration file.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum GatewaySetError {
    /// No set has this gateway's `nats_prefix`.
    #[error("this gateway's nats_prefix must be that of one of the sets")]
    OwnSetMissing,
    /// Two sets have the same `nats_prefix`.
    #[error("two sets have the same nats_prefix")]
    RepeatedSet,
    /// This entry of `hubs` is neither a valid hub name nor the beginning of one followed by `*`.
    #[error("{0:?} is neither a hub's name nor the beginning of one followed by *")]
    BadPattern(String),
    /// This entry of `hubs` occurs twice, in the same set or in different sets.
    #[error("{0:?} is listed twice")]
    RepeatedPattern(String),
    /// No set has `*` in its `hubs`, so some hubs would belong to no set.
    #[error("one set must have \"*\" among its hubs, for the hubs that nothing else matches")]
    NoDefault,
}

impl GatewaySet {
    /// Returns the set that creates `hub`, or `None` if there are no sets.
    pub fn for_new_hub<'a>(sets: &'a [Self], hub: &HubName) -> Option<&'a Self> {
        let specificity = |pattern: &String| {
            let name = hub.as_str();
            let Some(start) = pattern.strip_suffix('*') else {
                return name.eq_ignore_ascii_case(pattern).then_some(usize::MAX);
            };
            let name_start = name.get(..start.len())?;
            name_start
                .eq_ignore_ascii_case(start)
                .then_some(start.len())
        };
        sets.iter()
            .max_by_key(|set| set.hubs.iter().filter_map(specificity).max())
    }

    /// Checks that `sets` give each hub to exactly one set, and that one of them has `own_prefix`, which is
    /// this gateway's `nats_prefix`. An empty list is valid.
    pub(in crate::config) fn check(sets: &[Self], own_prefix: &str) -> Result<(), GatewaySetError> {
        if sets.is_empty() {
            return Ok(());
        }
        let prefixes: BTreeSet<_> = sets.iter().map(|set| set.nats_prefix.as_str()).collect();
        if prefixes.len() < sets.len() {
            return Err(GatewaySetError::RepeatedSet);
        }
        if !prefixes.contains(own_prefix) {
            return Err(GatewaySetError::OwnSetMissing);
        }
        let mut patterns = BTreeSet::new();
        for pattern in sets.iter().flat_map(|set| &set.hubs) {
            if pattern != "*" && HubName::new(pattern.strip_suffix('*').unwrap_or(pattern)).is_err()
            {
                return Err(GatewaySetError::BadPattern(pattern.clone()));
            }
            if !patterns.insert(pattern.to_ascii_lowercase()) {
                return Err(GatewaySetError::RepeatedPattern(pattern.clone()));
            }
        }
        if patterns.contains("*") {
            Ok(())
        } else {
            Err(GatewaySetError::NoDefault)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn set(prefix: &str, hubs: &str) -> GatewaySet {
        GatewaySet {
            nats_prefix: prefix.to_owned(),
            hubs: hubs.split_whitespace().map(str::to_owned).collect(),
        }
    }

    #[test]
    fn the_most_specific_entry_decides() {
        let sets = [
            set("a", "Game* game_eu"),
            set("b", "*"),
            set("c", "game_eu* CHAT"),
            set("d", ""),
        ];
        GatewaySet::check(&sets, "d").unwrap();
        for (hub, expected) in [
            ("gAme", "a"),
            ("gam", "b"),
            ("game_eu", "a"),
            ("game_eu1", "c"),
            ("chat", "c"),
            ("chats", "b"),
        ] {
            let set = GatewaySet::for_new_hub(&sets, &HubName::new(hub).unwrap()).unwrap();
            assert_eq!(set.nats_prefix, expected, "{hub}");
        }
    }

    #[test]
    fn each_hub_must_have_exactly_one_set() {
        for (sets, expected) in [
            (
                [set("b", "*"), set("c", "")],
                GatewaySetError::OwnSetMissing,
            ),
            ([set("a", "*"), set("a", "")], GatewaySetError::RepeatedSet),
            (
                [set("a", "*"), set("b", "*x")],
                GatewaySetError::BadPattern("*x".to_owned()),
            ),
            (
                [set("a", "* x*"), set("b", "X*")],
                GatewaySetError::RepeatedPattern("X*".to_owned()),
            ),
            ([set("a", "x"), set("b", "y*")], GatewaySetError::NoDefault),
        ] {
            assert_eq!(GatewaySet::check(&sets, "a"), Err(expected));
        }
    }
}
