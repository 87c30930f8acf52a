//! A client whose rights change with each access token. It renews its session, and also tries old tokens and
//! none. As the application, it revokes its user's tokens and publishes to its groups.
//!
//! The link checks that no message is lost. This module checks that none arrives without a right to it.

use std::collections::BTreeMap;

use bytes::Bytes;
use oncewire_core::filter::Filter;
use oncewire_core::hub::{Action, NewToken};
use oncewire_core::log::{Audience, IssueTime, Offset, Selection, Sent, SessionToken};
use oncewire_protocol::wire::{
    AckId, Downstream, ErrorName, EventName, GroupName, Metadata, SequenceId, Upstream, UserId,
};

use super::link::position_of;
use super::{Check, CommandResult, Link, ROOMS, Workload, group, text};
use crate::coverage::Path;
use crate::fault_profile::FaultProfile;
use crate::heal::Stage;
use crate::oracle::tokens::{JOIN_ROLE, SEND_ROLE};
use crate::world::World;

/// The groups that a token may give. The rooms have history and presence.
const GROUPS: [&str; 3] = [ROOMS[0], ROOMS[1], "orders"];
/// The group that only the application adds sessions to, and that every token may publish to.
const DESK: &str = "desk";
/// The groups that the application changes by filters on groups.
const ANNEXES: [&str; 2] = ["annex0", "annex1"];

pub struct TokenUser {
    user_id: UserId,
    /// All its tokens, oldest first.
    tokens: Vec<NewToken>,
    /// True if it has got 4001 since its newest token was issued.
    is_refused: bool,
    /// The `issued_before` of each revocation without a response, by command.
    revocations: BTreeMap<u64, IssueTime>,
    /// True if its publishes to `DESK` must take effect in order, because no append fails.
    is_ordered: bool,
    /// The offsets of those that have succeeded in this session.
    desk_offsets: BTreeMap<AckId, Offset>,
    /// The payloads of all publishes that have succeeded.
    published: Vec<Bytes>,
}

impl TokenUser {
    pub fn new(user: &str, profile: &FaultProfile) -> Self {
        Self {
            user_id: UserId::new(user),
            tokens: Vec::new(),
            is_refused: false,
            revocations: BTreeMap::new(),
            is_ordered: profile.stores_every_request(),
            desk_offsets: BTreeMap::new(),
            published: Vec::new(),
        }
    }

    /// Returns a new token with random rights.
    fn issue(&mut self, world: &mut World) -> NewToken {
        let mut new = NewToken {
            token: SessionToken {
                id: world.random.number(),
                issued_at: Some(IssueTime(world.now_us)),
                ..SessionToken::default()
            },
            roles: vec![format!("{SEND_ROLE}{DESK}")],
            ..NewToken::default()
        };
        for name in GROUPS {
            for role in [JOIN_ROLE, SEND_ROLE] {
                if world.random.permille(500) {
                    new.roles.push(format!("{role}{name}"));
                }
            }
            if world.random.permille(400) {
                new.groups.push(group(name));
            }
        }
        self.is_refused = false;
        self.tokens.push(new.clone());
        new
    }

    /// Chooses the token for the next socket.
    fn choose_token(&mut self, link: &Link, world: &mut World) -> Option<NewToken> {
        if world.stage != Stage::Faulty || self.tokens.is_empty() {
            return Some(self.issue(world));
        }
        // After 4001, its token may still be valid.
        let oracle = &world.hubs[link.hub].oracle.tokens;
        if let Some(named) = &link.access_token
            && self.is_refused
            && !oracle.is_revoked(&self.user_id, named.token.issued_at)
            && world.random.permille(800)
        {
            return Some(named.clone());
        }
        match world.random.below(100) {
            0..8 if link.session.is_some() => None,
            0..25 => {
                let index = world.random.index(self.tokens.len());
                Some(self.tokens[index].clone())
            }
            25..70 if !self.is_refused => self.tokens.last().cloned(),
            _ => Some(self.issue(world)),
        }
    }

    /// Renews the session on a second socket, whose frames are lost, while the first one is in use.
    fn renew_aside(&mut self, link: &Link, world: &mut World) {
        let token = self.issue(world);
        if let Some(upgrade) = link.resume_with(Some(token)) {
            world.duplicate_upgrade(link.hub, upgrade);
        }
    }

    fn revoke(&mut self, link: &Link, world: &mut World) {
        // An earlier time spares some tokens, and must not undo a later one.
        let age_us = world.random.pick(&[0, 0, 0, 2_000_000]);
        let mut issued_before = IssueTime((world.now_us + 1).saturating_sub(age_us));
        // The session's token has just outrun this revocation.
        if let Some(named) = &link.access_token
            && let Some(issued_at) = named.token.issued_at
            && world.random.permille(300)
        {
            issued_before = issued_at;
        }
        let action = Action::RevokeTokens {
            user_id: self.user_id.clone(),
            issued_before,
        };
        if let Some(command) = link.send_command(world, action) {
            self.revocations.insert(command, issued_before);
        }
    }
}

fn random_group(world: &mut World) -> GroupName {
    let name = world.random.pick(&[GROUPS[0], GROUPS[1], GROUPS[2], DESK]);
    group(name)
}

fn publish(link: &mut Link, world: &mut World, group: GroupName) {
    let request = Upstream::SendToGroup {
        group,
        payload: text(world.fresh_marker()),
        metadata: Metadata::default(),
        ack_id: Some(link.next_ack_id()),
        no_echo: false,
        ttl_seconds: 0,
        age_seconds: 0,
        is_latest: false,
    };
    link.submit(world, request);
}

fn join(link: &mut Link, world: &mut World) {
    let request = Upstream::JoinGroup {
        group: group(world.random.pick(&GROUPS)),
        ack_id: Some(link.next_ack_id()),
        rewind: None,
        metadata: Metadata::default(),
    };
    link.submit(world, request);
}

fn leave(link: &mut Link, world: &mut World) {
    let request = Upstream::LeaveGroup {
        group: group(world.random.pick(&GROUPS)),
        ack_id: Some(link.next_ack_id()),
    };
    link.submit(world, request);
}

/// Makes the gateway show the session's state to the handler.
fn invoke(link: &Link, world: &mut World) {
    let request = Upstream::Invoke {
        invocation_id: world.fresh_marker(),
        event: EventName::raw(),
        payload: None,
        metadata: Metadata::default(),
    };
    link.send(world, &request);
}

fn send_as_application(link: &Link, world: &mut World, group: GroupName) {
    let action = message_to(Selection::unfiltered(Audience::Group(group)), world);
    link.send_command(world, action);
}

fn message_to(selection: Selection, world: &mut World) -> Action {
    Action::send(Sent {
        selection,
        ttl_seconds: 0,
        payload: text(world.fresh_marker()),
        metadata: Metadata::default(),
        is_job_despite_exclusions: false,
        is_latest: false,
    })
}

fn add_to_desk(link: &Link, world: &mut World) {
    let Some(id) = link.session_id() else { return };
    let action = Action::Add {
        selection: Selection::unfiltered(Audience::Connection(id.clone())),
        groups: vec![group(DESK)],
        rewind: None,
    };
    link.send_command(world, action);
}

/// Uses up to three filters, and sends to a group that they may have changed.
fn use_filters(link: &Link, world: &mut World) {
    for _ in 0..world.random.below(4) {
        use_filter(link, world);
    }
    let annex = group(world.random.pick(&ANNEXES));
    send_as_application(link, world, annex);
}

/// Sends, adds or removes by a filter that tests one group, and is sometimes negated.
fn use_filter(link: &Link, world: &mut World) {
    let Some(id) = link.session_id() else { return };
    let names = [GROUPS[0], GROUPS[1], GROUPS[2], ANNEXES[0], ANNEXES[1]];
    let not = world.random.pick(&["", "not "]);
    let filter = format!("{not}('{}' in groups)", world.random.pick(&names));
    let selection = Selection {
        filter: Filter::parse(&filter).ok(),
        ..Selection::unfiltered(Audience::Connection(id.clone()))
    };
    let groups = vec![group(world.random.pick(&ANNEXES))];
    let action = match world.random.below(3) {
        0 => Action::Add {
            selection,
            groups,
            rewind: None,
        },
        1 => Action::remove(selection, groups),
        _ => message_to(selection, world),
    };
    link.send_command(world, action);
}

/// Checks that a valid token allows the message with this id, and that no renewal has taken it away.
pub fn check_rights(link: &Link, world: &World, id: SequenceId) -> Check {
    let (Some(session_id), Some(session)) = (link.session_id(), link.history(world)) else {
        return Err("it has no session".to_owned());
    };
    let tokens = &world.hubs[link.hub].oracle.tokens;
    let delivery = &session.deliveries[position_of(id) - 1];
    if !tokens.allows(session, delivery) {
        return Err(format!("no valid token allows {delivery:?}"));
    }
    // The gateway of this socket has applied at least the record that brought the socket's token.
    let applied = link
        .access_token
        .as_ref()
        .and_then(|named| tokens.first_offset(session_id, &named.token));
    if delivery.skipped_at.is_some() && delivery.skipped_at <= applied {
        return Err(format!("a renewal has not skipped {delivery:?}"));
    }
    Ok(())
}

impl Workload for TokenUser {
    fn may_be_extended(&self) -> bool {
        true
    }

    fn act(&mut self, link: &mut Link, world: &mut World) {
        if link.conn.is_none() {
            link.user_id = Some(self.user_id.clone());
            link.access_token = self.choose_token(link, world);
        }
        link.is_suspended = false;
        if world.stage != Stage::Faulty {
            return;
        }
        let tokens = &world.hubs[link.hub].oracle.tokens;
        if link.session_id().is_some_and(|id| tokens.is_suspended(id)) && world.random.permille(500)
        {
            // It stays away, so that the filter comes before its renewal.
            link.is_suspended = true;
            use_filters(link, world);
        }
        if world.random.permille(500) {
            let group = random_group(world);
            send_as_application(link, world, group);
        }
        // The request or the upgrade that follows races with the revocation.
        if world.random.permille(60) {
            self.revoke(link, world);
            use_filters(link, world);
        }
        if !link.accepts_work(world) {
            return;
        }
        match world.random.below(100) {
            0..25 => {
                let group = random_group(world);
                publish(link, world, group);
            }
            25..45 => {
                publish(link, world, group(DESK));
                publish(link, world, group(DESK));
            }
            45..60 => join(link, world),
            60..65 => leave(link, world),
            65..70 => add_to_desk(link, world),
            70..78 => {
                self.renew_aside(link, world);
                join(link, world);
            }
            78..81 => {
                link.abandon_session(world);
                self.on_session_lost();
                link.access_token = self.tokens.last().cloned();
            }
            81..90 => use_filters(link, world),
            90..97 => invoke(link, world),
            _ => {}
        }
    }

    fn check_message(&self, link: &Link, world: &World, id: SequenceId) -> Check {
        check_rights(link, world, id)
    }

    fn on_outcome(
        &mut self,
        link: &mut Link,
        world: &mut World,
        request: Upstream,
        error: Option<ErrorName>,
    ) -> Check {
        let Upstream::SendToGroup {
            group,
            payload,
            ack_id: Some(ack_id),
            ..
        } = request
        else {
            return Ok(());
        };
        let is_desk = group.as_str() == DESK;
        let session = link.history(world).ok_or("it has no session")?;
        let offset = match (error, session.requests.get(&ack_id)) {
            (None | Some(ErrorName::Duplicate), Some(execution)) => execution.offset,
            (Some(ErrorName::Forbidden), _) if !is_desk => return Ok(()),
            _ => return Err(format!("publish {ack_id} was answered {error:?}")),
        };
        self.published.push(payload.bytes);
        if is_desk && self.is_ordered {
            self.desk_offsets.insert(ack_id, offset);
            if !self.desk_offsets.values().is_sorted() {
                return Err(format!("publishes are reordered: {:?}", self.desk_offsets));
            }
        }
        Ok(())
    }

    fn on_response(&mut self, link: &mut Link, world: &mut World, response: Downstream) -> Check {
        let Downstream::Renewed { groups, .. } = response else {
            return Ok(());
        };
        let named = match &link.access_token {
            Some(named) => named,
            None if link.is_extended => return Ok(()),
            None => return Err("it has named no token".to_owned()),
        };
        let session = link.history(world).ok_or("it has no session")?;
        for group in groups {
            let has_role = named.roles.contains(&format!("{JOIN_ROLE}{group}"));
            if !has_role && !named.groups.contains(&group) && !session.added_groups.contains(&group)
            {
                return Err(format!("it is still in {group} with {named:?}"));
            }
        }
        Ok(())
    }

    fn on_token_refused(&mut self, link: &Link, world: &mut World) -> Check {
        self.is_refused = true;
        world.cover(Path::ClosedForToken);
        let (Some(id), Some(named)) = (link.session_id(), &link.access_token) else {
            return Ok(());
        };
        let tokens = &world.hubs[link.hub].oracle.tokens;
        // A delayed upgrade may have given the session an older token since.
        let is_replaced_by_revoked = tokens
            .first_offset(id, &named.token)
            .is_some_and(|first| tokens.has_revoked_since(id, first));
        if tokens.is_revoked(&self.user_id, named.token.issued_at) || is_replaced_by_revoked {
            return Ok(());
        }
        Err(format!("it got 4001 for the valid {:?}", named.token))
    }

    fn on_command_done(
        &mut self,
        link: &mut Link,
        world: &mut World,
        command: u64,
        result: CommandResult,
    ) -> Check {
        let (Some(issued_before), Ok(_)) = (self.revocations.remove(&command), result) else {
            return Ok(());
        };
        world.cover(Path::TokensRevoked);
        let last_revoked = issued_before.0.checked_sub(1).map(IssueTime);
        let tokens = &world.hubs[link.hub].oracle.tokens;
        if !tokens.is_revoked(&self.user_id, last_revoked) {
            return Err(format!("revocation {command} succeeded without an effect"));
        }
        Ok(())
    }

    fn on_session_lost(&mut self) {
        self.desk_offsets.clear();
    }

    fn finish(&self, link: &Link, world: &mut World) -> Check {
        let all = &world.hubs[link.hub].oracle.published;
        for payload in &self.published {
            let copies = all.iter().filter(|it| it.content.payload == *payload);
            if copies.count() != 1 {
                return Err(format!("{payload:?} was not published exactly once"));
            }
        }
        Ok(())
    }
}
