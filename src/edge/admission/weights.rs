//! The number of slots that sockets take, if they need more descriptors or memory than a WebSocket.

/// The buffers of an HTTP connection take the memory of this many further slots.
const HTTP_MEMORY_SLOTS: usize = 2;

/// What a slot is for. Whatever its weight, it is one share of its principal, so that a newcomer can't evict a user who has
/// only one client.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum SlotKind {
    #[default]
    WebSocket,
    /// A reader of Server-Sent Events.
    Reader,
    /// A socket over HTTP. It sets two connections aside, for its polls and its sends.
    Http,
    /// A request that waits for another gateway's socket over HTTP. It uses a connection that is set aside, if there is one:
    /// behind a load balancer, as many requests of this gateway's sockets wait at the others.
    Forward,
}

impl SlotKind {
    /// Returns the most slots that a socket takes besides its own.
    pub(super) fn extra_slots(self) -> usize {
        match self {
            Self::WebSocket => 0,
            Self::Reader | Self::Forward => HTTP_MEMORY_SLOTS,
            Self::Http => 1 + 2 * HTTP_MEMORY_SLOTS,
        }
    }
}

/// The number of slots of each kind but `WebSocket`.
#[derive(Default)]
pub(super) struct Weights {
    readers: usize,
    http_sockets: usize,
    forwards: usize,
    /// The memory slots that cost nothing, because descriptors are scarcer than memory.
    spare_memory_slots: usize,
}

impl Weights {
    pub(super) fn new(spare_memory_slots: usize) -> Self {
        Self {
            spare_memory_slots,
            ..Self::default()
        }
    }

    /// Notes that a slot has changed its kind.
    pub(super) fn change(&mut self, from: SlotKind, to: SlotKind) {
        if let Some(count) = self.count_of(from) {
            *count -= 1;
        }
        if let Some(count) = self.count_of(to) {
            *count += 1;
        }
    }

    fn count_of(&mut self, kind: SlotKind) -> Option<&mut usize> {
        match kind {
            SlotKind::WebSocket => None,
            SlotKind::Reader => Some(&mut self.readers),
            SlotKind::Http => Some(&mut self.http_sockets),
            SlotKind::Forward => Some(&mut self.forwards),
        }
    }

    /// Returns the slots that are taken besides one for each entry of the registry.
    pub(super) fn extra_slots(&self) -> usize {
        let idle_connections = self.http_sockets.saturating_sub(self.forwards);
        let connections = self.readers + self.http_sockets + self.forwards + idle_connections;
        let memory_slots = connections * HTTP_MEMORY_SLOTS;
        idle_connections + memory_slots.saturating_sub(self.spare_memory_slots)
    }
}
