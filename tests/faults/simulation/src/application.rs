//! The simulated application server, which calls the REST API and retries as the SDKs do.
//!
//! A request is resent with the same id if its response is lost or it could not be stored, and occasionally
//! after a response. Half of the requests are repeatable: while the gateway remembers one, every retry must
//! get the first response.
//!
//! The checker sees each send request as a separate publisher. A send to the members of a group is recorded
//! as a publish to that group, whether the group was named or selected by a filter.
//!
//! The application manages one group in each hub, which clients neither join nor leave. The checker sees
//! these membership changes as requests without an ack, and can't tell when they were executed. So this
//! module also checks the hub's state directly.

use oncewire_checker::{Event as Seen, Membership};
use oncewire_core::filter::Filter;
use oncewire_core::hub::{Action, Command, CommandError, CommandId, CommandOutcome, Input};
use oncewire_core::log::{Audience, IdempotencyKey, Permission, ProducerEpoch, Selection, Sent};
use oncewire_harness::recorder::{acked, opened};
use oncewire_protocol::wire::{
    ConnectionId, GroupName, Message, Metadata, Payload, PayloadKind, Sender, Upstream,
};

use crate::Failure;
use crate::actor::Actor;
use crate::coverage::Path;
use crate::honest::payload;
use crate::node::HubLocation;
use crate::world::{Event, World};

/// The group of each hub that the application puts sessions into.
const MANAGED_GROUP: &str = "lounge";
/// The maximum number of sessions in one membership change.
const TARGETS_MAX: usize = 3;

/// The probability that a request empties its hub, per thousand.
const EMPTY_PERMILLE: u64 = 40;

/// The only ack id of a publisher.
const ACK_ID: u64 = 1;

/// A request that has no response yet, or that will be resent.
pub struct ApplicationRequest {
    hub: usize,
    action: Action,
    key: IdempotencyKey,
    /// The publisher and its publish, as the checker sees them.
    publish: Option<(String, Upstream)>,
    /// The sessions whose membership it changes.
    targets: Vec<String>,
    /// The result of the first response.
    first_result: Option<Result<(), CommandError>>,
}

impl ApplicationRequest {
    fn new(hub: usize, action: Action, key: IdempotencyKey) -> Self {
        Self {
            hub,
            action,
            key,
            publish: None,
            targets: Vec::new(),
            first_result: None,
        }
    }
}

impl World {
    /// Sends a new random request.
    pub(crate) fn send_application_request(&mut self) {
        let hub = self.random.index(self.hubs.len());
        self.next_request += 1;
        let number = self.next_request;
        if self.random.fork().permille(EMPTY_PERMILLE) {
            return self.empty_hub(hub, number);
        }
        if self.random.permille(200) {
            return self.change_membership(hub, number);
        }
        let (action, publish) = if self.random.permille(120) {
            // Ids are assigned before sessions are opened, and closing a session that doesn't exist tests
            // nothing.
            let Some(connection_id) = self
                .recent_session(hub)
                .filter(|id| self.session_exists(hub, id))
            else {
                return;
            };
            self.closed_by_application.insert(connection_id.to_string());
            let selection = Selection::unfiltered(Audience::Connection(connection_id));
            (
                Action::Close {
                    selection,
                    reason: "weather".to_owned(),
                },
                None,
            )
        } else {
            let (sent, publish) = self.application_message();
            let name = format!("application-{number}");
            let event = opened(&name, self.hubs[hub].name, false, &[], false);
            self.record(event);
            (Action::send(sent), Some((name, publish)))
        };
        let key = self.new_idempotency_key(hub, number, number.is_multiple_of(2));
        self.submit_request(
            number,
            ApplicationRequest {
                publish,
                ..ApplicationRequest::new(hub, action, key)
            },
        );
    }

    /// Empties a hub. The close that comes first is a request of its own, so sessions may open in between.
    fn empty_hub(&mut self, hub: usize, number: u64) {
        let at = HubLocation {
            node: self.random.index(self.nodes.len()),
            hub,
        };
        if self.nodes[at].hub().is_some() && self.random.permille(500) {
            self.send_command(at, None, None, Action::close_before_emptying(), None);
        }
        let key = self.new_idempotency_key(hub, number, number.is_multiple_of(2));
        self.submit_request(number, ApplicationRequest::new(hub, Action::Empty, key));
    }

    /// Adds some sessions to the managed group, or removes them. Only one such request is in flight at a
    /// time, so that its effect can be checked.
    fn change_membership(&mut self, hub: usize, number: u64) {
        let is_open = |pending: &ApplicationRequest| {
            !pending.targets.is_empty() && pending.first_result.is_none()
        };
        let Ok(lounge) = GroupName::new(MANAGED_GROUP) else {
            return;
        };
        if self.application_requests.values().any(is_open) {
            return;
        }
        let known: Vec<String> = self
            .actors
            .iter()
            .flatten()
            .filter_map(|actor| actor.session_in(hub))
            .collect();
        let mut targets: Vec<String> = (0..TARGETS_MAX)
            .filter_map(|_| known.get(self.random.index(known.len().max(1))).cloned())
            .collect();
        targets.sort_unstable();
        targets.dedup();
        let Some(first) = targets.first() else { return };
        let selection = if targets.len() == 1 && self.random.permille(500) {
            Selection::unfiltered(Audience::Connection(ConnectionId::new(first)))
        } else {
            let filter = format!("connectionId in ('{}')", targets.join("', '"));
            Selection {
                filter: Filter::parse(&filter).ok(),
                ..Selection::unfiltered(Audience::All)
            }
        };
        let action = if self.random.permille(600) {
            Action::Add {
                selection,
                groups: vec![lounge],
                rewind: None,
            }
        } else {
            Action::remove(selection, vec![lounge])
        };
        let key = self.new_idempotency_key(hub, number, number.is_multiple_of(2));
        self.submit_request(
            number,
            ApplicationRequest {
                targets,
                ..ApplicationRequest::new(hub, action, key)
            },
        );
    }

    fn submit_request(&mut self, number: u64, pending: ApplicationRequest) {
        if self.profile.is_cluster && pending.targets.is_empty() && self.random.permille(300) {
            self.cover(Path::ConcurrentDuplicateRequest);
            self.schedule_in((0, 5), Event::RetryRequest { number });
        }
        self.application_requests.insert(number, pending);
        self.send_request(number);
    }

    fn application_message(&mut self) -> (Sent, Upstream) {
        let lounge = GroupName::new(MANAGED_GROUP)
            .ok()
            .filter(|_| self.random.permille(300));
        let group = lounge.unwrap_or_else(|| self.random_group());
        let marker = self.fresh_marker();
        let mut payload = payload(&mut self.random, &marker, 10);
        let selection = if self.random.permille(500) {
            Selection::unfiltered(Audience::Group(group.clone()))
        } else {
            self.cover(Path::Filtered);
            // Receivers see no group name, so it goes into the payload for the recorder.
            let text = format!("#{marker}#{group}");
            payload = Payload {
                kind: PayloadKind::Text,
                bytes: text.into(),
            };
            let filter = Filter::parse(&format!(
                "'{group}' in groups and not (connectionId eq null)"
            ))
            .ok();
            Selection {
                filter,
                ..Selection::unfiltered(Audience::All)
            }
        };
        let ttl_seconds = if self.random.permille(100) {
            self.random.within((1, 5)) as u16
        } else {
            0
        };
        let is_to_group = matches!(selection.audience, Audience::Group(_));
        let is_latest = is_to_group && self.random.permille(500);
        let publish = Upstream::SendToGroup {
            group,
            payload: payload.clone(),
            metadata: Metadata::default(),
            ack_id: Some(ACK_ID),
            no_echo: false,
            ttl_seconds,
            is_latest,
            age_seconds: 0,
        };
        (
            Sent {
                selection,
                ttl_seconds,
                payload,
                metadata: Metadata::default(),
                is_job_despite_exclusions: false,
                is_latest,
            },
            publish,
        )
    }

    /// Sends a request, for the first time or again.
    pub(crate) fn send_request(&mut self, number: u64) {
        let node = self.random_node();
        let Some(pending) = self.application_requests.get(&number) else {
            return;
        };
        if !self.nodes[node].is_up {
            return self.schedule_in((50, 1_000), Event::RetryRequest { number });
        }
        let at = HubLocation {
            node,
            hub: pending.hub,
        };
        let action = pending.action.clone();
        let key = pending.key;
        let asked_of = pending.targets.clone();
        if let Some((name, publish)) = &pending.publish
            && let Some(mut event) = self.recorder.request(self.checker_us(), name, publish)
        {
            if let Seen::Publish(publish) = &mut event
                && let Some(publisher) = &mut publish.latest
            {
                // The values of all requests replace each other.
                *publisher = "application".to_owned();
            }
            self.record(event);
        }
        for connection in asked_of {
            let change = Membership {
                connection,
                group: MANAGED_GROUP.to_owned(),
                ack_id: None,
            };
            let is_add = matches!(action, Action::Add { .. });
            self.record(if is_add {
                Seen::Join(change)
            } else {
                Seen::Leave(change)
            });
        }
        self.send_command(at, Some(number), Some(key), action, None);
    }

    /// Grants or revokes a permission of a random session.
    pub(crate) fn change_rule(&mut self) {
        let hub = self.random.index(self.hubs.len());
        let at = HubLocation {
            node: self.random_node(),
            hub,
        };
        let Some(connection_id) = self
            .recent_session(hub)
            .filter(|_| self.nodes[at.node].is_up)
        else {
            return;
        };
        let allow = self.random.permille(600);
        self.cover(if allow {
            Path::RuleGranted
        } else {
            Path::RuleRevoked
        });
        let permission = self
            .random
            .pick(&[Permission::JoinLeaveGroup, Permission::SendToGroup]);
        let group = self.random_group();
        let action = Action::change_permission(connection_id, permission, group, allow);
        if self.random.permille(500) {
            return self.send_command(at, None, None, action, None);
        }
        self.next_request += 1;
        let number = self.next_request;
        let key = self.new_idempotency_key(hub, number, true);
        self.submit_request(number, ApplicationRequest::new(hub, action, key));
    }

    pub(crate) fn session_exists(&self, hub: usize, connection_id: &ConnectionId) -> bool {
        let alone = &self.nodes[HubLocation { node: 0, hub }];
        let fold = self.hubs[hub]
            .observer
            .as_ref()
            .map(|observer| &observer.fold)
            .or(alone.hub());
        fold.is_some_and(|fold| fold.has_session_in(&Audience::Connection(connection_id.clone())))
    }

    fn recent_session(&mut self, hub: usize) -> Option<ConnectionId> {
        let known = self.hubs[hub].opened_sessions.len();
        let back = self.random.index(known.clamp(1, 8));
        self.hubs[hub]
            .opened_sessions
            .get(known.checked_sub(1 + back)?)
            .cloned()
    }

    pub(crate) fn send_command(
        &mut self,
        at: HubLocation,
        pending: Option<u64>,
        request: Option<IdempotencyKey>,
        action: Action,
        producer: Option<ProducerEpoch>,
    ) {
        self.next_command += 1;
        self.commands.insert(self.next_command, (at.node, pending));
        let command = Command {
            id: CommandId(self.next_command),
            idempotency_key: request,
            action,
            producer,
        };
        self.send(at, Input::Command(Box::new(command)), None);
    }

    /// Handles a hub's response to a command.
    pub(crate) fn on_command_done(
        &mut self,
        at: HubLocation,
        command: u64,
        outcome: Result<CommandOutcome, CommandError>,
    ) {
        if let Some(actor) = self.workload_commands.remove(&command) {
            self.with_actor(actor, |actor, world| {
                if let Actor::Workload(client) = actor {
                    client.on_command_done(world, command, outcome);
                }
            });
        }
        let Some((_, Some(number))) = self.commands.remove(&command) else {
            return;
        };
        let Some(pending) = self.application_requests.get_mut(&number) else {
            return;
        };
        let answer = outcome.map(|_| ());
        match outcome {
            Ok(
                CommandOutcome::Counted(_)
                | CommandOutcome::Created { .. }
                | CommandOutcome::Pending { .. }
                | CommandOutcome::NewEpoch { .. }
                | CommandOutcome::Positioned { .. },
            ) => {}
            Err(CommandError::Unavailable) => {
                return self.schedule_in((20, 500), Event::RetryRequest { number });
            }
            Err(CommandError::OutcomeUnknown) if pending.key.is_repeatable() => {
                self.coverage.increment(Path::RequestForgotten);
                self.application_requests.remove(&number);
                return;
            }
            Err(CommandError::IdConflict | CommandError::OutcomeUnknown) => {
                return self.fail(Failure::Driver(format!(
                    "request {number} was answered {outcome:?}"
                )));
            }
            Err(_) if !pending.key.is_repeatable() => {
                self.application_requests.remove(&number);
                return;
            }
            Err(_) if pending.first_result == Some(answer) => {
                self.coverage.increment(Path::RefusalDeduplicated)
            }
            Err(_) | Ok(CommandOutcome::Executed) => {}
            Ok(CommandOutcome::Duplicate) => self.coverage.increment(Path::RequestDeduplicated),
        }
        let is_first = pending.first_result.is_none();
        let first = *pending.first_result.get_or_insert(answer);
        if first != answer {
            let failure = format!("request {number} was answered {first:?}, and then {answer:?}");
            return self.fail(Failure::Driver(failure));
        }
        let closed = match &pending.action {
            Action::Close { selection, .. } if outcome == Ok(CommandOutcome::Executed) => {
                Some(selection.audience.clone())
            }
            _ => None,
        };
        let targets = if outcome == Ok(CommandOutcome::Executed) {
            pending.targets.clone()
        } else {
            Vec::new()
        };
        let is_add = matches!(pending.action, Action::Add { .. });
        let publisher = pending.publish.as_ref().map(|(name, _)| name.clone());
        let publisher = publisher.filter(|_| is_first && answer.is_ok());
        if let Some(audience) = closed {
            self.cover(Path::ClosedByApplication);
            if self.nodes[at].task().hub().has_session_in(&audience) {
                self.fail(Failure::Driver(format!(
                    "{audience:?} still exists after it was closed"
                )));
            }
        }
        if !targets.is_empty() {
            self.cover(if is_add {
                Path::AddedByApplication
            } else {
                Path::RemovedByApplication
            });
            self.check_membership(at, &targets, is_add);
        }
        if let Some(name) = publisher {
            let event = acked(&name, ACK_ID, None);
            self.record(event);
        }
        if self.random.permille(300) {
            self.schedule_in((0, 3_000), Event::RetryRequest { number });
        } else {
            self.application_requests.remove(&number);
        }
    }

    /// Checks that the targets are in the managed group if `is_in`, and otherwise not.
    fn check_membership(&mut self, at: HubLocation, targets: &[String], is_in: bool) {
        let Ok(lounge) = GroupName::new(MANAGED_GROUP) else {
            return;
        };
        let hub = self.nodes[at].task().hub();
        let members = hub.list_members(&lounge, None, usize::MAX);
        let is_wrong = |name: &&String| {
            let id = ConnectionId::new(name);
            let is_member = members.iter().any(|member| member.connection_id == id);
            hub.has_session_in(&Audience::Connection(id)) && is_member != is_in
        };
        if let Some(name) = targets.iter().find(is_wrong) {
            let failure = format!("{name} is in the application's group: {}", !is_in);
            self.fail(Failure::Driver(failure));
        }
    }

    /// Drops the pending responses of a process that died, and schedules retries.
    pub(crate) fn lose_responses(&mut self, node: usize) {
        let (lost, kept) = std::mem::take(&mut self.commands)
            .into_iter()
            .partition(|(_, (at, _))| *at == node);
        self.commands = kept;
        for number in lost.into_values().filter_map(|(_, number)| number) {
            self.schedule_in((50, 1_000), Event::RetryRequest { number });
        }
    }

    /// Cancels all retries. After history loss the gateway may have forgotten a request, and would execute it
    /// again.
    pub(crate) fn cancel_retries(&mut self) {
        self.application_requests.clear();
    }
}

/// Converts a message that the application sent through a filter to a publish to the selected group.
pub(crate) fn as_published(mut message: Message) -> Message {
    if message.sender == Sender::Server {
        let name = message
            .payload
            .bytes
            .rsplit(|byte| *byte == b'#')
            .next()
            .and_then(|n| std::str::from_utf8(n).ok());
        if let Some(group) = name.and_then(|name| GroupName::new(name).ok()) {
            message.sender = Sender::Group {
                group,
                user_id: None,
            };
        }
    }
    message
}
