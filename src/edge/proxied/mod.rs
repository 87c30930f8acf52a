//! The real address of a client behind a trusted proxy.
//!
//! Knows: the PROXY protocol, `Forwarded` and `X-Forwarded-For`. Does not know: what the address is used for.
//!
//! Only the configured source is read. A proxy passes the other headers on as the client wrote them.

mod headers;
mod proxy_protocol;

pub(super) use headers::forwarded_client;
pub(super) use proxy_protocol::{is_header_due, read_header};
