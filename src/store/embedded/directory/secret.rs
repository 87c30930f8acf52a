//! The secret that signs reconnection tokens.

use std::io;

use sha2::{Digest as _, Sha256};

use super::{DataDirectory, SECRET_DIGEST_FILE, SECRET_FILE};
use crate::no_links;
use crate::store::embedded::disk::write_atomically;
use crate::store::embedded::errors::{damaged, io_error};
use crate::store::error::Result;

const SECRET_BYTES: usize = 32;

impl DataDirectory {
    /// Returns the reconnection secret, generating a random one if there is none. A new secret's file is
    /// readable only by the Unix user that created it. If the secret does not match its stored digest, logs a
    /// warning and replaces the digest.
    pub fn secret(&self) -> Result<[u8; SECRET_BYTES]> {
        let secret = self.read_or_create_secret()?;
        let path = self.path.join(SECRET_DIGEST_FILE);
        let digest = Sha256::digest(secret);
        match no_links::read(&self.path, &path) {
            Ok(stored_digest) if stored_digest == digest[..] => return Ok(secret),
            Ok(_) => tracing::warn!(
                path = %self.path.join(SECRET_FILE).display(),
                "the reconnection secret does not match its stored digest. If the secret was deleted or \
                 changed, no earlier session can be resumed"
            ),
            Err(_) => {}
        }
        if let Err(error) = write_atomically(&*self.disk, &path, &digest) {
            tracing::warn!(%error, "the digest of the reconnection secret could not be written");
        }
        Ok(secret)
    }

    fn read_or_create_secret(&self) -> Result<[u8; SECRET_BYTES]> {
        if let Some(secret) = self.read_secret()? {
            return Ok(secret);
        }
        let secret: [u8; SECRET_BYTES] = rand::random();
        write_atomically(&*self.disk, &self.path.join(SECRET_FILE), &secret)?;
        Ok(secret)
    }

    pub(super) fn read_secret(&self) -> Result<Option<[u8; SECRET_BYTES]>> {
        const BAD_LENGTH: &str = "the secret is not 32 bytes long. Restore the file, or run `oncewire log repair`, \
                                  which replaces it and so ends all sessions";
        let path = self.path.join(SECRET_FILE);
        match no_links::read(&self.path, &path) {
            Ok(bytes) => Ok(Some(
                bytes.try_into().map_err(|_| damaged(&path, BAD_LENGTH))?,
            )),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(io_error(&path, &error)),
        }
    }
}
