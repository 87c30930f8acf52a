//! Finds the real address of a client behind a trusted proxy, from the PROXY protocol, `Forwarded` or
//! `X-Forwarded-For`.
//!
//! The `client_address_from` setting selects one of these three sources. The other two are ignored: the proxy
//! passes them on unchanged, so a client could forge them.

mod headers;
mod proxy_protocol;

pub(super) use headers::{forwarded_client, names_remote_client};
pub(super) use proxy_protocol::{is_header_required, read_header};
