//! Parsers for the values that are written as strings: addresses, networks, origins and URL templates.

pub(super) mod address;
mod address_range;
mod origin;
mod path;
mod url_template;

pub use address::{
    BadListenAddress, BadPublicUrl, is_loopback, parse_listen_address, parse_public_url,
    reachable_ip,
};
pub use address_range::{AddressRange, BadAddressRange};
pub use origin::{AllowedOrigin, BadOrigin};
pub(super) use path::QUOTES;
pub use path::{BadPath, check_path};
pub use url_template::{BadUrlTemplate, EventUrl, UrlTemplate};
