//! How far a group has been read.

use std::fmt;

/// The last message of a group that this process has received. Before the first one, it is the position at which the
/// session has entered the group.
#[derive(Debug, Clone)]
pub(super) struct Place {
    pub epoch: String,
    pub revision: u64,
    /// `None` for the position of an ack or of `connected`, which comes after all parts of its revision.
    pub part: Option<u32>,
}

impl Place {
    /// Parses the position of an ack or of `connected`, `EPOCH.REVISION`.
    pub fn of_position(position: &str) -> Option<Self> {
        let (epoch, revision) = position.split_once('.')?;
        Some(Self {
            epoch: epoch.to_owned(),
            revision: revision.parse().ok()?,
            part: None,
        })
    }

    /// Returns true if this is the place of `message`, or of a later message. That is never so for the position of an
    /// ack, because an ack can overtake earlier messages.
    pub fn has_passed(&self, message: &Self) -> bool {
        self.epoch == message.epoch
            && self.part.is_some()
            && (self.revision, self.part) >= (message.revision, message.part)
    }

    /// Returns true if this place is in the epoch of `position`, and not in an earlier revision.
    pub fn has_reached(&self, position: &Self) -> bool {
        self.epoch == position.epoch && self.revision >= position.revision
    }
}

impl fmt::Display for Place {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.epoch, self.revision)?;
        match self.part {
            Some(part) => write!(f, ".{part}"),
            None => Ok(()),
        }
    }
}
