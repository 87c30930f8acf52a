//! Damages one file, and copies directories.

use std::path::{Path, PathBuf};
use std::{fs, io};

use anyhow::{Context as _, Result};
use rand::RngExt as _;
use rand::rngs::SmallRng;
use rand::seq::IndexedRandom as _;

use super::client::MARKER_PREFIX;

/// A way to damage a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Damage {
    /// The file is deleted.
    Deleted,
    /// The file loses its end, or all its content.
    Truncated,
    /// Zeros or random bytes are appended.
    Extended,
    /// One bit is inverted.
    BitFlipped,
    /// The file is replaced by a different, earlier version of itself.
    OlderCopy,
}

impl Damage {
    /// All kinds.
    pub const ALL: [Self; 5] = [
        Self::Deleted,
        Self::Truncated,
        Self::Extended,
        Self::BitFlipped,
        Self::OlderCopy,
    ];

    /// Damages `file`, a path below `root`, and returns a description. `backups` are earlier copies of
    /// `root`.
    ///
    /// Returns `None` if this kind of damage would not change the file.
    pub(super) fn apply(
        self,
        root: &Path,
        file: &Path,
        backups: &[PathBuf],
        random: &mut SmallRng,
    ) -> Result<Option<String>> {
        let path = root.join(file);
        let mut bytes =
            fs::read(&path).with_context(|| format!("cannot read {}", path.display()))?;
        let length = bytes.len();
        let description = match self {
            Self::Deleted => {
                fs::remove_file(path)?;
                return Ok(Some("deleted".to_owned()));
            }
            Self::Truncated | Self::BitFlipped if length == 0 => return Ok(None),
            Self::Truncated => {
                bytes.truncate(match random.random_range(0..5) {
                    0 => 0,
                    1 => length - random.random_range(1..=length.min(64)),
                    _ => position(&bytes, random),
                });
                format!("truncated from {length} to {} bytes", bytes.len())
            }
            Self::Extended => {
                let count = *[1, 7, 100, 4096, 5000, 1 << 20]
                    .choose(random)
                    .unwrap_or(&1);
                bytes.resize(length + count, 0);
                let is_random = random.random();
                if is_random {
                    random.fill(&mut bytes[length..]);
                }
                format!(
                    "extended by {count} {} bytes",
                    if is_random { "random" } else { "zero" }
                )
            }
            Self::BitFlipped => {
                let at = position(&bytes, random);
                let bit = random.random_range(0..8);
                bytes[at] ^= 1 << bit;
                format!("bit {bit} of byte {at} flipped")
            }
            Self::OlderCopy => {
                let versions = backups
                    .iter()
                    .filter_map(|backup| fs::read(backup.join(file)).ok());
                let versions: Vec<_> = versions.filter(|older| *older != bytes).collect();
                let Some(older) = versions.choose(random) else {
                    return Ok(None);
                };
                bytes.clone_from(older);
                "replaced by an older copy".to_owned()
            }
        };
        fs::write(path, bytes)?;
        Ok(Some(description))
    }
}

/// Picks a position in a file that is not empty. Much of a file may be unused, so this prefers the
/// header, stored messages and other bytes that are not zero.
fn position(bytes: &[u8], random: &mut SmallRng) -> usize {
    let anywhere = random.random_range(0..bytes.len());
    let preferred = match random.random_range(0..4) {
        0 => Some(random.random_range(0..bytes.len().min(512))),
        1 => memchr::memmem::rfind(bytes, MARKER_PREFIX.as_bytes()),
        2 => memchr::memmem::find(&bytes[anywhere..], MARKER_PREFIX.as_bytes())
            .map(|at| anywhere + at),
        _ => None,
    };
    let used = || {
        (0..1000)
            .map(|_| random.random_range(0..bytes.len()))
            .find(|at| bytes[*at] != 0)
    };
    preferred.or_else(used).unwrap_or(anywhere)
}

/// Lists the regular files below `root` as sorted relative paths.
pub(crate) fn files(root: &Path) -> io::Result<Vec<PathBuf>> {
    let mut files = Vec::new();
    let mut directories = vec![PathBuf::new()];
    while let Some(directory) = directories.pop() {
        for entry in fs::read_dir(root.join(&directory))? {
            let entry = entry?;
            let kind = entry.file_type()?;
            let path = directory.join(entry.file_name());
            if kind.is_dir() {
                directories.push(path);
            } else if kind.is_file() {
                files.push(path);
            }
        }
    }
    files.sort();
    Ok(files)
}

/// Replaces `to` with a copy of `from`. Skips files that a running process deletes meanwhile.
pub(crate) fn copy_directory(from: &Path, to: &Path) -> io::Result<()> {
    if to.exists() {
        fs::remove_dir_all(to)?;
    }
    for file in files(from)? {
        let target = to.join(&file);
        fs::create_dir_all(target.parent().unwrap_or(to))?;
        match fs::copy(from.join(&file), target) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
    }
    Ok(())
}
