//! Admission control: decides which connections the gateway accepts, and which it closes when it is full.
//!
//! [`Admission`] limits the connections of the whole process by file descriptors and by client address. A
//! connection then counts against its listener's [`ConnectionTable`] for as long as it speaks HTTP, and against the
//! [`SocketRegistry`] once it is a WebSocket.
//!
//! At a limit, the client with the most connections loses one, so that one client can't lock out the others.
//! A table closes only evictable connections: those that are waiting for their client, such as idle ones.
//! The table picks the address that has the most of them. The registry picks the hub or principal that
//! has the most sockets.
//!
//! Each socket also costs memory. So the *descriptor limit* is the lower of the operating system's limit and
//! `sockets_max`, whose default follows from the machine's memory.
//!
//! A process without free descriptors can neither open a new log file nor accept a resuming client, so the
//! last descriptors are reserved:
//!
//! * While less than 95 % of the descriptor limit is in use, all clients are admitted.
//! * From 95 % to 98 %, only clients that resume a session are admitted.
//! * From 98 %, nobody is admitted.
//!
//! WebSockets, the files of open hubs and the connections to their event handlers share a budget of
//! descriptors that is lower than 95 % of the limit ([`SocketBudget`]). The descriptors between that budget
//! and 95 % are for HTTP requests, the process
//! itself, and handshakes: new connections that have yet to send a request or complete their upgrade. So
//! even if one principal's sockets fill the budget, health checks are answered, and a new client can
//! authenticate and then replace one of those sockets.

mod registry;
mod rejections;
mod shares;
mod slots;
mod table;
mod weights;

use std::collections::HashMap;
use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::{Duration, Instant};

use axum::http::HeaderMap;
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::config::{AddressRange, Config};
use crate::edge::origin::NotLocal;
use crate::engine::descriptor_limit;
use crate::telemetry::Counters;
pub(super) use crate::telemetry::Rejection;
pub(super) use registry::{SocketRegistry, SocketSlot};
use rejections::RejectionReporter;
pub(super) use table::{ConnectionTable, Stage, StageHandle, StageVisitId, UpgradingGuard};
pub(super) use weights::SlotKind;

/// The number of descriptors set aside for the process itself: the standard streams (3), the runtime and its
/// signals (6), the listeners with a spare descriptor (4), and the store's lock, journal and control socket (4).
const PROCESS_DESCRIPTORS: u64 = 17;
/// The minimum number of descriptors kept for HTTP requests and handshakes. A sixteenth of the descriptor
/// limit is kept, clamped between this and `HTTP_DESCRIPTORS_MAX`.
const HTTP_DESCRIPTORS_MIN: u64 = 16;
/// The maximum number of descriptors kept for HTTP requests and handshakes.
const HTTP_DESCRIPTORS_MAX: u64 = 512;

/// The maximum age at which the cached count of open descriptors is still used.
const COUNT_AGE_MAX: Duration = Duration::from_secs(1);

/// The directory that lists the process's descriptors on Linux.
const PROC_FD_DIR: &str = "/proc/self/fd";
/// The directory that lists the process's descriptors on other systems.
const DEV_FD_DIR: &str = "/dev/fd";

/// The connections that the remaining descriptors allow: all, only resumes, or none.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Capacity {
    Available,
    ResumesOnly,
    Exhausted,
}

/// Admission control shared by all listeners of a process. Tracks file descriptors and connections per
/// address.
pub struct Admission {
    /// The file descriptor limit, or `None` if there is none.
    descriptors_max: Option<u64>,
    /// The number of sockets that the memory allows, if it limits them.
    sockets_by_memory: Option<u64>,
    /// The number of open connections.
    connections: AtomicU64,
    /// Open file descriptors other than connections, at the last count.
    other_descriptors: AtomicU64,
    /// The time at which `other_descriptors` was counted.
    counted_at: Mutex<Option<Instant>>,
    /// Enforces `connections_per_address_max`, if that is set.
    address_limiter: Option<AddressLimiter>,
    /// The listeners' tables. When descriptors run short, their evictable connections are closed first.
    tables: Mutex<Vec<Weak<ConnectionTable>>>,
    /// The WebSockets. When descriptors run short, a WebSocket is evicted only if no table has an evictable
    /// connection.
    sockets: OnceLock<Weak<SocketRegistry>>,
    /// Notified when a connection ends.
    connection_ended: Notify,
    rejections: RejectionReporter,
}

/// The descriptors that sockets, open hubs and event handlers may use together.
pub(super) struct SocketBudget {
    /// The number of descriptors in the budget.
    pub descriptors: usize,
    /// The number of descriptors by which a resume may take the sockets over the budget. A resuming session
    /// can briefly need two, because its previous socket may still be open.
    pub resume_reserve: usize,
    /// The number of further sockets that the memory would allow, if there were descriptors for them.
    pub spare_memory_slots: usize,
    /// Returns the number of descriptors that are set aside for the open hubs and the event handlers.
    pub hub_descriptors: Box<dyn Fn() -> usize + Send + Sync>,
}

impl SocketBudget {
    /// Returns a budget of `count` descriptors, and as many for resumes. Open hubs take none of them.
    pub fn for_sockets(count: usize) -> Self {
        Self {
            descriptors: count,
            resume_reserve: count,
            spare_memory_slots: usize::MAX,
            hub_descriptors: Box::new(|| 0),
        }
    }
}

/// Counts and limits the connections of each client address. All addresses of an IPv6 /64 network count as
/// one.
struct AddressLimiter {
    connections_max: usize,
    trusted_proxies: Vec<AddressRange>,
    connections: Mutex<HashMap<IpAddr, usize>>,
}

/// A permit for one accepted connection, which is counted until all clones are dropped. Requests carry a
/// clone as an extension, so that an upgraded socket can keep its connection counted.
#[derive(Clone)]
pub(super) struct Permit {
    connection: Arc<ConnectionGuard>,
    /// If a proxy has reported the real client's address, this counts the connection against that address.
    _client: Option<Arc<AddressGuard>>,
}

/// A guard that counts a connection against the descriptor limit until dropped.
struct ConnectionGuard(AddressGuard);

/// A guard that counts a connection or a forwarded request against its client's address until dropped.
struct AddressGuard {
    admission: Arc<Admission>,
    /// The address that is counted, or `None` if no limit per address applies.
    address: Option<IpAddr>,
}

impl Admission {
    /// Creates admission control for the process's current descriptor limit. Rejected connections are counted
    /// in `counters`.
    pub fn new(config: &Config, counters: Arc<Counters>) -> Arc<Self> {
        Arc::new(Self::with_descriptor_limit(
            config,
            config.descriptors_max(descriptor_limit()),
            counters,
        ))
    }

    fn with_descriptor_limit(
        config: &Config,
        descriptors_max: Option<u64>,
        counters: Arc<Counters>,
    ) -> Self {
        let address_limiter =
            config
                .connections_per_address_max
                .map(|connections_max| AddressLimiter {
                    connections_max,
                    trusted_proxies: config.trusted_proxies.clone(),
                    connections: Mutex::default(),
                });
        Self {
            descriptors_max,
            sockets_by_memory: config.sockets_by_memory(),
            connections: AtomicU64::new(0),
            other_descriptors: AtomicU64::new(0),
            counted_at: Mutex::default(),
            address_limiter,
            tables: Mutex::default(),
            sockets: OnceLock::new(),
            connection_ended: Notify::new(),
            rejections: RejectionReporter::new(counters),
        }
    }

    /// Logs and counts a rejected connection or request.
    pub(super) fn report_rejection(&self, reason: Rejection, peer: SocketAddr) {
        self.rejections.report(reason, peer);
    }

    /// Logs why a request is refused under the development key. This does not count the rejection.
    pub(super) fn explain_not_local(&self, cause: NotLocal, headers: &HeaderMap) {
        self.rejections.explain_not_local(cause, headers);
    }

    /// Registers a listener's table.
    pub(super) fn register_table(&self, table: &Arc<ConnectionTable>) {
        self.tables.lock().push(Arc::downgrade(table));
    }

    /// Registers the sockets of the process.
    pub(super) fn register_sockets(&self, sockets: Weak<SocketRegistry>) {
        self.sockets.get_or_init(|| sockets);
    }

    /// Returns the budget that sockets share with hubs, or `None` if descriptors are unlimited.
    /// `hub_descriptors` returns the number of descriptors that are set aside for hubs and event handlers.
    pub(super) fn socket_budget(
        &self,
        hub_descriptors: impl Fn() -> usize + Send + Sync + 'static,
    ) -> Option<SocketBudget> {
        let max = self.descriptors_max?;
        let http_descriptors = (max / 16).clamp(HTTP_DESCRIPTORS_MIN, HTTP_DESCRIPTORS_MAX);
        let reserved = resume_threshold(max) + PROCESS_DESCRIPTORS + http_descriptors;
        let sockets_by_memory = self.sockets_by_memory.unwrap_or(u64::MAX);
        let spare_memory_slots = sockets_by_memory.saturating_sub(max);
        Some(SocketBudget {
            spare_memory_slots: usize::try_from(spare_memory_slots).unwrap_or(usize::MAX),
            descriptors: usize::try_from(max.saturating_sub(reserved).max(max / 4))
                .unwrap_or(usize::MAX),
            resume_reserve: http_descriptors as usize / 2,
            hub_descriptors: Box::new(hub_descriptors),
        })
    }

    /// Waits until a connection ends. Completes immediately if one has ended since the previous wait.
    pub(super) async fn wait_for_connection_end(&self) {
        self.connection_ended.notified().await;
    }

    /// Counts an accepted connection until the returned permit is dropped. If `is_address_limited` is true,
    /// the connection also counts against the address `peer`, and `None` is returned if that address is at
    /// its connection limit.
    pub(super) fn acquire(
        self: &Arc<Self>,
        peer: IpAddr,
        is_address_limited: bool,
    ) -> Option<Permit> {
        let address_guard = self.acquire_for_address(peer, is_address_limited)?;
        self.connections.fetch_add(1, Ordering::Relaxed);
        Some(Permit {
            connection: Arc::new(ConnectionGuard(address_guard)),
            _client: None,
        })
    }

    /// Like [`Admission::acquire`], but counts only against the address, not against the descriptors.
    fn acquire_for_address(
        self: &Arc<Self>,
        peer: IpAddr,
        is_address_limited: bool,
    ) -> Option<AddressGuard> {
        let address = match &self.address_limiter {
            Some(address_limiter) if is_address_limited => address_limiter.acquire(peer)?,
            _ => None,
        };
        Some(AddressGuard {
            admission: Arc::clone(self),
            address,
        })
    }

    /// Returns which connections can be admitted now.
    pub(super) fn capacity(&self) -> Capacity {
        let Some(max) = self.descriptors_max else {
            return Capacity::Available;
        };
        let free_descriptors = max.saturating_sub(self.used_descriptors(max));
        if free_descriptors <= exhaustion_threshold(max) {
            Capacity::Exhausted
        } else if free_descriptors + self.evicting_count() <= resume_threshold(max) {
            Capacity::ResumesOnly
        } else {
            Capacity::Available
        }
    }

    /// Evicts connections until enough descriptors are free to admit new sessions. Each eviction takes:
    ///
    /// * an evictable connection from a table, if there is one;
    /// * otherwise a socket of the largest holder, provided that its principal's sockets take more than an
    ///   eighth of the descriptor limit.
    ///
    /// Returns true if enough descriptors are free, or will be once the evicted connections have closed.
    pub(super) fn free_capacity(&self) -> bool {
        let Some(max) = self.descriptors_max else {
            return true;
        };
        let free_descriptors =
            max.saturating_sub(self.used_descriptors(max)) + self.evicting_count();
        let shortfall = (resume_threshold(max) + 1).saturating_sub(free_descriptors);
        let mut tables = self.tables();
        tables.sort_by_key(|table| std::cmp::Reverse(table.evictable_count()));
        let eviction_threshold = usize::try_from(max / 8).unwrap_or(usize::MAX);
        for _ in 0..shortfall {
            if tables.iter().any(|table| table.evict_oldest()) {
                continue;
            }
            let Some(sockets) = self.sockets() else {
                return false;
            };
            if !sockets.evict_above(eviction_threshold) {
                return false;
            }
        }
        true
    }

    fn sockets(&self) -> Option<Arc<SocketRegistry>> {
        self.sockets.get()?.upgrade()
    }

    fn tables(&self) -> Vec<Arc<ConnectionTable>> {
        self.tables
            .lock()
            .iter()
            .filter_map(Weak::upgrade)
            .collect()
    }

    /// Returns the number of evicted connections that are about to release their descriptors.
    fn evicting_count(&self) -> u64 {
        let evicted = self.sockets().map_or(0, |sockets| sockets.evicting_count());
        self.tables()
            .iter()
            .map(|table| table.evicting_count())
            .sum::<u64>()
            + evicted as u64
    }

    /// Returns the number of descriptors that count as used. This includes those set aside for hubs, even if
    /// the hubs have not opened their files yet. `max` is the descriptor limit.
    fn used_descriptors(&self, max: u64) -> u64 {
        let hub_descriptors = self
            .sockets()
            .map_or(0, |sockets| sockets.hub_descriptors());
        self.open_descriptors(max)
            .max(self.connections.load(Ordering::Relaxed) + hub_descriptors as u64)
    }

    /// Returns the number of open descriptors.
    ///
    /// Connections are tracked exactly. The count of the other descriptors is cached for `COUNT_AGE_MAX`.
    /// Once half of the descriptor limit `max` is in use, that count is refreshed on every call if this is
    /// cheap, as it is since Linux 6.2.
    fn open_descriptors(&self, max: u64) -> u64 {
        let connections = self.connections.load(Ordering::Relaxed);
        let estimate = connections + self.other_descriptors.load(Ordering::Relaxed);
        let mut counted_at = self.counted_at.lock();
        let now = Instant::now();
        let is_stale =
            counted_at.is_none_or(|time| now.saturating_duration_since(time) >= COUNT_AGE_MAX);
        if !is_stale && estimate < max / 2 {
            return estimate;
        }
        let mut open_count = reported_descriptor_count();
        if open_count.is_none() && is_stale {
            open_count = count_descriptors();
        }
        let Some(open_count) = open_count else {
            return estimate;
        };
        *counted_at = Some(now);
        self.other_descriptors
            .store(open_count.saturating_sub(connections), Ordering::Relaxed);
        open_count.max(connections)
    }
}

/// Returns the address under which a client is counted. For IPv6 that is its /64 network, because a client
/// can choose the rest.
pub(super) fn client_network(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V4(address) => address.into(),
        IpAddr::V6(address) => {
            let [a, b, c, d, ..] = address.segments();
            Ipv6Addr::new(a, b, c, d, 0, 0, 0, 0).into()
        }
    }
}

/// Returns the number of free descriptors at or below which only resumes are admitted: 5 % of the limit, but
/// at least 16.
fn resume_threshold(descriptors_max: u64) -> u64 {
    (descriptors_max * 5 / 100).max(16)
}

/// Returns the number of free descriptors at or below which nobody is admitted: 2 % of the limit, but at
/// least 8.
fn exhaustion_threshold(descriptors_max: u64) -> u64 {
    (descriptors_max * 2 / 100).max(8)
}

/// Returns the number of open descriptors if the system reports it directly. Since version 6.2, Linux reports
/// it as the size of `/proc/self/fd`.
fn reported_descriptor_count() -> Option<u64> {
    std::fs::metadata(PROC_FD_DIR)
        .ok()
        .map(|metadata| metadata.len())
        .filter(|count| *count > 0)
}

/// Counts the open descriptors by listing them, which is slow. Returns `None` if they can't be listed.
fn count_descriptors() -> Option<u64> {
    let entries = std::fs::read_dir(PROC_FD_DIR).or_else(|_| std::fs::read_dir(DEV_FD_DIR));
    entries.ok().map(|entries| entries.count() as u64)
}

impl AddressLimiter {
    /// Counts a connection from `peer`. Returns:
    ///
    /// * `Some(Some(address))` if it was counted under `address`, which for IPv6 is the /64 network of
    ///   `peer`.
    /// * `Some(None)` if `peer` is a trusted proxy, which has no limit and is not counted.
    /// * `None` if the address is at its limit. The connection is not counted, and must be rejected.
    fn acquire(&self, peer: IpAddr) -> Option<Option<IpAddr>> {
        let peer = peer.to_canonical();
        if self
            .trusted_proxies
            .iter()
            .any(|range| range.contains(peer))
        {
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

    fn release(&self, address: IpAddr) {
        let mut connections = self.connections.lock();
        if let Some(count) = connections.get_mut(&address) {
            *count -= 1;
            if *count == 0 {
                connections.remove(&address);
            }
        }
    }
}

impl Permit {
    /// Returns another permit for this connection. `client` is the real client's address, as a proxy reported
    /// it. If `is_address_limited` is true, the new permit also counts against `client`, and `None` is
    /// returned if that address is at its connection limit.
    pub(super) fn for_client(&self, client: IpAddr, is_address_limited: bool) -> Option<Self> {
        let guard = self
            .connection
            .0
            .admission
            .acquire_for_address(client, is_address_limited)?;
        Some(Self {
            connection: Arc::clone(&self.connection),
            _client: Some(Arc::new(guard)),
        })
    }
}

impl Drop for ConnectionGuard {
    fn drop(&mut self) {
        self.0.admission.connections.fetch_sub(1, Ordering::Relaxed);
        self.0.admission.connection_ended.notify_one();
    }
}

impl Drop for AddressGuard {
    fn drop(&mut self) {
        if let Some(address_limiter) = &self.admission.address_limiter
            && let Some(address) = self.address
        {
            address_limiter.release(address);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn admission(
        configure: impl FnOnce(&mut Config),
        descriptors_max: Option<u64>,
    ) -> Arc<Admission> {
        let mut config = Config::default();
        configure(&mut config);
        Arc::new(Admission::with_descriptor_limit(
            &config,
            descriptors_max,
            Arc::default(),
        ))
    }

    fn ip(text: &str) -> IpAddr {
        text.parse().unwrap()
    }

    #[test]
    fn as_descriptors_run_out_only_resumes_are_admitted_and_then_nothing() {
        let open_count = reported_descriptor_count()
            .or_else(count_descriptors)
            .unwrap();
        // Other tests open and close descriptors concurrently.
        let slack = 1000;
        let with_free =
            |free_descriptors: u64| admission(|_| {}, Some(open_count + free_descriptors));
        assert_eq!(admission(|_| {}, None).capacity(), Capacity::Available);
        assert_eq!(
            with_free(10 * (open_count + slack)).capacity(),
            Capacity::Available
        );
        assert_eq!(admission(|_| {}, Some(1)).capacity(), Capacity::Exhausted);
        let admission = with_free(100 * slack);
        admission
            .connections
            .store(open_count + 96 * slack, Ordering::Relaxed);
        assert_eq!(admission.capacity(), Capacity::ResumesOnly);
        admission
            .connections
            .store(open_count + 99 * slack, Ordering::Relaxed);
        assert_eq!(admission.capacity(), Capacity::Exhausted);
    }

    #[test]
    fn reserves_have_a_minimum_size_under_a_low_limit() {
        assert_eq!((resume_threshold(64), exhaustion_threshold(64)), (16, 8));
        assert_eq!(
            (resume_threshold(20_000), exhaustion_threshold(20_000)),
            (1000, 400)
        );
    }

    #[test]
    fn an_address_at_its_limit_is_rejected_until_a_permit_is_dropped() {
        let admission = admission(|config| config.connections_per_address_max = Some(2), None);
        let first = admission.acquire(ip("192.0.2.1"), true);
        let second = admission.acquire(ip("::ffff:192.0.2.1"), true);
        assert!(first.is_some() && second.is_some());
        assert!(admission.acquire(ip("192.0.2.1"), true).is_none());
        assert!(admission.acquire(ip("192.0.2.2"), true).is_some());
        assert!(
            admission.acquire(ip("192.0.2.1"), false).is_some(),
            "where addresses don't count"
        );
        drop(first);
        assert!(admission.acquire(ip("192.0.2.1"), true).is_some());
        drop(second);
        let address_limiter = admission.address_limiter.as_ref().unwrap();
        assert!(
            address_limiter.connections.lock().is_empty(),
            "nothing is kept of who has gone"
        );
        assert_eq!(admission.connections.load(Ordering::Relaxed), 0);
    }

    #[test]
    fn all_addresses_of_an_ipv6_network_count_as_one() {
        let admission = admission(|config| config.connections_per_address_max = Some(1), None);
        let _first = admission.acquire(ip("2001:db8:1:2::1"), true).unwrap();
        assert!(
            admission
                .acquire(ip("2001:db8:1:2:ffff::1"), true)
                .is_none()
        );
        assert!(admission.acquire(ip("2001:db8:1:3::1"), true).is_some());
    }

    #[test]
    fn trusted_proxies_are_not_counted() {
        let configure = |config: &mut Config| {
            config.connections_per_address_max = Some(1);
            config.trusted_proxies = vec!["10.0.0.0/8".parse().unwrap()];
        };
        let admission = admission(configure, None);
        let permits: Vec<_> = (0..10)
            .map(|_| admission.acquire(ip("10.1.2.3"), true))
            .collect();
        assert!(permits.iter().all(Option::is_some));
        let _first = admission.acquire(ip("11.1.2.3"), true).unwrap();
        assert!(admission.acquire(ip("11.1.2.3"), true).is_none());
    }
}
