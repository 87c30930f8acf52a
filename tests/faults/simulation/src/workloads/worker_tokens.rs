//! The access tokens of a consumer whose application revokes them. Some lack the role for jobs.

use oncewire_core::hub::{Action, NewToken};
use oncewire_core::log::{IssueTime, SessionToken};
use oncewire_protocol::wire::UserId;

use super::Link;
use crate::heal::Stage;
use crate::oracle::tokens::WORKER_ROLE;
use crate::world::World;

pub struct WorkerTokens {
    /// The probability that a token lacks the role for jobs, per thousand.
    demotion_permille: u64,
    /// True if the next socket needs a new token.
    pub is_due: bool,
    /// True if any token so far has lacked the role.
    pub was_demoted: bool,
}

impl WorkerTokens {
    pub fn new(demotion_permille: u64) -> Self {
        Self {
            demotion_permille,
            is_due: true,
            was_demoted: false,
        }
    }

    pub fn act(&mut self, link: &mut Link, world: &mut World) {
        let user_id = UserId::new(&format!("worker{}", link.actor));
        let is_faulty = world.stage == Stage::Faulty;
        if is_faulty && world.random.permille(80) {
            let action = Action::RevokeTokens {
                user_id: user_id.clone(),
                issued_before: IssueTime(world.now_us + 1),
            };
            link.send_command(world, action);
        }
        // A revoked token opens no session, and that refusal has no close code.
        if link.conn.is_none() && (self.is_due || link.session.is_none()) {
            link.user_id = Some(user_id);
            link.access_token = Some(self.issue(link, world));
        }
    }

    /// Returns true if the consumer should drop its socket, to get its role back with the next token.
    pub fn wants_role_back(&self, link: &Link, world: &mut World) -> bool {
        self.is_due && link.is_open && (world.stage != Stage::Faulty || world.random.permille(200))
    }

    fn issue(&mut self, link: &Link, world: &mut World) -> NewToken {
        let is_demoted =
            world.stage == Stage::Faulty && world.random.permille(self.demotion_permille);
        self.is_due = is_demoted;
        self.was_demoted |= is_demoted;
        let mut new = link.default_rights();
        if is_demoted {
            new.roles.retain(|role| role != WORKER_ROLE);
        }
        new.token = SessionToken {
            id: world.random.number(),
            issued_at: Some(IssueTime(world.now_us)),
            ..SessionToken::default()
        };
        new
    }
}
