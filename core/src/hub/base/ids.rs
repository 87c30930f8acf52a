//! The ids by which a hub and its driver refer to sessions and to work in flight.

slotmap::new_key_type! {
    /// Identifies a session within its hub. The key of a removed session never matches a later session.
    pub struct SessionKey;
}

/// An id that the driver assigns to a socket waiting to be attached.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct OpenId(pub u64);

/// An id that the driver assigns to an application command.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct CommandId(pub u64);

/// Identifies an append until it is resolved.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum AppendId {
    /// A session's batch of requests.
    Batch {
        /// The session.
        session: SessionKey,
        /// The batch's number within the session.
        number: u64,
    },
    /// A single record outside a session's batch. The value is the record's number among all records that
    /// this gateway has proposed (`AppendKey::counter`).
    Proposal(u64),
    /// An `Acked` record, which lists ack floors. The value is the record's number, as for `Proposal`.
    AckFloors(u64),
}
