//! The proxy: accepts and numbers connections, and assigns faults to them.

use std::collections::{HashMap, VecDeque};
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::{JoinHandle, JoinSet};

use crate::connection::{Connection, Observer};
use crate::fault::{Action, Direction, Fault, Target};
use crate::random::RandomFaults;
use crate::report::{CONNECTIONS_REPORTED_MAX, Report, State};

/// The maximum number of concurrent connections per proxy. Further ones wait in the listener's backlog.
pub const CONNECTIONS_MAX: usize = 4_096;

/// The maximum number of plans for future connections.
pub const PLANS_MAX: usize = 65_536;

const ACCEPT_PAUSE: Duration = Duration::from_millis(10);

/// The reason that a command failed.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum ProxyError {
    /// [`PLANS_MAX`] plans are waiting already.
    #[error("too many plans are waiting for connections")]
    TooManyPlans,
    /// The plan is for a connection that was accepted already.
    #[error("connection {0} was accepted already")]
    TooLate(u64),
    /// No open connection matches the target.
    #[error("no such connection forwards")]
    NoSuchConnection,
}

/// A proxy's counters. [`Proxy::wait_for`] uses them as minimums to wait for.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Totals {
    /// Connections accepted.
    pub accepted: u64,
    /// Connections refused.
    pub refused: u64,
    /// Faults that were triggered.
    pub faults: u64,
    /// Connections that ended or were left half-open.
    pub stopped: u64,
    /// Bytes forwarded to servers.
    pub client_to_server_bytes: u64,
    /// Bytes forwarded to clients.
    pub server_to_client_bytes: u64,
}

/// A proxy that listens on one address and forwards to another. Dropping it closes all its sockets.
pub struct Proxy {
    address: SocketAddr,
    shared: Arc<Shared>,
    accept_task: JoinHandle<()>,
}

struct Shared {
    inner: Mutex<Inner>,
    totals: watch::Sender<Totals>,
}

struct Inner {
    upstream: SocketAddr,
    plans: HashMap<u64, Vec<Fault>>,
    random: Option<RandomFaults>,
    refusals_left: u64,
    stalled: [bool; 2],
    connections: VecDeque<Arc<Connection<Shared>>>,
}

impl Proxy {
    /// Listens on `listen` (port 0 picks one) and forwards to `upstream`, without faults so far.
    ///
    /// # Errors
    /// When the address can't be bound.
    pub async fn start(listen: SocketAddr, upstream: SocketAddr) -> io::Result<Self> {
        let listener = TcpListener::bind(listen).await?;
        let address = listener.local_addr()?;
        let shared = Arc::new(Shared {
            inner: Mutex::new(Inner {
                upstream,
                plans: HashMap::new(),
                random: None,
                refusals_left: 0,
                stalled: [false; 2],
                connections: VecDeque::new(),
            }),
            totals: watch::Sender::new(Totals::default()),
        });
        let accept_task = tokio::spawn(accept(listener, Arc::clone(&shared)));
        Ok(Self {
            address,
            shared,
            accept_task,
        })
    }

    /// Returns the address that the proxy listens on.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Sends later connections to another server; those that are open stay where they are.
    pub fn set_upstream(&self, upstream: SocketAddr) {
        self.shared.inner.lock().upstream = upstream;
    }

    /// Sets the faults of a future connection, replacing any earlier plan for `number`. Each direction may
    /// have several faults; the first that is not a stall ends the connection.
    ///
    /// # Errors
    /// [`ProxyError::TooLate`] and [`ProxyError::TooManyPlans`].
    pub fn plan(&self, number: u64, faults: Vec<Fault>) -> Result<(), ProxyError> {
        let mut inner = self.shared.inner.lock();
        if number <= self.shared.totals.borrow().accepted {
            return Err(ProxyError::TooLate(number));
        }
        if inner.plans.len() >= PLANS_MAX && !inner.plans.contains_key(&number) {
            return Err(ProxyError::TooManyPlans);
        }
        inner.plans.insert(number, faults);
        Ok(())
    }

    /// Gives the next connection its faults and returns its number.
    ///
    /// # Errors
    /// [`ProxyError::TooManyPlans`].
    pub fn plan_next(&self, faults: Vec<Fault>) -> Result<u64, ProxyError> {
        let mut inner = self.shared.inner.lock();
        let number = self.shared.totals.borrow().accepted + 1;
        if inner.plans.len() >= PLANS_MAX && !inner.plans.contains_key(&number) {
            return Err(ProxyError::TooManyPlans);
        }
        inner.plans.insert(number, faults);
        Ok(number)
    }

    /// Draws faults for each later connection that has no plan, or stops doing so.
    pub fn set_random(&self, random: Option<RandomFaults>) {
        self.shared.inner.lock().random = random;
    }

    /// Adds a fault to an open connection; its offset counts from now.
    ///
    /// # Errors
    /// [`ProxyError::NoSuchConnection`].
    pub fn fault_after(&self, target: Target, fault: Fault) -> Result<(), ProxyError> {
        self.find(target)?.fault_after(fault);
        Ok(())
    }

    /// Triggers an action on one connection now.
    ///
    /// # Errors
    /// [`ProxyError::NoSuchConnection`].
    pub fn inject(&self, target: Target, action: Action) -> Result<(), ProxyError> {
        self.find(target)?.inject(action, Direction::ClientToServer);
        Ok(())
    }

    /// Triggers an action on all open connections now, and returns their number. A cut also ends half-open
    /// ones.
    pub fn inject_all(&self, action: Action) -> usize {
        let connections: Vec<_> = self.shared.open_connections().collect();
        for connection in &connections {
            connection.inject(action, Direction::ClientToServer);
        }
        connections.len()
    }

    /// Stops a direction of all connections, later ones included, until [`Proxy::resume`].
    pub fn stall(&self, direction: Direction) {
        self.set_stalled(direction, true);
    }

    /// Lets a direction of all connections flow again, whatever had stalled it.
    pub fn resume(&self, direction: Direction) {
        self.set_stalled(direction, false);
    }

    /// Refuses the next `count` connections with a reset. `u64::MAX` refuses indefinitely, and 0 accepts
    /// again.
    pub fn refuse(&self, count: u64) {
        self.shared.inner.lock().refusals_left = count;
    }

    /// Returns the totals and the state of each connection.
    pub fn report(&self) -> Report {
        let totals = *self.shared.totals.borrow();
        let inner = self.shared.inner.lock();
        let connections: Vec<_> = inner
            .connections
            .iter()
            .map(|connection| connection.report())
            .collect();
        Report {
            accepted: totals.accepted,
            refused: totals.refused,
            faults: totals.faults,
            forwarding: totals.accepted - totals.stopped,
            client_to_server_bytes: totals.client_to_server_bytes,
            server_to_client_bytes: totals.server_to_client_bytes,
            connections,
        }
    }

    /// Waits until every total is at least its value in `reached`.
    pub async fn wait_for(&self, reached: Totals) {
        self.waiter(reached).await;
    }

    /// A future that waits like [`Proxy::wait_for`] and does not borrow the proxy; it also ends when the proxy is dropped.
    pub fn waiter(&self, reached: Totals) -> impl Future<Output = ()> + Send + use<> {
        let mut totals = self.shared.totals.subscribe();
        async move {
            // Fails only once the proxy is gone.
            let _ = totals.wait_for(|totals| totals.covers(&reached)).await;
        }
    }

    fn find(&self, target: Target) -> Result<Arc<Connection<Shared>>, ProxyError> {
        let mut open = self.shared.open_connections();
        let found = match target {
            Target::Current => open
                .filter(|connection| connection.state() == State::Forwarding)
                .last(),
            Target::Number(number) => open.find(|connection| connection.number() == number),
        };
        found.ok_or(ProxyError::NoSuchConnection)
    }

    fn set_stalled(&self, direction: Direction, stalled: bool) {
        let mut inner = self.shared.inner.lock();
        inner.stalled[direction.index()] = stalled;
        for connection in &inner.connections {
            connection.set_stalled(direction, stalled);
        }
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        self.accept_task.abort();
    }
}

impl Shared {
    /// The connections that hold a socket, oldest first.
    fn open_connections(&self) -> impl Iterator<Item = Arc<Connection<Self>>> + use<> {
        let connections = self.inner.lock().connections.clone();
        connections
            .into_iter()
            .filter(|connection| connection.state() != State::Ended)
    }

    /// Numbers a new connection, or refuses it.
    fn admit(self: &Arc<Self>) -> Option<(Arc<Connection<Self>>, SocketAddr)> {
        let mut inner = self.inner.lock();
        if inner.refusals_left > 0 {
            if inner.refusals_left != u64::MAX {
                inner.refusals_left -= 1;
            }
            self.totals.send_modify(|totals| totals.refused += 1);
            return None;
        }
        let number = self.totals.borrow().accepted + 1;
        let planned = inner.plans.remove(&number);
        let faults = planned
            .or_else(|| inner.random.as_ref().map(|random| random.draw(number)))
            .unwrap_or_default();
        let connection = Arc::new(Connection::new(
            number,
            Arc::clone(self),
            faults,
            inner.stalled,
        ));
        if inner.connections.len() >= CONNECTIONS_REPORTED_MAX
            && let Some(oldest) = inner
                .connections
                .iter()
                .position(|connection| connection.state() == State::Ended)
        {
            inner.connections.remove(oldest);
        }
        inner.connections.push_back(Arc::clone(&connection));
        self.totals.send_modify(|totals| totals.accepted += 1);
        Some((connection, inner.upstream))
    }
}

impl Observer for Shared {
    fn forwarded(&self, direction: Direction, bytes: u64) {
        self.totals.send_modify(|totals| match direction {
            Direction::ClientToServer => totals.client_to_server_bytes += bytes,
            Direction::ServerToClient => totals.server_to_client_bytes += bytes,
        });
    }

    fn fault_triggered(&self) {
        self.totals.send_modify(|totals| totals.faults += 1);
    }

    fn stopped_forwarding(&self) {
        self.totals.send_modify(|totals| totals.stopped += 1);
    }
}

impl Totals {
    fn covers(&self, other: &Self) -> bool {
        self.accepted >= other.accepted
            && self.refused >= other.refused
            && self.faults >= other.faults
            && self.stopped >= other.stopped
            && self.client_to_server_bytes >= other.client_to_server_bytes
            && self.server_to_client_bytes >= other.server_to_client_bytes
    }
}

async fn accept(listener: TcpListener, shared: Arc<Shared>) {
    let mut connections = JoinSet::new();
    loop {
        tokio::select! {
            biased;
            Some(_) = connections.join_next() => {}
            accepted = listener.accept(), if connections.len() < CONNECTIONS_MAX => match accepted {
                Ok((client, _)) => serve(&shared, client, &mut connections),
                // The client disconnected, or file descriptors ran out. The pause keeps the loop from
                // spinning.
                Err(_) => tokio::time::sleep(ACCEPT_PAUSE).await,
            },
        }
    }
}

fn serve(shared: &Arc<Shared>, client: TcpStream, connections: &mut JoinSet<()>) {
    match shared.admit() {
        Some((connection, upstream)) => {
            connections.spawn(async move { connection.run(client, upstream).await });
        }
        None => {
            // Fails only on a socket that is already disconnected. Dropping it closes it either way.
            let _ = client.set_zero_linger();
        }
    }
}
