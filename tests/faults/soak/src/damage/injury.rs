//! The ways to damage a file.

use std::fs::{self, File};
use std::ops::Range;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::{fmt, io};

const SECTOR_BYTES: usize = 512;

/// A byte among those that a file uses. Reserved space does not count.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Place {
    /// The first byte.
    Start,
    /// The byte in the middle.
    Middle,
    /// The last byte.
    End,
}

/// A way to damage a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Injury {
    /// One bit of this byte is inverted.
    Flip(Place),
    /// The sector with this byte is filled with zeros.
    Zero(Place),
    /// The file ends in the middle of its used bytes.
    Truncate,
    /// The file is deleted.
    Delete,
}

impl Injury {
    pub(super) const ALL: [Self; 8] = [
        Self::Flip(Place::Start),
        Self::Flip(Place::Middle),
        Self::Flip(Place::End),
        Self::Zero(Place::Start),
        Self::Zero(Place::Middle),
        Self::Zero(Place::End),
        Self::Truncate,
        Self::Delete,
    ];

    /// Damages the file in place, so that a process which has it open sees that. Places refer to the bytes in
    /// `used`. A flip inverts `bit`, from 0 to 7.
    ///
    /// # Errors
    /// Fails if the file can't be changed.
    pub fn apply(self, path: &Path, used: Range<usize>, bit: u8) -> io::Result<()> {
        let file = File::options().read(true).write(true).open(path)?;
        match self {
            Self::Flip(place) => {
                let position = place.within(&used) as u64;
                let mut byte = [0];
                file.read_exact_at(&mut byte, position)?;
                file.write_all_at(&[byte[0] ^ (1 << bit)], position)
            }
            Self::Zero(place) => {
                let sector = place.sector(&used, file.metadata()?.len() as usize);
                file.write_all_at(&vec![0; sector.len()], sector.start as u64)
            }
            Self::Truncate => file.set_len(Place::Middle.within(&used) as u64),
            Self::Delete => fs::remove_file(path),
        }
    }

    /// Returns false if the injury would leave a file with these bytes as it is, or is the same as another one.
    pub(super) fn changes(self, bytes: &[u8], used: &Range<usize>) -> bool {
        match self {
            Self::Delete => true,
            _ if used.is_empty() => false,
            Self::Flip(_) | Self::Truncate => true,
            Self::Zero(place) => {
                let sector = place.sector(used, bytes.len());
                let is_repeat = place != Place::Start && sector.start == 0;
                !is_repeat && bytes[sector].iter().any(|byte| *byte != 0)
            }
        }
    }
}

impl Place {
    fn within(self, used: &Range<usize>) -> usize {
        match self {
            Self::Start => used.start,
            Self::Middle => used.start.midpoint(used.end),
            Self::End => used.end - 1,
        }
    }

    fn sector(self, used: &Range<usize>, file_bytes: usize) -> Range<usize> {
        let start = self.within(used) / SECTOR_BYTES * SECTOR_BYTES;
        start..file_bytes.min(start + SECTOR_BYTES)
    }
}

impl fmt::Display for Injury {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = match self {
            Self::Flip(place) => format!("flip-{place:?}"),
            Self::Zero(place) => format!("zero-{place:?}"),
            Self::Truncate | Self::Delete => format!("{self:?}"),
        };
        f.write_str(&name.to_lowercase())
    }
}
