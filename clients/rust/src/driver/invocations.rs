//! Calls of the event handler that have no response yet.

use indexmap::IndexMap;
use oncewire_protocol::wire::{InvokeResponse, Upstream};

use super::session::Session;
use crate::command::{Capacity, Reply};
use crate::error::Error;

struct Invocation {
    request: Upstream,
    /// True if the request was sent in the current session.
    is_sent: bool,
    reply: Reply<InvokeResponse>,
    _capacity: Capacity,
}

/// The calls by invocation id, in the order in which they were started.
#[derive(Default)]
pub(super) struct Invocations(IndexMap<String, Invocation>);

impl Invocations {
    /// Adds a call, and sends it if the client is connected. Replies with an error if `id` is in use.
    pub fn start(
        &mut self,
        session: &mut Session,
        id: String,
        request: Upstream,
        capacity: Capacity,
        reply: Reply<InvokeResponse>,
    ) {
        if self.0.contains_key(&id) {
            return session.reply(
                reply,
                Err(Error::invalid("invocation id", "a call with it is running")),
            );
        }
        let is_sent = session.send(request.clone());
        self.0.insert(
            id,
            Invocation {
                request,
                is_sent,
                reply,
                _capacity: capacity,
            },
        );
    }

    /// Sends all calls on a newly established socket, whether or not they were sent before.
    pub fn resend(&mut self, session: &mut Session) {
        for invocation in self.0.values_mut() {
            if session.send(invocation.request.clone()) {
                invocation.is_sent = true;
            }
        }
    }

    pub fn finish(
        &mut self,
        session: &mut Session,
        id: &str,
        result: Result<InvokeResponse, Error>,
    ) {
        if let Some(invocation) = self.0.shift_remove(id) {
            session.reply(invocation.reply, result);
        }
    }

    /// Removes the calls that nobody waits for, and asks the gateway to cancel them if the client is
    /// connected.
    pub fn remove_dropped(&mut self, session: &mut Session) {
        for (invocation_id, _) in self
            .0
            .extract_if(.., |_, invocation| invocation.reply.is_closed())
        {
            session.send(Upstream::CancelInvocation { invocation_id });
        }
    }

    /// Fails all calls with `error`. Call it only when none is sent.
    pub fn fail_all(&mut self, session: &mut Session, error: &Error) {
        for (_, invocation) in self.0.drain(..) {
            session.reply(invocation.reply, Err(error.clone()));
        }
    }

    /// Fails the calls that were sent in the lost session, because resending them in the next one could
    /// execute them twice. Returns their requests.
    pub fn on_session_lost(&mut self, session: &mut Session, error: &Error) -> Vec<Upstream> {
        let mut requests = Vec::new();
        for (_, invocation) in self.0.extract_if(.., |_, invocation| invocation.is_sent) {
            session.reply(invocation.reply, Err(error.clone().unknown_if(true)));
            requests.push(invocation.request);
        }
        requests
    }
}
