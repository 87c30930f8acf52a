//! Admission control: limits connections by the process's file descriptors and by client address.
//!
//! A process without free descriptors can neither open a new log file nor accept a resuming client, so the
//! last descriptors are reserved:
//!
//! ```text
//! 0 ------------ all clients ------------ 95 % -- resumes only -- 98 % -- nobody -- limit
//! ```
//! Sockets and open hubs stop a little below 95 % ([`SocketBudget`]). The rest is for connections that are
//! not authenticated yet, so that health checks are answered and a new client can be distinguished from a
//! principal that holds all sockets.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::Notify;

use super::pool::Pool;
use super::turned_away::Strangers;
use crate::config::{AddressRange, Config};
use crate::engine::{client_network, descriptor_limit};
use crate::telemetry::Counters;

/// When no more than this percentage of descriptors is free, only resumes are admitted.
const RECOVERIES_PERCENT: u64 = 5;
/// When no more than this percentage of descriptors is free, no connection is admitted.
const RESERVED_PERCENT: u64 = 2;
/// The minimum sizes of those two reserves, in descriptors, for processes with a very low limit.
const RECOVERIES_MIN: u64 = 16;
const RESERVED_MIN: u64 = 8;
/// Descriptors of the process itself: standard streams, listeners, the runtime, the store's lock.
const PROCESS_DESCRIPTORS: u64 = 16;
/// Sockets leave a sixteenth of the descriptors to HTTP requests and handshakes, within this range.
const ARRIVALS_MIN: u64 = 16;
const ARRIVALS_MAX: u64 = 512;

/// The maximum age of the cached descriptor count while fewer than half of the descriptors are in use.
const COUNT_AGE_MAX: Duration = Duration::from_secs(1);

/// The directories that list a process's descriptors, on Linux and on other systems.
const DESCRIPTOR_DIRECTORIES: [&str; 2] = ["/proc/self/fd", "/dev/fd"];

/// The connections that the remaining descriptors allow: all, only resumes, or none.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Room {
    Everybody,
    Recoveries,
    Nobody,
}

/// Admission control shared by all listeners of a process. Tracks file descriptors and connections per
/// address.
pub struct Gate {
    /// The file descriptor limit, or `None` if there is none.
    descriptors_max: Option<u64>,
    /// The number of open connections.
    connections: AtomicU64,
    /// Open file descriptors other than connections, at the last count.
    others: AtomicU64,
    counted_at: Mutex<Option<Instant>>,
    addresses: Option<Addresses>,
    /// The listeners' pools. When descriptors run short, their silent connections (those that are waiting for
    /// the client) are closed.
    pools: Mutex<Vec<Weak<Pool>>>,
    /// The sockets to evict from if no connection is silent.
    sockets: OnceLock<Weak<dyn Occupants>>,
    /// Notified when a connection ends.
    freed: Notify,
    strangers: Strangers,
}

/// The descriptors that sockets and open hubs may use together.
pub(super) struct SocketBudget {
    pub descriptors: usize,
    /// Resumes may exceed `descriptors` by this many, because the sockets that they replace may still be
    /// open.
    pub for_recoveries: usize,
    /// Returns the number of descriptors that are set aside for the open hubs.
    pub of_hubs: Box<dyn Fn() -> usize + Send + Sync>,
}

/// The interface through which admission control inspects hubs and evicts sockets.
pub(super) trait Occupants: Send + Sync {
    /// Returns the number of descriptors that are set aside for the open hubs.
    fn hub_descriptors(&self) -> usize;

    /// Evicts the oldest socket of the largest principal if that principal has more than `count` sockets, and
    /// returns true if it did. The session treats the socket as lost.
    fn evict_above(&self, count: usize) -> bool;

    /// Returns the number of evicted sockets that still have their descriptors.
    fn leaving(&self) -> usize;
}

/// The number of connections per client address, and its limit.
struct Addresses {
    connections_max: usize,
    trusted: Vec<AddressRange>,
    connections: Mutex<HashMap<IpAddr, usize>>,
}

/// A permit for one accepted connection. The connection is counted until the permit is dropped.
pub(super) struct Presence(AddressCount);

/// A guard that counts a connection or a forwarded request against its client's address until dropped.
pub(super) struct AddressCount {
    gate: Arc<Gate>,
    address: Option<IpAddr>,
}

impl Gate {
    /// Creates admission control for the process's current descriptor limit. Rejected connections are counted
    /// in `counters`.
    pub fn new(config: &Config, counters: Arc<Counters>) -> Arc<Self> {
        Arc::new(Self::with(config, descriptor_limit(), counters))
    }

    fn with(config: &Config, descriptors_max: Option<u64>, counters: Arc<Counters>) -> Self {
        let addresses = config.connections_per_address_max.map(|connections_max| Addresses {
            connections_max,
            trusted: config.trusted_proxies.clone(),
            connections: Mutex::default(),
        });
        Self {
            descriptors_max,
            connections: AtomicU64::new(0),
            others: AtomicU64::new(0),
            counted_at: Mutex::default(),
            addresses,
            pools: Mutex::default(),
            sockets: OnceLock::new(),
            freed: Notify::new(),
            strangers: Strangers::new(counters),
        }
    }

    /// Returns the reporter that logs and counts rejected connections.
    pub(super) fn strangers(&self) -> &Strangers {
        &self.strangers
    }

    /// Registers a listener's pool.
    pub(super) fn add(&self, pool: &Arc<Pool>) {
        self.pools.lock().push(Arc::downgrade(pool));
    }

    /// Registers the sockets of the process.
    pub(super) fn add_sockets(&self, sockets: Weak<impl Occupants + 'static>) {
        self.sockets.get_or_init(|| sockets);
    }

    /// Returns the descriptors that sockets share with hubs, or `None` if there is no limit. `of_hubs`
    /// returns the number that the hubs currently take.
    pub(super) fn socket_budget(
        &self,
        of_hubs: impl Fn() -> usize + Send + Sync + 'static,
    ) -> Option<SocketBudget> {
        let max = self.descriptors_max?;
        let arrivals = (max / 16).clamp(ARRIVALS_MIN, ARRIVALS_MAX);
        let kept = reserve(max, RECOVERIES_PERCENT, RECOVERIES_MIN) + PROCESS_DESCRIPTORS + arrivals;
        Some(SocketBudget {
            descriptors: usize::try_from(max.saturating_sub(kept).max(max / 4)).unwrap_or(usize::MAX),
            for_recoveries: arrivals as usize / 2,
            of_hubs: Box::new(of_hubs),
        })
    }

    /// Completes when a connection has ended, including one that ended just before the call.
    pub(super) async fn freed(&self) {
        self.freed.notified().await;
    }

    /// Counts an accepted connection. Returns `None` if `is_bounded` is true and the peer's address is at its
    /// connection limit.
    pub(super) fn enter(self: &Arc<Self>, peer: IpAddr, is_bounded: bool) -> Option<Presence> {
        let count = self.count_address(peer, is_bounded)?;
        self.connections.fetch_add(1, Ordering::Relaxed);
        Some(Presence(count))
    }

    /// Like [`Gate::enter`], for a client behind a proxy, which takes no descriptor of its own.
    pub(super) fn count_address(self: &Arc<Self>, peer: IpAddr, is_bounded: bool) -> Option<AddressCount> {
        let address = match &self.addresses {
            Some(addresses) if is_bounded => addresses.enter(peer)?,
            _ => None,
        };
        Some(AddressCount { gate: Arc::clone(self), address })
    }

    /// Returns which connections can be admitted now.
    pub(super) fn room(&self) -> Room {
        let Some(max) = self.descriptors_max else { return Room::Everybody };
        let left = max.saturating_sub(self.used(max));
        if left <= reserve(max, RESERVED_PERCENT, RESERVED_MIN) {
            Room::Nobody
        } else if left + self.leaving() <= reserve(max, RECOVERIES_PERCENT, RECOVERIES_MIN) {
            Room::Recoveries
        } else {
            Room::Everybody
        }
    }

    /// Closes silent connections, of whatever listener, until all clients can be admitted. If there are none,
    /// it evicts sockets of a principal that holds more than an eighth of all descriptors. Returns true if
    /// enough descriptors will be free once these connections have closed.
    pub(super) fn make_room(&self) -> bool {
        let Some(max) = self.descriptors_max else { return true };
        let left = max.saturating_sub(self.used(max)) + self.leaving();
        let wanted = (reserve(max, RECOVERIES_PERCENT, RECOVERIES_MIN) + 1).saturating_sub(left);
        let mut pools = self.pools();
        pools.sort_by_key(|pool| std::cmp::Reverse(pool.silent()));
        let share = usize::try_from(max / 8).unwrap_or(usize::MAX);
        let evict = || self.sockets().is_some_and(|sockets| sockets.evict_above(share));
        (0..wanted).all(|_| pools.iter().any(|pool| pool.dismiss_oldest()) || evict())
    }

    fn sockets(&self) -> Option<Arc<dyn Occupants>> {
        self.sockets.get()?.upgrade()
    }

    fn pools(&self) -> Vec<Arc<Pool>> {
        self.pools.lock().iter().filter_map(Weak::upgrade).collect()
    }

    /// Returns the number of dismissed or evicted connections that are about to release their descriptors.
    fn leaving(&self) -> u64 {
        let evicted = self.sockets().map_or(0, |sockets| sockets.leaving());
        self.pools().iter().map(|pool| pool.leaving()).sum::<u64>() + evicted as u64
    }

    /// Returns the number of descriptors that are in use, or set aside for hubs that are about to open their
    /// files.
    fn used(&self, max: u64) -> u64 {
        let of_hubs = self.sockets().map_or(0, |sockets| sockets.hub_descriptors());
        self.open(max).max(self.connections.load(Ordering::Relaxed) + of_hubs as u64)
    }

    /// Returns the number of open descriptors.
    ///
    /// Connections are tracked exactly. The others are recounted once per `COUNT_AGE_MAX`, and on every call
    /// when half of the limit is in use and counting is cheap.
    fn open(&self, max: u64) -> u64 {
        let connections = self.connections.load(Ordering::Relaxed);
        let known = connections + self.others.load(Ordering::Relaxed);
        let mut counted_at = self.counted_at.lock();
        let now = Instant::now();
        let is_old = counted_at.is_none_or(|at| now.saturating_duration_since(at) >= COUNT_AGE_MAX);
        if !is_old && known < max / 2 {
            return known;
        }
        let counted = match open_descriptors() {
            Counted::At(count) => count,
            Counted::Only(directory) if is_old => entries(directory),
            Counted::Only(_) | Counted::Not => return known,
        };
        *counted_at = Some(now);
        self.others.store(counted.saturating_sub(connections), Ordering::Relaxed);
        counted.max(connections)
    }
}

/// Returns `percent` percent of `max`, but at least `min`.
fn reserve(max: u64, percent: u64, min: u64) -> u64 {
    (max * percent / 100).max(min)
}

/// The result of asking the operating system for the number of open descriptors.
enum Counted {
    /// The number is available directly.
    At(u64),
    /// The entries of this directory must be counted.
    Only(&'static str),
    Not,
}

/// Looks up the number of open descriptors. Since 6.2, Linux reports it as the size of `/proc/self/fd`.
fn open_descriptors() -> Counted {
    for directory in DESCRIPTOR_DIRECTORIES {
        match std::fs::metadata(directory) {
            Ok(found) if directory.starts_with("/proc") && found.len() > 0 => {
                return Counted::At(found.len());
            }
            Ok(_) => return Counted::Only(directory),
            Err(_) => {}
        }
    }
    Counted::Not
}

fn entries(directory: &str) -> u64 {
    std::fs::read_dir(directory).map_or(0, |entries| entries.count() as u64)
}

impl Addresses {
    /// Counts a connection and returns the address that it is counted under. Returns `Some(None)` for a
    /// trusted proxy, which is exempt, and `None` if the address is at its limit.
    fn enter(&self, peer: IpAddr) -> Option<Option<IpAddr>> {
        let peer = peer.to_canonical();
        if self.trusted.iter().any(|range| range.contains(peer)) {
            return Some(None);
        }
        let address = client_network(peer);
        let mut connections = self.connections.lock();
        let count = connections.entry(address).or_default();
        if *count >= self.connections_max {
            return None;
        }
        *count += 1;
        Some(Some(address))
    }

    fn leave(&self, address: IpAddr) {
        let mut connections = self.connections.lock();
        if let Some(count) = connections.get_mut(&address) {
            *count -= 1;
            if *count == 0 {
                connections.remove(&address);
            }
        }
    }
}

impl Presence {
    pub(super) fn strangers(&self) -> &Strangers {
        self.0.gate.strangers()
    }
}

impl Drop for Presence {
    fn drop(&mut self) {
        self.0.gate.connections.fetch_sub(1, Ordering::Relaxed);
        self.0.gate.freed.notify_one();
    }
}

impl Drop for AddressCount {
    fn drop(&mut self) {
        if let (Some(addresses), Some(address)) = (&self.gate.addresses, self.address) {
            addresses.leave(address);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn gate(change: impl FnOnce(&mut Config), descriptors_max: Option<u64>) -> Arc<Gate> {
        let mut config = Config::default();
        change(&mut config);
        Arc::new(Gate::with(&config, descriptors_max, Arc::default()))
    }

    fn ip(text: &str) -> IpAddr {
        text.parse().unwrap()
    }

    #[test]
    fn the_last_descriptors_are_for_recoveries_and_the_very_last_for_nobody() {
        let open = match open_descriptors() {
            Counted::At(count) => count,
            _ => entries("/dev/fd"),
        };
        // Other tests open and close descriptors concurrently.
        let slack = 1000;
        let with_left = |left: u64| gate(|_| {}, Some(open + left));
        assert_eq!(gate(|_| {}, None).room(), Room::Everybody);
        assert_eq!(with_left(10 * (open + slack)).room(), Room::Everybody);
        assert_eq!(gate(|_| {}, Some(1)).room(), Room::Nobody);
        let gate = with_left(100 * slack);
        gate.connections.store(open + 96 * slack, Ordering::Relaxed);
        assert_eq!(gate.room(), Room::Recoveries);
        gate.connections.store(open + 99 * slack, Ordering::Relaxed);
        assert_eq!(gate.room(), Room::Nobody);
    }

    #[test]
    fn a_low_limit_keeps_some_descriptors_all_the_same() {
        assert_eq!((reserve(64, 5, 16), reserve(64, 2, 8)), (16, 8));
        assert_eq!((reserve(20_000, 5, 16), reserve(20_000, 2, 8)), (1000, 400));
    }

    #[test]
    fn one_connection_too_many_from_an_address_is_refused_and_a_freed_place_is_used_again() {
        let gate = gate(|config| config.connections_per_address_max = Some(2), None);
        let first = gate.enter(ip("192.0.2.1"), true);
        let second = gate.enter(ip("::ffff:192.0.2.1"), true);
        assert!(first.is_some() && second.is_some());
        assert!(gate.enter(ip("192.0.2.1"), true).is_none());
        assert!(gate.enter(ip("192.0.2.2"), true).is_some());
        assert!(gate.enter(ip("192.0.2.1"), false).is_some(), "where addresses don't count");
        drop(first);
        assert!(gate.enter(ip("192.0.2.1"), true).is_some());
        drop(second);
        let addresses = gate.addresses.as_ref().unwrap();
        assert!(addresses.connections.lock().is_empty(), "nothing is kept of who has gone");
        assert_eq!(gate.connections.load(Ordering::Relaxed), 0);
    }

    #[test]
    fn all_addresses_of_one_network_of_ipv6_count_as_one() {
        let gate = gate(|config| config.connections_per_address_max = Some(1), None);
        let _first = gate.enter(ip("2001:db8:1:2::1"), true).unwrap();
        assert!(gate.enter(ip("2001:db8:1:2:ffff::1"), true).is_none());
        assert!(gate.enter(ip("2001:db8:1:3::1"), true).is_some());
    }

    #[test]
    fn trusted_proxies_are_not_counted() {
        let trusted = |config: &mut Config| {
            config.connections_per_address_max = Some(1);
            config.trusted_proxies = vec!["10.0.0.0/8".parse().unwrap()];
        };
        let gate = gate(trusted, None);
        let present: Vec<_> = (0..10).map(|_| gate.enter(ip("10.1.2.3"), true)).collect();
        assert!(present.iter().all(Option::is_some));
        let _one = gate.enter(ip("11.1.2.3"), true).unwrap();
        assert!(gate.enter(ip("11.1.2.3"), true).is_none());
    }
}
