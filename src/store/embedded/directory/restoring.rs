//! The list of the hubs that a restore has taken out of service.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;

use oncewire_protocol::wire::HubName;
use serde::{Deserialize, Serialize};

use super::{DataDirectory, RESTORING_FILE};
use crate::no_links;
use crate::store::embedded::disk::{remove_if_present, write_atomically};
use crate::store::embedded::errors::{IoResultExt, damaged, io_error};
use crate::store::error::Result;
use crate::store::hub_list;

/// The hubs that are being restored.
pub type Restoring = BTreeMap<HubName, RestorePhase>;

/// How far the restore of a hub has got.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RestorePhase {
    /// The hub's files are untouched.
    Waiting,
    /// The hub's files are being replaced. The restore needs `note` if it runs again.
    Replacing { note: String },
}

impl DataDirectory {
    /// Returns the hubs that a restore has taken out of service. From then on, this process sees their files as they are.
    pub fn take_restoring(&mut self) -> Restoring {
        std::mem::take(&mut self.restoring)
    }

    /// Replaces the stored list of those hubs, atomically and durably.
    pub fn write_restoring(&self, hubs: &Restoring) -> Result<()> {
        let path = self.path.join(RESTORING_FILE);
        if hubs.is_empty() {
            remove_if_present(&*self.disk, &path).with_path(&path)?;
            return self.disk.sync_directory(&self.path).with_path(&self.path);
        }
        let bytes = hub_list::encode(hubs).map_err(io::Error::other);
        write_atomically(&*self.disk, &path, &bytes.with_path(&path)?)
    }
}

pub(super) fn read_restoring(directory: &Path) -> Result<Restoring> {
    const ADVICE: &str = "Delete it, and run `oncewire log restore --replace` for all hubs of the unfinished restore";
    let path = directory.join(RESTORING_FILE);
    match no_links::read(directory, &path) {
        Ok(bytes) => {
            hub_list::decode(&bytes).map_err(|error| damaged(&path, format!("{error}. {ADVICE}")))
        }
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Restoring::new()),
        Err(error) => Err(io_error(&path, &error)),
    }
}
