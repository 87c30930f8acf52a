//! Derives the addresses of a gateway's listeners from its configuration.

use std::collections::BTreeSet;
use std::fmt;
use std::net::{IpAddr, SocketAddr};

use url::Url;

use super::{Config, reachable_ip};

/// The protocol that a listener serves.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Scheme {
    /// Plain HTTP.
    Http,
    /// HTTP over TLS.
    Https,
}

impl fmt::Display for Scheme {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(match self {
            Self::Http => "http",
            Self::Https => "https",
        })
    }
}

/// The configuration key and command-line flag that set a listener's address. Error messages name them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Listener {
    /// The configuration key for the listener's address.
    pub key: &'static str,
    /// The flag that sets the key.
    pub flag: &'static str,
}

impl Listener {
    /// The plain HTTP listener.
    pub const HTTP: Self = Self {
        key: "listen",
        flag: "--listen",
    };
    /// The HTTPS listener.
    pub const HTTPS: Self = Self {
        key: "tls_listen",
        flag: "--tls-listen",
    };
    /// The admin listener.
    pub const ADMIN: Self = Self {
        key: "admin_listen",
        flag: "--admin-listen",
    };
}

impl Config {
    /// Returns true if HTTPS is enabled.
    pub fn is_tls_on(&self) -> bool {
        self.tls_cert.is_some() || self.tls_self_signed
    }

    /// Returns the address of the plain HTTP listener, if it is enabled.
    pub fn http_address(&self) -> Option<SocketAddr> {
        self.listen
            .or((!self.is_tls_on()).then_some(self.default_listen))
    }

    /// Returns the address of the HTTPS listener, if it is enabled.
    pub fn https_address(&self) -> Option<SocketAddr> {
        self.is_tls_on().then_some(self.tls_listen)
    }

    /// Returns the HTTP, HTTPS and admin listeners, each with its address if it is enabled.
    pub fn listeners(&self) -> [(Listener, Option<SocketAddr>); 3] {
        [
            (Listener::HTTP, self.http_address()),
            (Listener::HTTPS, self.https_address()),
            (Listener::ADMIN, self.admin_listen),
        ]
    }

    /// Returns the URL to advertise to clients: the first of `public_urls`, or else one built from a
    /// listener's `scheme` and `local`, the address that it is bound to. A wildcard address, such as
    /// `0.0.0.0`, is replaced by the loopback address.
    pub fn endpoint(&self, scheme: Scheme, local: SocketAddr) -> String {
        match self.public_urls.first() {
            Some(url) => url.as_str().trim_end_matches('/').to_owned(),
            None => format!(
                "{scheme}://{}",
                SocketAddr::new(reachable_ip(local.ip()), local.port())
            ),
        }
    }

    /// Returns the hosts that clients use, without ports or duplicates: those of `public_urls`, or else the IP
    /// addresses of the HTTP and HTTPS listeners. A wildcard address is replaced by the loopback address. With
    /// the key of `oncewire dev`, `localhost` is the last.
    pub fn public_hosts(&self) -> Vec<String> {
        let named = self.public_urls.iter().filter_map(Url::host_str);
        let mut hosts: Vec<String> = named.map(str::to_owned).collect();
        if hosts.is_empty() {
            let addresses = [self.http_address(), self.https_address()];
            for address in addresses.into_iter().flatten() {
                hosts.push(match reachable_ip(address.ip()) {
                    IpAddr::V4(ip) => ip.to_string(),
                    IpAddr::V6(ip) => format!("[{ip}]"),
                });
            }
        }
        if self.is_key_public {
            hosts.push("localhost".to_owned());
        }
        let mut seen = BTreeSet::new();
        hosts.retain(|host| seen.insert(host.clone()));
        hosts
    }
}
