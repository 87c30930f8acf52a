//! What `oncewire dev` changes in a configuration. A reload changes the new one in the same way.

use std::net::{Ipv4Addr, SocketAddr};

use crate::config::{
    ClientAddressFrom, Config, DEVELOPMENT_ADMIN_KEY, DEVELOPMENT_ADMIN_PORT, Secret,
};

/// The two ways to run `oncewire dev`. Both use publicly known keys, and so serve only this machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DevMode {
    /// Every hub has history and presence.
    WithoutFile,
    /// The hubs have the file's rules, as with `serve`.
    WithFile,
}

impl DevMode {
    /// The keys that have no effect in a file or a variable. The last four would let other hosts and their pages in.
    pub const IGNORED_KEYS: [&str; 6] = [
        "access_key",
        "admin_key",
        "public_urls",
        "allowed_origins",
        "trusted_proxies",
        "client_address_from",
    ];

    pub(super) fn apply(self, config: &mut Config) {
        config.admin_key = Some(Secret::new(DEVELOPMENT_ADMIN_KEY));
        config.public_urls.clear();
        config.allowed_origins.clear();
        config.trusted_proxies.clear();
        config.client_address_from = ClientAddressFrom::Connection;
        config.is_key_public = true;
        config.demo = true;
        config.logs_refusals = true;
        config.all_hubs_have_history_and_presence = self == Self::WithoutFile;

        let usual_address = Config::default().default_listen;
        let listen = on_loopback(config.listen.unwrap_or(usual_address));
        // Another address suggests that another `dev` is running, and has the usual admin port.
        let admin_port = if listen == usual_address {
            DEVELOPMENT_ADMIN_PORT
        } else {
            0
        };
        let admin_listen = config
            .admin_listen
            .unwrap_or((listen.ip(), admin_port).into());
        config.listen = Some(listen);
        config.admin_listen = Some(on_loopback(admin_listen));
        config.tls_listen = on_loopback(config.tls_listen);
    }
}

fn on_loopback(address: SocketAddr) -> SocketAddr {
    if address.ip().is_loopback() {
        return address;
    }
    (Ipv4Addr::LOCALHOST, address.port()).into()
}
