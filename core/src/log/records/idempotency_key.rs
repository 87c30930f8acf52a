//! Distinguishes a duplicate of an application request from a different request.
//!
//! The application may give a REST request a request id, and a client id that names the scope in which
//! the request id is unique. Such a request has two XXH3-128 hashes:
//!
//! * `id` covers the client id, if there is one, and then the request id's bytes.
//! * `fingerprint` covers the request id, the method, the target, the number of headers, each header's name
//!   and value, and then the body's bytes.
//!
//! Numbers take 8 bytes, little-endian. The client id, and each string of the fingerprint except the body, is
//! preceded by its length as a number.

use minicbor::{Decode, Encode};
use xxhash_rust::xxh3::{Xxh3, xxh3_128};

use crate::cbor;

/// The deduplication key of an application request that has an id.
///
/// A request is repeatable if it carries the time at which it was first sent. The application thereby asks
/// that every retry get the same response, even a refusal. Other requests are plain.
///
/// The key is part of the record format, so its hashes never change within a record version. The key also
/// carries the limits on how many requests are remembered, and for how long, so that a configuration change
/// never changes the meaning of an old log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
pub struct IdempotencyKey {
    /// The hashes that identify the request.
    #[n(0)]
    pub digest: RequestDigest,
    /// The time for which requests of this kind (plain or repeatable) are remembered, in seconds.
    #[n(1)]
    pub window_seconds: u32,
    /// The maximum number of remembered requests of this kind, including this one.
    #[n(2)]
    pub window_size: u32,
    /// For a repeatable request, the time at which the application first sent it, in Unix seconds by the
    /// application's clock. `None` for a plain request.
    ///
    /// Every retry carries the same value. If the hub does not remember a request, this time tells it whether
    /// the request is certainly new, or so old that it may have been executed and then forgotten.
    #[n(3)]
    pub first_sent_at: Option<u64>,
}

/// The hashes that identify an application request. The type also identifies a message that has a message id;
/// `IdentifiedMessage` describes what the hashes cover then.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub struct RequestDigest {
    /// The hash of the request id, and of the client id if there is one.
    #[cbor(n(0), with = "cbor::wide")]
    pub id: u128,
    /// The hash of the request's id, method, target, body, and the headers that affect its meaning.
    #[cbor(n(1), with = "cbor::wide")]
    pub fingerprint: u128,
}

/// The parts of an application request that are hashed.
#[derive(Debug, Clone, Copy)]
pub struct RequestParts<'a> {
    /// The request id chosen by the application.
    pub id: &'a str,
    /// The scope within which the id is unique, if the application gives one.
    pub client_id: Option<&'a str>,
    /// The HTTP method.
    pub method: &'a str,
    /// Path and query, as they were sent.
    pub target: &'a str,
    /// The headers that affect the request's meaning, in an order that is the same for a retry.
    pub headers: &'a [(&'a str, &'a [u8])],
    /// The request body.
    pub body: &'a [u8],
}

/// The reason a repeatable request was refused. It is stored so that a retry gets the same refusal.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
#[cbor(index_only)]
pub enum CommandRefusal {
    /// The session does not exist.
    #[n(0)]
    UnknownConnection,
    /// The user has no session.
    #[n(1)]
    UnknownUser,
    /// The session has reached its limit of permission entries, each of which allows or denies one group.
    #[n(2)]
    TooManyPermissionEntries,
    /// A session would exceed its limit on the number of groups, or on the length of their names.
    #[n(3)]
    TooManyGroups,
}

impl IdempotencyKey {
    /// Returns true if the application has asked that every retry get the same response. Such a request is refused if the
    /// hub remembers a different one with the same id. A plain request is then executed as a new one.
    pub fn is_repeatable(&self) -> bool {
        self.first_sent_at.is_some()
    }
}

impl RequestDigest {
    /// Hashes a request.
    pub fn of(parts: RequestParts<'_>) -> Self {
        let mut hash = Xxh3::new();
        let write_number =
            |hash: &mut Xxh3, number: usize| hash.update(&(number as u64).to_le_bytes());
        let write_text = |hash: &mut Xxh3, text: &[u8]| {
            write_number(hash, text.len());
            hash.update(text);
        };
        for part in [parts.id, parts.method, parts.target] {
            write_text(&mut hash, part.as_bytes());
        }
        write_number(&mut hash, parts.headers.len());
        for (name, value) in parts.headers {
            write_text(&mut hash, name.as_bytes());
            write_text(&mut hash, value);
        }
        hash.update(parts.body);
        let id = match parts.client_id {
            None => xxh3_128(parts.id.as_bytes()),
            Some(client_id) => {
                let mut hash = Xxh3::new();
                write_text(&mut hash, client_id.as_bytes());
                hash.update(parts.id.as_bytes());
                hash.digest128()
            }
        };
        Self {
            id,
            fingerprint: hash.digest128(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BASE_REQUEST: RequestParts<'_> = RequestParts {
        id: "a",
        client_id: None,
        method: "POST",
        target: "/x",
        headers: &[("content-type", b"text/plain"), ("k", b"v")],
        body: b"body",
    };

    #[test]
    fn every_part_changes_the_fingerprint_but_only_the_id_changes_the_id_hash() {
        let digests = [
            BASE_REQUEST,
            RequestParts {
                method: "PUT",
                ..BASE_REQUEST
            },
            RequestParts {
                target: "/xb",
                ..BASE_REQUEST
            },
            RequestParts {
                body: b"bodY",
                ..BASE_REQUEST
            },
            RequestParts {
                body: b"",
                ..BASE_REQUEST
            },
            RequestParts {
                headers: &[],
                ..BASE_REQUEST
            },
            RequestParts {
                headers: &[("content-type", b"text/plain")],
                ..BASE_REQUEST
            },
            RequestParts {
                headers: &[("content-type", b"application/json"), ("k", b"v")],
                ..BASE_REQUEST
            },
            RequestParts {
                headers: &[("content-type", b"text/plain"), ("kv", b"")],
                ..BASE_REQUEST
            },
        ]
        .map(RequestDigest::of);
        for (n, digest) in digests.iter().enumerate() {
            assert_eq!(digest.id, digests[0].id);
            assert!(
                digests[n + 1..]
                    .iter()
                    .all(|other| other.fingerprint != digest.fingerprint)
            );
        }
        let other_id = RequestDigest::of(RequestParts {
            id: "b",
            ..BASE_REQUEST
        });
        assert!(other_id.id != digests[0].id && other_id.fingerprint != digests[0].fingerprint);
        assert_eq!(RequestDigest::of(BASE_REQUEST), digests[0]);
    }

    #[test]
    fn an_id_is_unique_within_its_client() {
        let id_hash = |client_id, id| {
            RequestDigest::of(RequestParts {
                client_id,
                id,
                ..BASE_REQUEST
            })
            .id
        };
        let ids = [
            id_hash(None, "ab"),
            id_hash(Some("a"), "b"),
            id_hash(Some("b"), "b"),
            id_hash(Some("ab"), ""),
            id_hash(Some(""), "ab"),
        ];
        for (n, id) in ids.iter().enumerate() {
            assert!(!ids[n + 1..].contains(id), "{n}");
        }
        assert_eq!(id_hash(Some("a"), "b"), ids[1]);
    }

    /// Computed with the hash's reference implementation over the layout that the module documents.
    #[test]
    fn request_hashes_are_stable() {
        let digest = RequestDigest::of(BASE_REQUEST);
        assert_eq!((digest.id, digest.fingerprint), (ID, FINGERPRINT));
        let with_client = RequestParts {
            client_id: Some("c"),
            headers: &[],
            body: b"",
            ..BASE_REQUEST
        };
        assert_eq!(RequestDigest::of(with_client).id, ID_WITH_CLIENT);
    }

    const ID: u128 = 0xa96f_af70_5af1_6834_e6c6_32b6_1e96_4e1f;
    const FINGERPRINT: u128 = 0x24db_5575_8ef0_2bd3_82af_4bbb_680e_2d85;
    const ID_WITH_CLIENT: u128 = 0x7cb7_8ce7_1432_0a8f_d943_3a7e_e384_9041;
}
