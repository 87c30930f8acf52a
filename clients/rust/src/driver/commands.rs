//! Carries out the application's commands.

use oncewire_common::client::{INPUT_ACK_ID_BASE, Input};
use oncewire_common::wire::{AckId, Upstream};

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
        self.session.submit_as(ack_id, is_chosen, request, origin);
        self.session.outstanding[&ack_id].has_state = has_state;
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
            let leave = Upstream::LeaveGroup {
                group,
                ack_id: None,
            };
            self.session.submit(leave, Origin::Cleanup);
        }
    }
}
