//! The workers of a subscription, and the choice among them. This is hub-wide state.

use std::collections::{BTreeMap, BTreeSet, VecDeque, vec_deque};

use crate::log::{Lease, Offset, Time, Worker};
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
    /// Those of `sessions` whose workers are unresponsive, so that a settlement need not search `queue`.
    unresponsive: BTreeSet<ConnectionId>,
    /// The leases of each session that has any. Leases stay when the session's worker leaves, and count
    /// against its credit again if the session subscribes again.
    loads: BTreeMap<ConnectionId, Load>,
}

/// The kinds of delivery attempts that differ in their choice of a worker.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Attempt {
    /// No lease of the message has run out. It goes to the next worker.
    Ordinary,
    /// A lease of the message has run out. It goes to an unresponsive worker only if no other can take it.
    AfterExpiry,
    /// Like `AfterExpiry`, but it needs a worker without any lease.
    Exclusive,
}

/// The number and size of a worker's leases.
#[derive(Debug, Clone, Copy, Default)]
struct Load {
    leases: u32,
    bytes: u64,
    /// True if the only lease is exclusive.
    is_exclusive: bool,
}

impl Load {
    fn plus(self, bytes: u32) -> Self {
        Self {
            leases: self.leases + 1,
            bytes: self.bytes + u64::from(bytes),
            ..self
        }
    }

    /// Returns true if a worker with this load may get a message of `bytes` bytes. The size is not checked
    /// if the worker has no lease.
    fn allows(self, worker: &Worker, bytes: u32) -> bool {
        let fits = self.leases == 0 || self.bytes + u64::from(bytes) <= worker.bytes_max;
        fits && self.leases < worker.credit && !self.is_exclusive
    }
}

impl Workers {
    /// Restores the workers without their leases. The caller must add those with `add_lease`.
    pub fn restore(queue: &[Worker]) -> Self {
        let sessions = queue
            .iter()
            .filter_map(|worker| worker.connection_id.clone())
            .collect();
        let unresponsive = queue
            .iter()
            .filter(|worker| worker.unresponsive_since.is_some())
            .filter_map(|worker| worker.connection_id.clone())
            .collect();
        Self {
            queue: queue.iter().cloned().collect(),
            sessions,
            unresponsive,
            loads: BTreeMap::new(),
        }
    }

    pub fn len(&self) -> usize {
        self.queue.len()
    }

    pub fn iter(&self) -> impl Iterator<Item = &Worker> {
        self.queue.iter()
    }

    /// Iterates over the workers that are not silent. Only those may get messages.
    fn heard(&self) -> impl Iterator<Item = &Worker> {
        self.iter().filter(|worker| !worker.is_silent)
    }

    /// Returns the worker whose `Join` record is at the offset `joined`.
    pub fn get(&self, joined: Offset) -> Option<&Worker> {
        self.iter().find(|worker| worker.joined == joined)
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

    /// Removes the workers for which `is_removed` returns true, and returns them.
    pub fn remove_where(&mut self, is_removed: impl Fn(&Worker) -> bool) -> Vec<Worker> {
        let mut removed = Vec::new();
        self.queue.retain(|worker| {
            if !is_removed(worker) {
                return true;
            }
            if let Some(id) = &worker.connection_id {
                self.sessions.remove(id);
                self.unresponsive.remove(id);
            }
            removed.push(worker.clone());
            false
        });
        removed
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

    /// Sets `Worker::is_silent`, unless that worker has left. The worker keeps its place in the queue.
    pub fn set_silent(&mut self, joined: Offset, is_silent: bool) {
        if let Some(worker) = self.queue.iter_mut().find(|worker| worker.joined == joined) {
            worker.is_silent = is_silent;
        }
    }

    /// Notes that `lease` has run out at `time`.
    pub fn mark_unresponsive(&mut self, lease: &Lease, time: Time) {
        if let Some(id) = &lease.connection_id
            && self.sessions.contains(id)
            && self.unresponsive.insert(id.clone())
        {
            self.set_unresponsive_since(id, Some(time));
        }
    }

    /// Notes that `lease` has been renewed, completed or released.
    pub fn mark_responsive(&mut self, lease: &Lease) {
        if let Some(id) = &lease.connection_id
            && self.unresponsive.remove(id)
        {
            self.set_unresponsive_since(id, None);
        }
    }

    fn set_unresponsive_since(&mut self, id: &ConnectionId, since: Option<Time>) {
        for worker in &mut self.queue {
            if worker.connection_id.as_ref() == Some(id) {
                worker.unresponsive_since = since;
            }
        }
    }

    /// Counts a lease against its session's credit, if it has a session.
    pub fn add_lease(&mut self, lease: &Lease) {
        if let Some(id) = &lease.connection_id {
            let load = self.loads.entry(id.clone()).or_default();
            *load = load.plus(lease.message.bytes);
            load.is_exclusive = lease.is_exclusive;
        }
    }

    /// Reverses `add_lease`.
    pub fn remove_lease(&mut self, lease: &Lease) {
        let Some(id) = &lease.connection_id else {
            return;
        };
        match self.loads.get_mut(id) {
            Some(load) if load.leases > 1 => {
                load.leases -= 1;
                load.bytes = load.bytes.saturating_sub(lease.message.bytes.into());
            }
            Some(_) | None => {
                self.loads.remove(id);
            }
        }
    }

    fn load_of(&self, worker: &Worker) -> Load {
        let id = worker.connection_id.as_ref();
        id.and_then(|id| self.loads.get(id))
            .copied()
            .unwrap_or_default()
    }

    /// Returns true if any worker may get another message.
    pub fn has_credit(&self) -> bool {
        self.heard()
            .any(|worker| self.load_of(worker).allows(worker, 0))
    }

    /// Returns the number of further leases that the workers' credit allows.
    pub fn free_credit(&self) -> usize {
        let free = |worker: &Worker| worker.credit.saturating_sub(self.load_of(worker).leases);
        self.heard().map(|worker| free(worker) as usize).sum()
    }

    /// Returns the number of workers that may get an exclusive lease: they have no other, and are not silent.
    pub fn idle_count(&self) -> usize {
        self.heard()
            .filter(|worker| self.load_of(worker).leases == 0)
            .count()
    }

    /// Starts choosing the workers for one record's messages. If `spares_worker` is true, the session with the
    /// fewest leases is chosen only for an exclusive one. It becomes idle in time, while the others go on.
    pub fn picker(&self, spares_worker: bool) -> Picker<'_> {
        let mut spared = None;
        if spares_worker {
            let sessions = self.heard().filter(|worker| worker.connection_id.is_some());
            spared = sessions.min_by_key(|worker| (self.load_of(worker).leases, worker.joined));
        }
        Picker {
            workers: self,
            unserved: self.queue.iter(),
            served: VecDeque::new(),
            passed_over: VecDeque::new(),
            spared: spared.map(|worker| worker.joined),
            exclusive: BTreeSet::new(),
        }
    }
}

/// Chooses a worker for each message, round-robin. The fold uses it to lease messages, and the leader to
/// predict the fold's choice.
#[derive(Debug)]
pub struct Picker<'a> {
    workers: &'a Workers,
    /// The workers that `pick` has not tried yet, in queue order.
    unserved: vec_deque::Iter<'a, Worker>,
    /// The workers that `pick` has chosen, each with its load including the messages it was chosen for. They
    /// get further turns once `unserved` is exhausted.
    served: VecDeque<(&'a Worker, Load)>,
    /// The unresponsive workers that `pick` has passed over, with their loads. They keep their turns.
    passed_over: VecDeque<(&'a Worker, Load)>,
    /// The id of the worker that may get only an exclusive lease.
    spared: Option<Offset>,
    /// The ids of the workers that have been chosen for an exclusive lease.
    exclusive: BTreeSet<Offset>,
}

impl<'a> Picker<'a> {
    /// Returns the next worker that may get a message of `bytes` bytes, and counts that message against the
    /// worker in later picks. Returns `None` if no worker is left. An exclusive lease goes to a worker without
    /// any. A worker that can't take an ordinary one is not tried again by this picker.
    pub fn pick(&mut self, bytes: u32, attempt: Attempt) -> Option<&'a Worker> {
        match attempt {
            Attempt::Ordinary => self.pick_next(bytes),
            Attempt::AfterExpiry => self
                .pick_responsive(bytes)
                .or_else(|| self.pick_next(bytes)),
            Attempt::Exclusive => self.pick_idle(),
        }
    }

    fn pick_next(&mut self, bytes: u32) -> Option<&'a Worker> {
        loop {
            let (worker, load) = self.passed_over.pop_front().or_else(|| self.next_turn())?;
            if self.try_serve(worker, load, bytes) {
                return Some(worker);
            }
        }
    }

    fn pick_responsive(&mut self, bytes: u32) -> Option<&'a Worker> {
        loop {
            let (worker, load) = self.next_turn()?;
            if worker.unresponsive_since.is_some() {
                self.passed_over.push_back((worker, load));
            } else if self.try_serve(worker, load, bytes) {
                return Some(worker);
            }
        }
    }

    fn pick_idle(&mut self) -> Option<&'a Worker> {
        let unserved = self.unserved.clone();
        let unserved = unserved.map(|worker| (worker, self.workers.load_of(worker)));
        let mut chosen = None;
        for (worker, load) in self.passed_over.iter().copied().chain(unserved) {
            if worker.is_silent || load.leases > 0 || self.exclusive.contains(&worker.joined) {
                continue;
            }
            if worker.unresponsive_since.is_none() {
                chosen = Some(worker);
                break;
            }
            chosen.get_or_insert(worker);
        }
        self.exclusive.insert(chosen?.joined);
        chosen
    }

    fn next_turn(&mut self) -> Option<(&'a Worker, Load)> {
        match self.unserved.next() {
            Some(worker) => Some((worker, self.workers.load_of(worker))),
            None => self.served.pop_front(),
        }
    }

    /// Counts a message of `bytes` bytes against `worker`. Returns false instead if the worker may not get it.
    fn try_serve(&mut self, worker: &'a Worker, load: Load, bytes: u32) -> bool {
        let id = worker.joined;
        let is_taken = self.spared == Some(id) || self.exclusive.contains(&id);
        if worker.is_silent || is_taken || !load.allows(worker, bytes) {
            return false;
        }
        self.served.push_back((worker, load.plus(bytes)));
        true
    }
}
