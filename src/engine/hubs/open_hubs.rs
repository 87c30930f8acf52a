//! Limits the number of open hubs, tracks the principals that use each, and selects a hub to close at the
//! limit.
//!
//! Each open hub takes one slot, and is charged to the principals that use it, which are said to hold
//! it. A principal may take a free slot only if the free slots outnumber an eighth of the hubs that it holds
//! ([`is_within_fair_share`]). So one principal can use eight ninths of the limit, and others usually find a
//! slot without waiting.
//!
//! If a principal may not take a free slot, a hub has to close first: one without sessions, or one whose
//! principals all hold more hubs than the requesting principal would after opening its hub.
//! `OpenHubs::select_victim` has the exact rules.
//!
//! This is not a [`Pool`](oncewire_core::session::Pool), whose entries have one holder each. Closing a hub ends the
//! sessions of all its principals, so the smallest of them must decide, or a flood could take a bystander's hub with it.

use std::cmp::Reverse;
use std::collections::HashMap;
use std::time::Instant;

use oncewire_core::session::{Principal, Ranking};
use oncewire_protocol::wire::HubName;

use crate::config::{Config, Store};

/// The file descriptors of an open hub on disk: its directory, metadata, high-water mark and active segment,
/// and two for sealed segments and files that are being created.
const DISK_HUB_DESCRIPTORS: usize = 6;
/// The file descriptors that are set aside for other uses before the limit on open hubs is derived.
const NON_HUB_DESCRIPTORS: u64 = 64;
/// The approximate memory of an open hub without its sessions. By default, the number of open hubs is limited
/// to `message_memory_bytes_max` divided by this.
const HUB_BYTES: u64 = 256 * 1024;
/// The limit on open hubs that is derived from memory is never lower than this.
const OPEN_HUBS_MIN: usize = 256;
/// A hub with more principals than this is charged to nobody, and is not evicted while it has sessions.
const PRINCIPALS_PER_HUB_MAX: usize = 4;
/// A principal must leave one slot free for every this many hubs that it holds.
const HUBS_PER_FREE_SLOT: usize = 8;

/// Returns the process's limit on open files, or `None` if it is unlimited.
pub fn descriptor_limit() -> Option<u64> {
    rlimit::Resource::NOFILE
        .get_soft()
        .ok()
        .filter(|max| *max != rlimit::INFINITY)
}

/// Returns true if a principal that holds `held_hubs` hubs may take one of the `free_slots`.
pub(super) fn is_within_fair_share(held_hubs: usize, free_slots: usize) -> bool {
    free_slots > held_hubs / HUBS_PER_FREE_SLOT
}

/// The hubs that are open or starting.
pub(super) struct OpenHubs {
    max: usize,
    descriptors_per_hub: usize,
    /// The principals that use each hub, or `None` for a hub that is charged to nobody.
    principals: HashMap<HubName, Option<Vec<Principal>>>,
    /// The number of open hubs that are charged to each principal.
    hubs_per_principal: Ranking<(), Principal>,
}

/// The state of an open hub that could be closed now.
pub(super) struct EvictionCandidate {
    /// True if the hub has no sessions.
    pub is_empty: bool,
    pub last_used_at: Instant,
}

impl OpenHubs {
    /// Derives the limit on open hubs from file descriptors and memory. Hubs may take two thirds of the
    /// available descriptors, which leaves the rest for sockets.
    pub(super) fn new(config: &Config, descriptors_max: Option<u64>) -> Self {
        let descriptors_per_hub = if config.store == Store::Disk {
            DISK_HUB_DESCRIPTORS
        } else {
            0
        };
        let saturating_usize = |number: u64| usize::try_from(number).unwrap_or(usize::MAX);
        let mut max = usize::MAX;
        if let Some(descriptors_max) = descriptors_max
            && descriptors_per_hub > 0
        {
            let for_hubs = descriptors_max.saturating_sub(NON_HUB_DESCRIPTORS) / 3 * 2;
            max = saturating_usize(for_hubs) / descriptors_per_hub;
        }
        // The limit derived from memory does not apply in a cluster, which never closes a hub, or if the
        // operator has chosen a limit with `hubs_max`.
        if config.store != Store::Nats && config.hubs_max.is_none() {
            let by_memory = saturating_usize(config.message_memory_bytes_max / HUB_BYTES);
            max = max.min(by_memory.max(OPEN_HUBS_MIN));
        }
        Self {
            max: max.max(1),
            descriptors_per_hub,
            principals: HashMap::new(),
            hubs_per_principal: Ranking::default(),
        }
    }

    pub(super) fn max(&self) -> usize {
        self.max
    }

    pub(super) fn descriptors_per_hub(&self) -> usize {
        self.descriptors_per_hub
    }

    /// Returns the file descriptors to set aside for the open hubs. After a restart, more hubs than the limit
    /// may be open, because hubs are started so that their clients can resume. The hubs beyond the limit are
    /// not counted, so that descriptors remain for those clients' sockets.
    pub(super) fn descriptors(&self) -> usize {
        self.principals.len().min(self.max) * self.descriptors_per_hub
    }

    pub(super) fn contains(&self, hub: &HubName) -> bool {
        self.principals.contains_key(hub)
    }

    pub(super) fn names(&self) -> impl Iterator<Item = &HubName> {
        self.principals.keys()
    }

    pub(super) fn insert(&mut self, hub: &HubName) {
        self.principals
            .entry(hub.clone())
            .or_insert(Some(Vec::new()));
    }

    pub(super) fn remove(&mut self, hub: &HubName) {
        self.mark_uncharged(hub);
        self.principals.remove(hub);
    }

    /// Records that a principal uses an open hub. The charge stays until the hub is closed or marked as
    /// uncharged. If the hub would have more than `PRINCIPALS_PER_HUB_MAX` principals, it is marked as
    /// uncharged instead, which removes the charges of all of them.
    pub(super) fn charge(&mut self, hub: &HubName, principal: Principal) {
        match self.principals.get_mut(hub) {
            Some(Some(principals)) if principals.contains(&principal) => {}
            Some(Some(principals)) if principals.len() < PRINCIPALS_PER_HUB_MAX => {
                principals.push(principal);
                self.hubs_per_principal.update((), principal, 0, 1);
            }
            _ => self.mark_uncharged(hub),
        }
    }

    /// Removes all charges of an open hub, because it has many principals or unknown ones. It is charged to
    /// nobody from then on, until it is closed.
    pub(super) fn mark_uncharged(&mut self, hub: &HubName) {
        let Some(principals) = self.principals.get_mut(hub).and_then(Option::take) else {
            return;
        };
        for principal in principals {
            self.hubs_per_principal.update((), principal, 1, 0);
        }
    }

    /// Returns true if a hub can be opened without closing another. `principal` is `None` if the hub is not
    /// opened for a client, such as at startup.
    pub(super) fn has_capacity(&self, principal: Option<Principal>) -> bool {
        is_within_fair_share(
            self.hub_count_of(principal),
            self.max.saturating_sub(self.principals.len()),
        )
    }

    /// Returns the hub to close so that `principal` can open one, and that hub's state. `candidate` returns
    /// the state of a hub, or `None` if it can't be closed now.
    ///
    /// If `principal` is `None`, exactly the empty hubs qualify. Otherwise a hub qualifies in either case:
    ///
    /// * It is charged to one or more principals, and each of them holds more hubs than `principal` would
    ///   after opening one.
    /// * It is empty, and `principal` holds fewer than `HUBS_PER_FREE_SLOT` hubs.
    ///
    /// Empty hubs are preferred, then those whose principals hold the most, then the least recently used.
    pub(super) fn select_victim(
        &self,
        principal: Option<Principal>,
        candidate: impl Fn(&HubName) -> Option<EvictionCandidate>,
    ) -> Option<(HubName, EvictionCandidate)> {
        let own_hubs = self.hub_count_of(principal);
        // Don't search if the principal holds at least half of all slots, so that a flood of its requests is
        // cheap to refuse.
        if own_hubs >= HUBS_PER_FREE_SLOT && 2 * own_hubs >= self.max {
            return None;
        }
        let mut victim = None;
        let mut best_rank = None;
        for (hub, holders) in &self.principals {
            let Some(candidate) = candidate(hub) else {
                continue;
            };
            let shares = holders
                .iter()
                .flatten()
                .map(|holder| self.hub_count_of(Some(*holder)));
            let smallest_share = shares.min().unwrap_or(0);
            let holders_have_more_hubs = principal.is_some() && smallest_share > own_hubs + 1;
            // A principal with many hubs must not get new hubs by closing its own, or it could fill the disk
            // with them.
            let is_spare = candidate.is_empty && own_hubs < HUBS_PER_FREE_SLOT;
            let rank = Some((
                candidate.is_empty,
                smallest_share,
                Reverse(candidate.last_used_at),
            ));
            if (holders_have_more_hubs || is_spare) && rank >= best_rank {
                best_rank = rank;
                victim = Some((hub.clone(), candidate));
            }
        }
        victim
    }

    fn hub_count_of(&self, principal: Option<Principal>) -> usize {
        principal.map_or(0, |principal| self.hubs_per_principal.get((), principal))
    }
}

#[cfg(test)]
mod tests {
    use oncewire_protocol::wire::UserId;

    use super::*;

    fn user(name: &str) -> Principal {
        Principal::user(&UserId::new(name))
    }

    fn hub(name: &str, number: usize) -> HubName {
        HubName::new(&format!("{name}{number}")).unwrap()
    }

    /// Opens hubs for a user while there is capacity, and returns their number.
    fn fill_up(hubs: &mut OpenHubs, name: &str) -> usize {
        let mut count = 0;
        while hubs.has_capacity(Some(user(name))) {
            hubs.insert(&hub(name, count));
            hubs.charge(&hub(name, count), user(name));
            count += 1;
        }
        count
    }

    #[test]
    fn the_limit_is_derived_from_descriptors_and_memory() {
        let disk = Config {
            message_memory_bytes_max: 512 << 20,
            ..Config::default()
        };
        let max = |config: Config, descriptors| OpenHubs::new(&config, Some(descriptors)).max();
        assert_eq!(max(disk.clone(), 1024), 106);
        assert_eq!(max(disk.clone(), 1 << 20), 2048);
        assert_eq!(
            max(
                Config {
                    hubs_max: Some(5000),
                    ..disk.clone()
                },
                90_064
            ),
            10_000
        );
        assert_eq!(
            max(
                Config {
                    store: Store::Memory,
                    ..disk.clone()
                },
                1024
            ),
            2048
        );
        assert_eq!(
            max(
                Config {
                    store: Store::Nats,
                    ..disk
                },
                1024
            ),
            usize::MAX
        );
    }

    #[test]
    fn a_hub_used_by_a_principal_with_few_hubs_is_not_evicted() {
        let mut hubs = OpenHubs::new(&Config::default(), Some(226));
        assert_eq!([fill_up(&mut hubs, "a"), fill_up(&mut hubs, "b")], [16, 2]);
        let last_used_at = Instant::now();
        let select_victim = |hubs: &OpenHubs, principal, empty: Option<HubName>| {
            let candidate = |hub: &HubName| {
                Some(EvictionCandidate {
                    is_empty: Some(hub) == empty.as_ref(),
                    last_used_at,
                })
            };
            hubs.select_victim(principal, candidate).map(|(hub, _)| hub)
        };
        for number in 0..14 {
            hubs.charge(&hub("a", number), user(&format!("bystander{number}")));
        }
        for number in 0..PRINCIPALS_PER_HUB_MAX {
            hubs.charge(&hub("a", 14), user(&format!("crowd{number}")));
        }
        assert_eq!(
            select_victim(&hubs, Some(user("c")), None),
            Some(hub("a", 15))
        );
        assert_eq!(
            select_victim(&hubs, Some(user("c")), Some(hub("a", 14))),
            Some(hub("a", 14))
        );
        assert_eq!(
            select_victim(&hubs, Some(user("a")), Some(hub("a", 15))),
            None
        );
        assert_eq!(select_victim(&hubs, None, None), None);
        hubs.remove(&hub("a", 15));
        assert_eq!(select_victim(&hubs, Some(user("b")), None), None);
        for hub in hubs.names().cloned().collect::<Vec<_>>() {
            hubs.remove(&hub);
        }
        assert!(hubs.hubs_per_principal.largest(()).is_none() && hubs.descriptors() == 0);
    }
}
