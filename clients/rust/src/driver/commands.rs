//! Carries out the application's commands.

use oncewire_protocol::client::{INPUT_ACK_ID_BASE, Input};
use oncewire_protocol::wire::{AckId, GroupName, Upstream};

use super::session::{Effect, Origin};
use super::{Driver, Stop};
use crate::command::{Ack, AckIdSource, Command, Submission};
use crate::error::Error;

impl Driver {
    pub(super) fn on_command(&mut self, command: Command) {
        let session = &mut self.session;
        match command {
            Command::Request(submission) => self.submit(*submission),
            Command::SendOnce(request, reply) => {
                self.has_raw_subscription |= matches!(*request, Upstream::Subscribe { .. });
                let result = if session.send(*request) {
                    Ok(Ack::default())
                } else {
                    Err(Error::invalid(
                        "request",
                        "it has no ack id, and there is no socket",
                    ))
                };
                session.reply(reply, result);
            }
            Command::Processed(message, state) => {
                self.inbox.mark_processed(session, &message, state);
            }
            Command::Read => self.inbox.set_taken(session, None),
            Command::RepeatGap(gap, reply) => {
                session.emit(*gap);
                let _ = reply.send(Ok(()));
            }
            Command::Taken(message) => self.inbox.set_taken(session, Some(message)),
            Command::AwaitTurn(message, reply) => self.inbox.await_turn(session, &message, reply),
            Command::Invoke {
                id,
                request,
                capacity,
                reply,
            } => {
                self.invocations
                    .start(session, id, *request, capacity, reply);
            }
            Command::Stream(id, command) => self.streams.on_command(session, id, command),
            Command::Subscribe {
                name,
                credit,
                worker_name,
                jobs,
                reply,
            } => {
                self.inbox.allows_unread = true;
                self.workers
                    .subscribe(session, name, credit, worker_name, jobs, reply);
            }
            Command::ReturnJob(delivery, outcome) => {
                self.workers.give_back(session, &delivery, outcome)
            }
            Command::Watch(group, roster, reply) => {
                self.inbox.allows_unread = true;
                session.reply(reply, self.watchers.add(group, roster))
            }
            Command::RemoveDropped => self.remove_dropped(),
            Command::Save(reply) => session.effects.push(Effect::ConfirmSave(reply)),
            Command::Reconnect => self.reconnect("the connection dropped"),
            Command::Stop {
                should_keep_session,
                reply,
            } => {
                // All earlier messages are processed, and the application has taken no later one.
                self.last_delivered = self.inbox.taken_sequence_id(session);
                self.stop = Some(Stop {
                    reason: Error::Closed,
                    should_keep_session,
                    reply: Some(reply),
                });
            }
        }
        self.process_outputs(None);
    }

    /// Drops the socket, so that the protocol resumes on a new one.
    pub(super) fn reconnect(&mut self, reason: &str) {
        if let Some(socket) = self.connection.id() {
            self.lose_socket(|connection| connection.drop_socket(reason));
            self.session.handle(Input::Closed { socket, code: None });
        }
    }

    /// Assigns the request's ack id and passes the request to the session, or replies with an error.
    fn submit(&mut self, submission: Submission) {
        let Submission {
            request,
            ack_id: source,
            state,
            capacity,
            reply,
        } = submission;
        if let Upstream::LeaveGroup { group, .. } = &request
            && matches!(source, AckIdSource::Counter)
            && self.leave_without_request(group)
        {
            return self.session.reply(reply, Ok(Ack::default()));
        }
        let ack_id = match self.choose_ack_id(&source) {
            Ok(ack_id) => ack_id,
            Err(error) => return self.session.reply(reply, Err(error)),
        };
        let is_chosen = matches!(source, AckIdSource::Given(_));
        let input = match source {
            AckIdSource::Input(input) => Some(input),
            AckIdSource::Counter | AckIdSource::Given(_) => None,
        };
        self.has_raw_subscription |= matches!(request, Upstream::Subscribe { .. });
        if let Upstream::JoinGroup { group, .. } = &request {
            self.groups.on_joining(group);
        }
        let has_state = state.is_some();
        self.inbox.set_state(&mut self.session, state);
        let origin = Origin::Application {
            reply: Some(reply),
            input,
            _capacity: capacity,
        };
        let has_ttl = matches!(
            request,
            Upstream::SendToGroup {
                ttl_seconds: 1..,
                ..
            }
        );
        self.session.submit_as(ack_id, is_chosen, request, origin);
        // A state says that its message is done, so that message must not expire here.
        if has_ttl && !has_state {
            let now = self.session.now();
            self.session.protocol.start_time_to_live(now, ack_id);
        }
        self.session.outstanding[&ack_id].has_state = has_state;
    }

    /// Forgets a group if the session is out of it already, and then returns true. The gateway would refuse the
    /// request of a session that has no permission for the group.
    fn leave_without_request(&mut self, group: &GroupName) -> bool {
        if !self.groups.is_out(group) || self.session.is_joining_or_leaving(group) {
            return false;
        }
        self.groups.forget(&self.session, group);
        self.watchers.on_left(group);
        self.session.is_dirty = true;
        true
    }

    /// Returns the ack id for a new request. Fails if that id is outstanding, or if the request is a
    /// transaction whose input is already acknowledged or belongs to a lost session.
    fn choose_ack_id(&mut self, source: &AckIdSource) -> Result<AckId, Error> {
        let ack_id = match source {
            AckIdSource::Counter => self.session.protocol.allocate_ack_id(),
            AckIdSource::Given(ack_id) => *ack_id,
            AckIdSource::Input(input) => {
                // The session may have been lost while the transaction waited for capacity.
                self.inbox.find(&self.session, input)?;
                INPUT_ACK_ID_BASE + input.sequence_id
            }
        };
        if self.session.outstanding.contains_key(&ack_id) {
            return Err(Error::invalid(
                "request",
                "one with this ack id or input is outstanding",
            ));
        }
        Ok(ack_id)
    }

    /// Cancels the invocations, unsubscribes the workers and leaves the companion groups whose receivers the
    /// application has dropped.
    fn remove_dropped(&mut self) {
        self.invocations.remove_dropped(&mut self.session);
        self.workers.remove_dropped(&mut self.session);
        for group in self.watchers.remove_dropped() {
            if self.leave_without_request(&group) {
                continue;
            }
            let leave = Upstream::LeaveGroup {
                group,
                ack_id: None,
            };
            self.session.submit(leave, Origin::Cleanup);
        }
    }
}
