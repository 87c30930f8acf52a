//! Revocation, renewal and expiry of access tokens (R16). This file has the helpers.

mod costs;
mod expiry;
mod flag;
mod removals;
mod renewals;
mod revocations;

use super::cluster::{A, B, Cluster};
use super::harness::*;
use crate::hub::{
    Action, Input, NewSession, NewToken, OpenError, OpenId, ResumeOptions, ResumeRequest,
    TokenRefusal,
};
use crate::log::{Audience, EndReason, IssueTime, Selection, SessionToken};
use crate::wire::{ReconnectionToken, Subprotocol, UserId};

pub(super) const SEND: &str = "webpubsub.sendToGroup";
const JOIN: &str = "webpubsub.joinLeaveGroup";
const JOIN_A: &str = "webpubsub.joinLeaveGroup.a";
const JOIN_B: &str = "webpubsub.joinLeaveGroup.b";
const REVOKED: OpenError = OpenError::Token(TokenRefusal::Revoked);

/// The ways in which a gateway can lose all that is not stored.
const RESTARTS: [fn(&mut World); 2] = [World::restart, World::restart_from_checkpoint];

/// Returns a token that was issued at this microsecond, which is also its id.
pub(super) fn token(issued_at: u64, roles: &[&str]) -> NewToken {
    NewToken {
        token: SessionToken {
            id: issued_at,
            issued_at: Some(IssueTime(issued_at)),
            ..SessionToken::default()
        },
        roles: roles.iter().map(|role| (*role).to_owned()).collect(),
        ..NewToken::default()
    }
}

fn naming(groups: &[&str], token: NewToken) -> NewToken {
    NewToken {
        groups: groups.iter().map(|name| group(name)).collect(),
        ..token
    }
}

/// Returns a reliable session of the user `ann`.
pub(super) fn session_with(id: &str, token: NewToken) -> NewSession {
    NewSession {
        token: token.token,
        roles: token.roles,
        groups: token.groups,
        ..new_session_with_user(id, Subprotocol::JsonReliable, "ann")
    }
}

pub(super) fn revoke(user: &str, issued_before: u64) -> Action {
    Action::RevokeTokens {
        user_id: UserId::new(user),
        issued_before: IssueTime(issued_before),
    }
}

impl World {
    /// Opens the session `ann`, and consumes its `connected` frame.
    pub(super) fn open_ann(&mut self, token: NewToken) -> Client {
        let client = self.open_with(session_with("ann", token));
        assert_eq!(self.read_frames(&client), ["connected"]);
        client
    }

    /// Revokes ann's tokens.
    pub(super) fn revoke_before(&mut self, issued_before: u64) {
        self.execute(revoke("ann", issued_before)).unwrap();
    }

    /// Requests a resume that names `token`, without storing any append.
    fn request_renewal(&mut self, client: &Client, token: NewToken) -> OpenId {
        self.request_renewal_with(client, token, None)
    }

    fn request_renewal_with(
        &mut self,
        client: &Client,
        token: NewToken,
        seen_removals: Option<u32>,
    ) -> OpenId {
        let open_id = OpenId(self.next_id());
        self.handle(Input::Resume(ResumeRequest {
            open_id,
            connection_id: client.id.clone(),
            subprotocol: Subprotocol::JsonReliable,
            token: ReconnectionToken("secret".to_owned()),
            has_waited: true,
            options: ResumeOptions {
                token_id: Some(token.token.id),
                seen_removals,
                ..ResumeOptions::default()
            },
            new_token: Some(Box::new(token)),
        }));
        open_id
    }

    fn try_renew(&mut self, client: &Client, token: NewToken) -> Result<Client, OpenError> {
        let open_id = self.request_renewal(client, token);
        self.complete_renewal(client, open_id)
    }

    fn complete_renewal(&mut self, client: &Client, open_id: OpenId) -> Result<Client, OpenError> {
        self.commit_all();
        let attachment = self.open_results.remove(&open_id).expect("an answer")?;
        Ok(Client {
            id: client.id.clone(),
            attachment,
        })
    }

    pub(super) fn renew(&mut self, client: &Client, token: NewToken) -> Client {
        self.try_renew(client, token).expect("an attachment")
    }

    fn renewal_error(&mut self, client: &Client, token: NewToken) -> Option<OpenError> {
        self.try_renew(client, token).err()
    }

    /// Returns the refusal of a new session of ann with a token of this age.
    pub(super) fn opening_error(&mut self, issued_at: u64) -> Option<OpenError> {
        let id = format!("new-{}", self.next_id());
        self.try_open(session_with(&id, token(issued_at, &[])))
            .err()
    }

    fn has_ended(&self, reason: EndReason) -> bool {
        self.record_summaries()
            .contains(&ended_summary("ann", reason))
    }

    /// Like `read_frames`, without sequence ids, which a restart changes.
    fn read_texts(&self, client: &Client) -> Vec<String> {
        let mut frames = self.read_frames(client);
        for frame in &mut frames {
            if let Some((first, rest)) = frame.split_once(' ')
                && first.parse::<u64>().is_ok()
            {
                *frame = rest.to_owned();
            }
        }
        frames
    }

    /// Sends each text to the group that its first letter names.
    fn send_each(&mut self, texts: &[&str]) {
        for text in texts {
            self.send_from_app(to_group(&text[..1]), text);
        }
    }
}
