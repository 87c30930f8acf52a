//! A session's invocations: the ids that it has executed, their stored responses, and the calls in flight.

use std::collections::VecDeque;
use std::sync::Arc;

use crate::log::{AckKey, MessageRef};
use crate::session::{Fingerprints, SharedMessage};

/// The maximum number of executed invocation ids that a session remembers. The fold's result depends on this
/// limit and on the two below, so none of the three may change within a record version.
pub const INVOCATION_IDS_MAX: usize = 10_000;
/// The maximum number of responses that a session stores.
pub const RESPONSES_MAX: usize = 256;
/// The maximum total size of the payloads and metadata of a session's stored responses, in bytes.
pub const RESPONSES_BYTES_MAX: usize = 4 << 20;

/// The body of a response, or `None` if the handler sent none.
pub type ResponseBody = Option<Arc<SharedMessage>>;

/// The result of looking up an invocation.
#[derive(Debug)]
pub enum InvocationStatus {
    /// The id was never executed, or has been forgotten.
    New,
    /// A different request was executed with this id.
    Mismatch,
    /// The invocation was executed, but its response is not stored.
    NotKept,
    /// The invocation was executed with this response.
    Answered(ResponseBody),
}

/// An invocation whose handler call or `Invoked` record is in flight.
#[derive(Debug)]
pub struct RunningInvocation {
    /// The client's id for the invocation.
    pub invocation_id: String,
    /// The hash of that id, and the request's fingerprint: a hash of its content.
    pub key: AckKey,
    /// The number that identifies the handler call within the session, or `None` once the handler has
    /// answered.
    pub call: Option<u64>,
    /// The sizes on the wire of the original request and of the duplicates that wait for it, in bytes.
    pub request_bytes: Vec<usize>,
}

/// The invocations of one session. They are identified by an [`AckKey`] that has the hash of the invocation
/// id in place of an ack id.
#[derive(Debug)]
pub struct Invocations {
    /// The keys of the latest `INVOCATION_IDS_MAX` executed invocations. Their fingerprints never expire:
    /// a client may ask for a response again at any time, and hashes form no ranges.
    executed: Fingerprints,
    /// The responses by the hash of their invocation id, oldest first.
    responses: VecDeque<(u64, ResponseBody)>,
    response_bytes: usize,
    /// The invocations in flight on this gateway. They are not part of the fold.
    pub running: Vec<RunningInvocation>,
    /// The number of handler calls that have not ended, and whose responses are no longer wanted.
    pub abandoned_calls: usize,
    /// The number of handler calls that this gateway has started for the session's invocations.
    pub call_count: u64,
}

impl Default for Invocations {
    fn default() -> Self {
        Self::restore(&[], VecDeque::new())
    }
}

impl Invocations {
    /// Restores the state from a checkpoint. Both lists are ordered oldest first.
    pub fn restore(executed: &[AckKey], responses: VecDeque<(u64, ResponseBody)>) -> Self {
        let response_bytes = responses.iter().map(|(_, body)| content_bytes(body)).sum();
        let executed = Fingerprints::restore(INVOCATION_IDS_MAX, 0, executed);
        Self {
            executed,
            responses,
            response_bytes,
            running: Vec::new(),
            abandoned_calls: 0,
            call_count: 0,
        }
    }

    /// Returns the executed invocations and the stored responses, for a checkpoint. Each response is a pair:
    /// the hash of its invocation id, and the place of its body in the log, or `None` if it has no body.
    pub fn to_checkpoint(&self) -> (Vec<AckKey>, Vec<(u64, Option<MessageRef>)>) {
        let responses = self
            .responses
            .iter()
            .map(|(id, body)| (*id, body.as_ref().map(|b| b.message_ref())));
        (self.executed.iter().collect(), responses.collect())
    }

    /// Iterates over the bodies of the stored responses, oldest first.
    pub fn bodies(&self) -> impl Iterator<Item = &Arc<SharedMessage>> {
        self.responses.iter().filter_map(|(_, body)| body.as_ref())
    }

    /// Returns the approximate size in memory, in bytes. The response bodies are left out, because each is
    /// charged to the memory budget separately.
    pub fn memory_bytes(&self) -> usize {
        self.executed.memory_bytes() + self.responses.capacity() * size_of::<(u64, ResponseBody)>()
    }

    /// Returns the size of the payloads and metadata of the stored responses, in bytes.
    pub fn response_bytes(&self) -> usize {
        self.response_bytes
    }

    /// Returns true if the handler has answered the invocation, even if its `Invoked` record is still in
    /// flight. `id` is the hash of the invocation id.
    pub fn is_answered(&self, id: u64) -> bool {
        self.executed.contains(id)
            || self
                .running
                .iter()
                .any(|running| running.key.ack_id == id && running.call.is_none())
    }

    /// Looks up an invocation among those that have been executed.
    pub fn look_up(&self, key: AckKey) -> InvocationStatus {
        match self.executed.get(key.ack_id) {
            None => InvocationStatus::New,
            Some(fingerprint) if fingerprint != key.fingerprint => InvocationStatus::Mismatch,
            Some(_) => match self.responses.iter().rfind(|(id, _)| *id == key.ack_id) {
                Some((_, body)) => InvocationStatus::Answered(body.clone()),
                None => InvocationStatus::NotKept,
            },
        }
    }

    /// Remembers an executed invocation and its response. `response` is `None` if the response is not to be
    /// stored, and `Some(None)` if it has no body. Forgets the oldest ids and responses that exceed their
    /// limits. An id that is already known keeps its first response.
    pub fn insert(&mut self, key: AckKey, response: Option<ResponseBody>) {
        if self.executed.contains(key.ack_id) {
            return;
        }
        self.executed.insert(key.ack_id, key.fingerprint);
        self.response_bytes += response.as_ref().map_or(0, content_bytes);
        self.responses
            .extend(response.map(|body| (key.ack_id, body)));
        // Also drop a response when its id is forgotten. If the response stayed and the id were used again,
        // the old response could be replayed for the new invocation.
        while let Some((oldest, body)) = self.responses.front()
            && (self.responses.len() > RESPONSES_MAX
                || self.response_bytes > RESPONSES_BYTES_MAX
                || !self.executed.contains(*oldest))
        {
            self.response_bytes -= content_bytes(body);
            self.responses.pop_front();
        }
    }
}

fn content_bytes(body: &ResponseBody) -> usize {
    body.as_ref().map_or(0, |body| body.content_bytes())
}
