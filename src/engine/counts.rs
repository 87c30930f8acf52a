//! How much there is, for those who watch over the gateway. Kept up as things happen: whoever asks looks at no session and
//! waits for no shard.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use oncewire_protocol::hub::Holds;
use oncewire_protocol::log::NodeName;
use oncewire_protocol::wire::HubName;
use parking_lot::Mutex;

use super::Engine;

/// What a hub has now.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HubCounts {
    /// The hub.
    pub hub: HubName,
    /// Sessions, those without a socket included.
    pub sessions: usize,
    /// Sockets that have a session.
    pub sockets: usize,
    /// Requests of the application that came again and were not executed again, since the gateway was started.
    pub requests_repeated: u64,
    /// Messages that were published through this gateway since the hub was opened.
    pub messages_in: u64,
    /// Messages that were queued for this gateway's sockets since then.
    pub messages_out: u64,
    /// None if the gateway is alone.
    pub share: Option<HubShare>,
}

/// A gateway's part in a hub of a cluster, as it was about a second ago.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HubShare {
    /// The hub's live gateways, this one included.
    pub nodes: usize,
    /// Those of them whose beats have stopped.
    pub misses: Vec<NodeName>,
    /// Whether this one leads.
    pub leads: bool,
    /// Who holds the sessions.
    pub holds: Holds,
    /// Records that this gateway has not read yet.
    pub lag_records: u64,
    /// Whether this gateway is connected to a server that it can ask for the log.
    pub is_connected: bool,
}

impl Engine {
    /// The counts of all hubs that exist and can be used now, by their names; a closed one has no session.
    pub fn counts(&self) -> Vec<HubCounts> {
        let mut hubs = self.all_hubs();
        hubs.sort_unstable_by(|(a, ..), (b, ..)| a.cmp(b));
        let counts = hubs.into_iter().map(|(hub, counted, requests_repeated)| {
            let share = counted.as_ref().and_then(|counted| counted.share.lock().clone());
            let (messages_in, messages_out) = counted.as_ref().map_or((0, 0), |counted| counted.messages());
            let (sessions, sockets) = counted.map_or((0, 0), |counted| counted.get());
            HubCounts { hub, sessions, sockets, requests_repeated, messages_in, messages_out, share }
        });
        counts.collect()
    }
}

/// What the parts of a live hub count together.
#[derive(Debug, Default)]
pub(super) struct LiveCounts {
    sessions: AtomicUsize,
    sockets: AtomicUsize,
    messages_in: AtomicU64,
    messages_out: AtomicU64,
    share: Mutex<Option<HubShare>>,
}

impl LiveCounts {
    fn get(&self) -> (usize, usize) {
        (self.sessions.load(Ordering::Relaxed), self.sockets.load(Ordering::Relaxed))
    }

    pub(super) fn has_sessions(&self) -> bool {
        self.sessions.load(Ordering::Relaxed) > 0
    }

    fn messages(&self) -> (u64, u64) {
        (self.messages_in.load(Ordering::Relaxed), self.messages_out.load(Ordering::Relaxed))
    }

    pub(super) fn add_messages(&self, incoming: u64, outgoing: u64) {
        self.messages_in.fetch_add(incoming, Ordering::Relaxed);
        self.messages_out.fetch_add(outgoing, Ordering::Relaxed);
    }

    pub(super) fn set_share(&self, share: HubShare) {
        *self.share.lock() = Some(share);
    }

    /// A shard that had so many sessions has so many now.
    pub(super) fn sessions_changed(&self, before: usize, now: usize) {
        if now >= before {
            self.sessions.fetch_add(now - before, Ordering::Relaxed);
        } else {
            self.sessions.fetch_sub(before - now, Ordering::Relaxed);
        }
    }
}

/// A socket that counts as long as this lives.
pub(super) struct CountedSocket(Arc<LiveCounts>);

impl CountedSocket {
    pub(super) fn new(counts: &Arc<LiveCounts>) -> Self {
        counts.sockets.fetch_add(1, Ordering::Relaxed);
        Self(Arc::clone(counts))
    }
}

impl Drop for CountedSocket {
    fn drop(&mut self) {
        self.0.sockets.fetch_sub(1, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shards_and_sockets_count_together() {
        let counts = Arc::new(LiveCounts::default());
        counts.sessions_changed(0, 5);
        counts.sessions_changed(0, 2);
        counts.sessions_changed(5, 1);
        let (one, two) = (CountedSocket::new(&counts), CountedSocket::new(&counts));
        assert_eq!(counts.get(), (3, 2));
        drop(one);
        assert_eq!(counts.get(), (3, 1));
        drop(two);
    }
}
