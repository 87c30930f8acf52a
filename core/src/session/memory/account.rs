//! The accounts that shared resources are charged to: one for each principal in each hub.

use xxhash_rust::xxh3::xxh3_64;

use crate::log::{AddressTag, Body, Publisher, SessionIdentity, Stream, strong_hash};
use crate::wire::{HubName, UserId};

/// Set in the principal of every user, so that nobody can search for a user id that passes for an address.
const USER_BIT: u64 = 1 << 63;

/// A principal's account in one hub.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Account {
    /// The hub.
    pub hub: HubId,
    /// The principal, which may have accounts in other hubs too.
    pub principal: Principal,
}

impl Account {
    /// Returns the account of a principal in a hub.
    pub fn new(hub: &HubName, principal: Principal) -> Self {
        Self {
            hub: HubId::of(hub),
            principal,
        }
    }

    /// Returns the account of a hub's application, which calls the REST API.
    pub fn application(hub: HubId) -> Self {
        Self {
            hub,
            principal: Principal::APPLICATION,
        }
    }

    /// Returns the account in a form that is the same on every gateway.
    pub fn to_bytes(self) -> [u8; 16] {
        (u128::from(self.hub.0) << 64 | u128::from(self.principal.0)).to_be_bytes()
    }

    /// Reverses [`Account::to_bytes`].
    pub fn from_bytes(bytes: [u8; 16]) -> Self {
        let number = u128::from_be_bytes(bytes);
        Self {
            hub: HubId((number >> 64) as u64),
            principal: Principal(number as u64),
        }
    }
}

/// A hash of a hub's name.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct HubId(pub(super) u64);

impl HubId {
    /// Returns the id of the hub with this name.
    pub fn of(name: &HubName) -> Self {
        Self(!xxh3_64(name.as_str().as_bytes()))
    }
}

/// The party that pays for a session's memory, socket, calls and hub: its user, or else the address that it was
/// opened from.
///
/// Both are stored with the session. So its principal is the same after a restart, after a resume from elsewhere, and on
/// every gateway of a cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Principal(pub(crate) u64);

impl Principal {
    /// The principal of all sessions that have neither a user nor an address tag. For ranking within the
    /// fold, it stands for all clients without a user.
    pub const ANONYMOUS: Self = Self(u64::MAX);
    /// The application, which calls the REST API. Also pays for state that no client causes.
    pub const APPLICATION: Self = Self(u64::MAX - 1);
    /// Pays for all tombstones of a hub. An account for each user would take more memory than the tombstones.
    pub const TOMBSTONES: Self = Self(u64::MAX - 2);

    /// Returns the principal of a client.
    pub fn of(user_id: Option<&UserId>, address: Option<AddressTag>) -> Self {
        match (user_id, address) {
            (Some(user_id), _) => Self::user(user_id),
            (None, Some(tag)) => Self(tag.0.get().into()),
            (None, None) => Self::ANONYMOUS,
        }
    }

    /// Returns the principal of a session.
    pub fn of_session(identity: &SessionIdentity) -> Self {
        Self::of(identity.user_id.as_ref(), identity.address)
    }

    /// Returns the principal of a stream's publisher.
    pub fn of_stream(stream: &Stream) -> Self {
        if stream.connection_id.is_none() {
            return Self::APPLICATION;
        }
        Self::of(stream.user_id.as_ref(), stream.address)
    }

    /// Returns the principal that holds what a record publishes. All clients without a user are one.
    pub fn publisher_of(body: &Body) -> Self {
        Self::publisher_with(body, Self::user)
    }

    /// Like [`Principal::publisher_of`], for a caller who may know the result of [`Principal::user`] already.
    #[inline]
    pub fn publisher_with(body: &Body, user: impl FnOnce(&UserId) -> Self) -> Self {
        let Body::Message(record) = body else {
            return Self::APPLICATION;
        };
        match record.publisher() {
            Publisher::Application => Self::APPLICATION,
            Publisher::Anonymous => Self::ANONYMOUS,
            Publisher::User(user_id) => user(user_id),
        }
    }

    /// Returns a number below `count`, by which principals can be spread evenly.
    pub fn index_below(self, count: usize) -> usize {
        (self.0 % count as u64) as usize
    }

    /// Returns the principal of all sessions of a user, in any hub.
    ///
    /// With a weak hash, a user could choose an id that makes somebody else pay, and lose their message ids and history.
    /// This one is too slow to compute for each message, so sessions and sockets keep their principal.
    pub fn user(user_id: &UserId) -> Self {
        let hash = strong_hash(user_id.as_str().as_bytes()) as u64;
        Self(hash | USER_BIT)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_user_id_with_the_xxh3_of_another_has_its_own_principal() {
        let ids = ["annhcvn", "nI0OBcAv"];
        assert_eq!(xxh3_64(ids[0].as_bytes()), xxh3_64(ids[1].as_bytes()));
        let [victim, crafted] = ids.map(|id| Principal::user(&UserId::new(id)));
        assert_ne!(victim, crafted);
    }

    #[test]
    fn the_stored_principal_of_a_user_never_changes() {
        // The BLAKE3 of "abc" begins with 6437b3ac38465133.
        let principal = Principal::user(&UserId::new("abc"));
        assert_eq!(principal, Principal(0xb351_4638_acb3_3764));
    }

    #[test]
    fn the_principal_is_the_user_or_else_the_address() {
        let [here, there] = [7, 8].map(|hash| Some(AddressTag::new(hash)));
        let ada = UserId::new("ada");
        assert_ne!(Principal::of(None, here), Principal::of(None, there));
        assert_eq!(Principal::of(Some(&ada), here), Principal::user(&ada));
        assert_eq!(Principal::of(None, None), Principal::ANONYMOUS);
    }
}
