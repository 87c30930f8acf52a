//! Finds the real address of a client behind a trusted proxy, from the PROXY protocol, `Forwarded` or
//! `X-Forwarded-For`.
//!
//! Only the source that `client_address_from` names is read, because a proxy passes the other headers on as
//! the client wrote them.

mod headers;
mod proxy_protocol;

pub(super) use headers::forwarded_client;
pub(super) use proxy_protocol::{is_header_required, read_header};
