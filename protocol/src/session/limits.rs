//! How much may wait for a session's client, and from it.

/// Bounds on what waits for a client.
#[derive(Debug, Clone, Copy)]
pub struct OutboxLimits {
    /// Unacknowledged messages; one more ends the session.
    pub messages_max: usize,
    /// Their payload and metadata, in bytes; one more ends the session.
    pub bytes_max: usize,
}

/// Bounds on what a socket may have pending; at any of them its reading stops until some of it is settled.
#[derive(Debug, Clone, Copy)]
pub struct RequestBounds {
    /// Requests read and not settled.
    pub requests_max: usize,
    /// Their bytes.
    pub request_bytes_max: usize,
    /// Replies not written, in bytes of memory.
    pub reply_bytes_max: usize,
}
