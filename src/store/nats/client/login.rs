//! The options with which every connection reaches and logs in to NATS. Each connection attempt reads the
//! credentials, the password and the TLS files again, so they can be renewed while the gateway runs.

use std::future::ready;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use async_nats::{Auth, ConnectError, ConnectErrorKind, ConnectOptions};
use nkeys::KeyPair;
use parking_lot::Mutex;
use tokio_rustls::rustls::ClientConfig;

use super::tls;
use crate::config::Secret;
use crate::store::StoreError;
use crate::store::error::Result;
use crate::store::nats::errors::{misconfigured, transient};
use crate::store::nats::settings::NatsSettings;
use crate::telemetry::LogThrottle;
use crate::text;

/// The interval between pings. The NATS client disconnects from a server that is silent for three intervals.
const PING_INTERVAL: Duration = Duration::from_secs(1);
/// The timeout of a connection attempt.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
const UNREADABLE: &str = "the login for NATS can't be read, so the previous one is used";

/// Creates the options of connections. Clones share the credentials that were read last.
#[derive(Clone)]
pub struct Login {
    settings: NatsSettings,
    /// The last credentials that could be read. They are used while the file is unreadable, as when it is
    /// being replaced.
    credentials: Arc<Mutex<Credentials>>,
    /// Limits how often the warning about unreadable credentials is logged.
    unreadable_throttle: LogThrottle,
    /// `None` if `async_nats` must read the TLS files itself.
    tls: Option<ClientConfig>,
    /// True if the TLS handshake precedes the server's first message, `INFO` (`handshake_first` in NATS).
    pub is_tls_first: bool,
}

enum Credentials {
    None,
    Password { user: String, password: Secret },
    Jwt { jwt: String, key: Box<KeyPair> },
}

impl Login {
    /// Fails if the credentials or the TLS files can't be read.
    pub fn new(settings: &NatsSettings) -> Result<Self> {
        settings.check_tls_files()?;
        let tls = tls::config(settings.tls_ca.clone(), settings.tls_cert_and_key.clone())?;
        // With our TLS settings, `async_nats` also loads the system's authorities, which it does not use, and fails if
        // one of their files is unreadable. That must not stop a gateway that has `nats_tls_ca`.
        let can_use_own_tls =
            settings.tls_ca.is_none() || rustls_native_certs::load_native_certs().errors.is_empty();
        Ok(Self {
            tls: can_use_own_tls.then_some(tls),
            credentials: Arc::new(Mutex::new(Credentials::read(settings)?)),
            settings: settings.clone(),
            unreadable_throttle: LogThrottle::new(UNREADABLE, ""),
            is_tls_first: false,
        })
    }

    /// Returns the options that all connections share.
    pub fn options(&self) -> ConnectOptions {
        let login = self.clone();
        let mut options =
            ConnectOptions::with_auth_callback(move |nonce| ready(Ok(login.authenticate(&nonce))))
                // Use only the configured URLs. Addresses that the servers advertise may bypass a proxy or be
                // unreachable.
                .ignore_discovered_servers()
                .ping_interval(PING_INTERVAL)
                .connection_timeout(CONNECT_TIMEOUT)
                .require_tls(self.settings.requires_tls())
                .max_reconnects(None);
        if let Some(config) = self.tls.clone() {
            options = options.tls_client_config(config);
        } else {
            if let Some(path) = self.settings.tls_ca.clone() {
                options = options.add_root_certificates(path);
            }
            if let Some((certificate, key)) = self.settings.tls_cert_and_key.clone() {
                options = options.add_client_certificate(certificate, key);
            }
        }
        if let Some(url) = self.settings.only_server() {
            // A server that is dialed by its address must still have a certificate for the URL's host.
            options = options.tls_server_name(url.host());
        }
        if !self.settings.requires_tls() {
            // Otherwise, the options above would make TLS mandatory.
            options = options.tls_optional();
        }
        if self.is_tls_first {
            options.tls_first()
        } else {
            options
        }
    }

    /// Reads the credentials again, and answers the server's challenge `nonce` with them.
    fn authenticate(&self, nonce: &[u8]) -> Auth {
        match Credentials::read(&self.settings) {
            Ok(credentials) => *self.credentials.lock() = credentials,
            Err(error) if self.unreadable_throttle.should_log(Instant::now()) => {
                tracing::warn!(%error, "{UNREADABLE}");
            }
            Err(_) => {}
        }
        let mut auth = Auth::new();
        match &*self.credentials.lock() {
            Credentials::None => {}
            Credentials::Password { user, password } => {
                auth.username = Some(user.clone());
                auth.password = Some(password.expose().to_owned());
            }
            Credentials::Jwt { jwt, key } => {
                auth.jwt = Some(jwt.clone());
                auth.signature = key.sign(nonce).ok();
            }
        }
        auth
    }

    /// Converts the failure of a first connect to an error that names the servers and gives advice.
    pub fn explain(&self, error: &ConnectError) -> StoreError {
        let servers = self.settings.server_names();
        let text = error.to_string();
        // The client reports TLS alerts and untrusted certificates as I/O errors.
        let is_io_error = |part| error.kind() == ConnectErrorKind::Io && text.contains(part);
        match error.kind() {
            ConnectErrorKind::Authentication | ConnectErrorKind::AuthorizationViolation => {
                misconfigured(format!(
                    "NATS at {servers} rejected the login: check nats_credentials, which may have expired, or \
                     nats_user and nats_password, or the name in nats_tls_cert"
                ))
            }
            _ if is_io_error("fatal alert") => misconfigured(format!(
                "NATS at {servers} refused the TLS handshake ({text}): set nats_tls_cert and nats_tls_key to a \
                 client certificate that it trusts"
            )),
            kind if kind == ConnectErrorKind::Tls || is_io_error("certificate") => {
                misconfigured(format!(
                    "NATS at {servers}: {text}: check nats_tls_ca, nats_tls_cert, nats_tls_key and the certificates \
                 of the NATS servers"
                ))
            }
            // Omit the error's text, which may quote a URL with a password.
            ConnectErrorKind::ServerParse | ConnectErrorKind::Configuration => misconfigured(
                "nats_urls can't be used: write each as nats://HOST:PORT or tls://HOST:PORT",
            ),
            _ => transient(format!(
                "tried {servers}: {text}: check that the servers are running, and check nats_urls (a server with \
                 handshake_first needs tls://)"
            )),
        }
    }
}

impl Credentials {
    fn read(settings: &NatsSettings) -> Result<Self> {
        if let Some(path) = &settings.credentials {
            return Self::read_file(path).map_err(|error| {
                misconfigured(format!(
                    "nats_credentials {} can't be used: {error}",
                    path.display()
                ))
            });
        }
        let Some((user, mut password)) = settings.user_and_password.clone() else {
            return Ok(Self::None);
        };
        password.reload();
        match password.problem() {
            Some(problem) => Err(misconfigured(format!(
                "nats_password can't be used: {problem}"
            ))),
            None => Ok(Self::Password { user, password }),
        }
    }

    /// Reads a NATS credentials file. It holds the user's JWT and then the user's seed (private key), each
    /// on the line after a `-----BEGIN` line. The seed has a checksum, so a truncated file is detected.
    fn read_file(path: &Path) -> io::Result<Self> {
        let text = text::read(path)?;
        let lines = Vec::from_iter(text.lines().map(str::trim));
        let is_start = |line: &str| line.starts_with("---") && line.contains("BEGIN");
        let mut values = lines
            .windows(2)
            .filter(|pair| is_start(pair[0]))
            .map(|pair| pair[1]);
        match (values.next(), values.next().map(KeyPair::from_seed)) {
            (Some(jwt), Some(Ok(key))) => Ok(Self::Jwt {
                jwt: jwt.to_owned(),
                key: Box::new(key),
            }),
            _ => Err(io::Error::other(
                "it must hold a user's JWT and then its seed",
            )),
        }
    }
}
