//! Keeps HTTP connections that cause a lot of work from delaying all other tasks, and each other.
//!
//! The runtime runs the ready tasks in rounds, and a message needs several rounds to reach its members. If thousands
//! of connections that upload or pipeline were all ready, each round would take a large part of a second. So a connection
//! waits in line for a permit before each pipelined request, and before it reads more than a little. Without a token, it
//! also waits before most responses. A listener has only a few permits for each round. That does not limit the rate: if
//! nothing else is ready, the next round starts at once.
//!
//! ```text
//! a caller's line --> its hub's line ---+--> the listener's line --> permit
//! the line of those without a token ----+
//! ```
//! Each line lets at most one round's worth of connections into the next. So a flood waits in its own line, and is
//! about one round ahead of anybody else.
//!
//! Writes never wait, because hyper drops an unwritten response to a request with `Upgrade` if it closes the connection.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use oncewire_core::session::{Account, HubId};
use tokio::sync::oneshot;
use tokio::task::yield_now;

use crate::auth::Payer;
use crate::engine::{KeyedPermit, KeyedSemaphore};

/// The bytes that a new or idle connection may read without a permit.
pub(super) const FREE_BYTES: usize = 32 * 1024;
/// The bytes that a permit allows. The last read may exceed them.
const PERMIT_BYTES: usize = 64 * 1024;
/// The number of a listener's permits. Together they allow some milliseconds of work.
pub(super) const PERMITS_PER_ROUND: usize = 16;
/// The number of permits that connections without a token may have. It keeps the rounds short during their floods. Each
/// round accepts only a few new connections, so long rounds would delay everybody who connects.
const PERMITS_WITHOUT_TOKEN: usize = 2;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum PermitLine {
    Caller(Account),
    Hub(HubId),
    Listener,
}

/// The permits that a listener's connections share. The limits on connections also limit the lines.
#[derive(Clone)]
pub(in crate::edge) struct Permits {
    lines: Arc<KeyedSemaphore<PermitLine>>,
    without_token: Arc<KeyedSemaphore<()>>,
}

impl Default for Permits {
    fn default() -> Self {
        Self {
            lines: Arc::new(KeyedSemaphore::new(PERMITS_PER_ROUND, usize::MAX)),
            without_token: Arc::new(KeyedSemaphore::new(PERMITS_WITHOUT_TOKEN, usize::MAX)),
        }
    }
}

impl Permits {
    /// Returns a future that completes when it is the turn of a connection that `payer` pays for. That fails only if
    /// the runtime is shutting down.
    pub(super) fn join_line(&self, payer: Option<Account>) -> oneshot::Receiver<()> {
        let permits = self.clone();
        let (mut grant, turn) = oneshot::channel();
        // A task of its own holds the permit, because a connection that has asked may stop reading for a long time.
        tokio::spawn(async move {
            let _permit = tokio::select! {
                permit = permits.pass_lines(payer) => permit,
                () = grant.closed() => return,
            };
            let _ = grant.send(());
            // Keep the permit until the next round.
            yield_now().await;
        });
        turn
    }

    /// Waits in each of the payer's lines, and returns its permits for them.
    async fn pass_lines(&self, payer: Option<Account>) -> Vec<KeyedPermit> {
        let mut permits = Vec::new();
        if let Some(payer) = payer {
            permits.extend(self.lines.acquire(PermitLine::Caller(payer)).await);
            permits.extend(self.lines.acquire(PermitLine::Hub(payer.hub)).await);
        } else {
            permits.extend(self.without_token.acquire(()).await);
        }
        permits.extend(self.lines.acquire(PermitLine::Listener).await);
        permits
    }
}

/// The bytes that a connection may read before it needs a permit.
pub(super) struct Allowance {
    bytes: usize,
    permits: Permits,
    payer: Payer,
    /// Set while the connection waits in line: the payer whose line it is, and the turn.
    waiting: Option<(Option<Account>, oneshot::Receiver<()>)>,
}

impl Allowance {
    pub fn new(permits: Permits, payer: Payer) -> Self {
        Self {
            bytes: FREE_BYTES,
            permits,
            payer,
            waiting: None,
        }
    }

    /// Waits until the connection may read.
    pub fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<()> {
        if self.bytes > 0 {
            return Poll::Ready(());
        }
        let payer = self.payer.get();
        // The connection may have joined a line before its request was authorized.
        self.waiting.take_if(|(line, _)| *line != payer);
        let (_, turn) = self
            .waiting
            .get_or_insert_with(|| (payer, self.permits.join_line(payer)));
        let _ = ready!(Pin::new(turn).poll(context));
        self.waiting = None;
        self.bytes = PERMIT_BYTES;
        Poll::Ready(())
    }

    /// Counts a read.
    pub fn spend(&mut self, bytes: usize) {
        self.bytes = self.bytes.saturating_sub(bytes);
    }

    /// Lets the next request start without a permit. Call it when the connection is idle, and has nothing to read.
    pub fn renew(&mut self) {
        self.bytes = self.bytes.max(FREE_BYTES);
    }
}
