//! A self-signed certificate for the servers, and the client side of TLS without I/O.

use std::io::{Read as _, Write as _};
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Result, ensure};
use tokio_rustls::rustls::crypto::{CryptoProvider, ring};
use tokio_rustls::rustls::{ClientConfig, ClientConnection, RootCertStore};

/// The PEM files of a certificate for 127.0.0.1, and a connector that trusts it.
pub struct Identity {
    pub certificate: PathBuf,
    pub key: PathBuf,
    pub connector: Connector,
}

/// Starts client sessions with 127.0.0.1.
#[derive(Clone)]
pub struct Connector(Arc<ClientConfig>);

/// The client side of one connection.
pub struct Session(ClientConnection);

impl Identity {
    /// Writes a new certificate and its key into `directory`.
    ///
    /// # Errors
    /// Fails if the files can't be written.
    pub fn create(directory: &Path) -> Result<Self> {
        let made = rcgen::generate_simple_self_signed([Ipv4Addr::LOCALHOST.to_string()])?;
        let certificate = directory.join("certificate.pem");
        let key = directory.join("key.pem");
        std::fs::write(&certificate, made.cert.pem())?;
        std::fs::write(&key, made.signing_key.serialize_pem())?;
        let mut roots = RootCertStore::empty();
        roots.add(made.cert.der().clone())?;
        // Only one cipher is offered, so that all servers do the same work.
        let cipher_suites = vec![ring::cipher_suite::TLS13_AES_128_GCM_SHA256];
        let provider = CryptoProvider {
            cipher_suites,
            ..oncewire::crypto::provider()
        };
        let config = ClientConfig::builder_with_provider(Arc::new(provider))
            .with_safe_default_protocol_versions()?
            .with_root_certificates(roots)
            .with_no_client_auth();
        Ok(Self {
            certificate,
            key,
            connector: Connector(Arc::new(config)),
        })
    }
}

impl Connector {
    /// Starts a session. The first call of [`Session::encrypt`] begins its handshake.
    ///
    /// # Errors
    /// Fails if the system has no random numbers.
    pub fn connect(&self) -> Result<Session> {
        let mut connection =
            ClientConnection::new(Arc::clone(&self.0), Ipv4Addr::LOCALHOST.into())?;
        connection.set_buffer_limit(None);
        Ok(Session(connection))
    }
}

impl Session {
    /// Returns the bytes to send. During the handshake, `plaintext` is held back.
    ///
    /// # Errors
    /// Fails if the session has failed.
    pub fn encrypt(&mut self, plaintext: &[u8]) -> Result<Vec<u8>> {
        self.0.writer().write_all(plaintext)?;
        self.take_output()
    }

    /// Appends the content of `received` to `plaintext`, and returns the bytes to send in reply.
    ///
    /// # Errors
    /// Fails if the server breaks the protocol, or sends data after it closed the session.
    pub fn decrypt(&mut self, mut received: &[u8], plaintext: &mut Vec<u8>) -> Result<Vec<u8>> {
        while !received.is_empty() {
            ensure!(
                self.0.read_tls(&mut received)? > 0,
                "the server closed the TLS session"
            );
            let start = plaintext.len();
            plaintext.resize(
                start + self.0.process_new_packets()?.plaintext_bytes_to_read(),
                0,
            );
            self.0.reader().read_exact(&mut plaintext[start..])?;
        }
        self.take_output()
    }

    fn take_output(&mut self) -> Result<Vec<u8>> {
        let mut output = Vec::new();
        while self.0.wants_write() {
            self.0.write_tls(&mut output)?;
        }
        Ok(output)
    }
}
