//! The principal: the party whose share of the limits a socket or an open hub counts against.

use std::hash::{BuildHasher as _, RandomState};
use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::sync::LazyLock;

use oncewire_protocol::wire::UserId;

/// A user, or the address of a client without one. A user is the same principal in all hubs.
///
/// The value is a hash of the user id or address, so it is small. The hash has a random key, so nobody can
/// choose a user id that collides with another. The key differs between processes. Memory accounting needs a
/// value that is the same on every gateway and after a restart, so it uses another type,
/// [`oncewire_protocol::session::Principal`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Principal(u64);

impl Principal {
    /// Returns the principal of a client. `peer` counts only if there is no `user`.
    pub fn new(user: Option<&UserId>, peer: Option<SocketAddr>) -> Self {
        static HASHER: LazyLock<RandomState> = LazyLock::new(RandomState::new);
        let network = match user {
            Some(_) => None,
            None => peer.map(|peer| client_network(peer.ip())),
        };
        Self(HASHER.hash_one((user.map(UserId::as_str), network)))
    }
}

/// Returns the address under which a client is counted. For IPv6 that is its /64 network, because a client
/// can choose the rest.
pub fn client_network(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V4(address) => address.into(),
        IpAddr::V6(address) => {
            let [a, b, c, d, ..] = address.segments();
            Ipv6Addr::new(a, b, c, d, 0, 0, 0, 0).into()
        }
    }
}
