//! The workers of a subscription, and the choice among them. This is hub-wide state.

use std::collections::{BTreeMap, BTreeSet, VecDeque, vec_deque};

use crate::log::{Offset, Worker};
use crate::wire::ConnectionId;

/// The maximum number of workers of a subscription. All gateways must ignore the same records, so changing
/// this number needs a new record version.
pub const WORKERS_MAX: usize = 1_000;

/// A subscription's workers, and the leases that count against their credit.
#[derive(Debug, Default)]
pub struct Workers {
    /// The workers, starting with the one that has waited longest for a message.
    queue: VecDeque<Worker>,
    /// The connection ids of the workers in `queue` that are sessions and not pulls.
    sessions: BTreeSet<ConnectionId>,
    /// The leases of each session that has any. Leases stay when the session's worker leaves, and count
    /// against its credit again if the session subscribes again.
    loads: BTreeMap<ConnectionId, Load>,
}

/// The number and size of a worker's leases.
#[derive(Debug, Clone, Copy, Default)]
struct Load {
    leases: u32,
    bytes: u64,
}

impl Load {
    fn plus(self, bytes: u32) -> Self {
        Self {
            leases: self.leases + 1,
            bytes: self.bytes + u64::from(bytes),
        }
    }

    /// Returns true if the number of these leases is within the worker's `credit`, and the total size of
    /// their messages is within its `bytes_max`. The size is not checked if there is only one lease.
    fn fits(self, worker: &Worker) -> bool {
        self.leases <= worker.credit && (self.leases == 1 || self.bytes <= worker.bytes_max)
    }
}

impl Workers {
    /// Restores the workers without their leases. The caller must add those with `add_lease`.
    pub fn restore(queue: &[Worker]) -> Self {
        let sessions = queue
            .iter()
            .filter_map(|worker| worker.connection_id.clone())
            .collect();
        Self {
            queue: queue.iter().cloned().collect(),
            sessions,
            loads: BTreeMap::new(),
        }
    }

    pub fn len(&self) -> usize {
        self.queue.len()
    }

    pub fn iter(&self) -> impl Iterator<Item = &Worker> {
        self.queue.iter()
    }

    pub fn has_session(&self, id: &ConnectionId) -> bool {
        self.sessions.contains(id)
    }

    pub fn of_session(&self, id: &ConnectionId) -> Option<&Worker> {
        self.sessions.get(id)?;
        self.queue
            .iter()
            .find(|worker| worker.connection_id.as_ref() == Some(id))
    }

    /// Returns true if another worker may join. `session` is that worker's, or `None` for a pull. At
    /// `WORKERS_MAX`, only a session that is a worker already may.
    pub fn has_room_for(&self, session: Option<&ConnectionId>) -> bool {
        self.queue.len() < WORKERS_MAX || session.is_some_and(|id| self.sessions.contains(id))
    }

    /// Adds a worker at the back of the queue. If its session is a worker already, the new worker replaces
    /// the old one.
    pub fn add(&mut self, worker: Worker) {
        if let Some(id) = &worker.connection_id
            && self.sessions.contains(id)
        {
            self.remove_where(|other| other.connection_id == worker.connection_id);
        }
        self.sessions.extend(worker.connection_id.clone());
        self.queue.push_back(worker);
    }

    pub fn remove_where(&mut self, is_removed: impl Fn(&Worker) -> bool) {
        let Self {
            queue, sessions, ..
        } = self;
        queue.retain(|worker| {
            let is_removed = is_removed(worker);
            if is_removed && let Some(id) = &worker.connection_id {
                sessions.remove(id);
            }
            !is_removed
        });
    }

    /// Notes that the workers in `served` have got messages. Each is identified by the offset of its `Join`
    /// record. A session moves to the back of the queue. A pull is removed, because it is answered only once.
    pub fn mark_served(&mut self, served: impl Iterator<Item = Offset>) {
        for joined in served {
            let index = self.queue.iter().position(|worker| worker.joined == joined);
            let worker = index.and_then(|index| self.queue.remove(index));
            self.queue
                .extend(worker.filter(|worker| worker.connection_id.is_some()));
        }
    }

    /// Counts a lease against a session's credit. `bytes` is the size of the leased message.
    pub fn add_lease(&mut self, id: &ConnectionId, bytes: u32) {
        let load = self.loads.entry(id.clone()).or_default();
        *load = load.plus(bytes);
    }

    /// Reverses `add_lease`.
    pub fn remove_lease(&mut self, id: &ConnectionId, bytes: u32) {
        match self.loads.get_mut(id) {
            Some(load) if load.leases > 1 => {
                *load = Load {
                    leases: load.leases - 1,
                    bytes: load.bytes.saturating_sub(bytes.into()),
                };
            }
            Some(_) | None => {
                self.loads.remove(id);
            }
        }
    }

    /// Starts choosing the workers for one record's messages.
    pub fn picker(&self) -> Picker<'_> {
        Picker {
            loads: &self.loads,
            unserved: self.queue.iter(),
            served: VecDeque::new(),
        }
    }
}

/// Chooses a worker for each message, round-robin. The fold uses it to lease messages, and the leader to
/// predict the fold's choice.
#[derive(Debug)]
pub struct Picker<'a> {
    loads: &'a BTreeMap<ConnectionId, Load>,
    /// The workers that `pick` has not tried yet, in queue order.
    unserved: vec_deque::Iter<'a, Worker>,
    /// The workers that `pick` has chosen, each with its load including the messages it was chosen for. They
    /// get further turns once `unserved` is exhausted.
    served: VecDeque<(&'a Worker, Load)>,
}

impl<'a> Picker<'a> {
    /// Returns the next worker whose `credit` and `bytes_max` allow a message of `bytes` bytes, and counts
    /// that message against the worker in later picks. A worker that can't take the message is not tried
    /// again by this picker. Returns `None` if no worker is left.
    pub fn pick(&mut self, bytes: u32) -> Option<&'a Worker> {
        loop {
            let (worker, load) = match self.unserved.next() {
                Some(worker) => {
                    let load = worker
                        .connection_id
                        .as_ref()
                        .and_then(|id| self.loads.get(id));
                    (worker, load.copied().unwrap_or_default())
                }
                None => self.served.pop_front()?,
            };
            let load = load.plus(bytes);
            if load.fits(worker) {
                self.served.push_back((worker, load));
                return Some(worker);
            }
        }
    }
}
