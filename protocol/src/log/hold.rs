//! Session ownership: which gateway has a session's socket, and which may propose its records.

use super::{BootId, Offset};

/// The ownership of a session, according to the log.
///
/// The *holder* has the session's socket, or waits for the client to resume, and sends messages. Only the
/// *owner* (the `speaker` field) may propose records for the session. Both are identified by boot.
///
/// ```text
///                      attach(B)                    release(A), or forget(A)
///  holder A, owner A ------------> holder B, owner A ------------------------> holder B, owner B
///           ^                               |  attach(A): A remains the owner
///           '-------------------------------'
///  forget(A) while A is holder: no holder, and no owner unless another boot has yet to release.
///  attach(B) without an owner: B becomes holder and owner at once.
/// ```
///
/// In a log that is not shared, holder and owner are always the same boot.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Hold {
    /// The holder, or `None` if the holder is gone. Such a session is an *orphan*.
    pub holder: Option<BootId>,
    /// The offset of the latest attachment.
    pub attached: Offset,
    /// The owner, or `None` if the owner is gone and the session has no holder.
    pub speaker: Option<BootId>,
    /// The offset at which `speaker` was last set.
    pub speaks_since: Offset,
}

impl Hold {
    /// Returns the ownership in which `boot` is holder and owner from offset `since`.
    pub fn new(boot: BootId, since: Offset) -> Self {
        Self { holder: Some(boot), attached: since, speaker: Some(boot), speaks_since: since }
    }

    /// Returns true if `boot` is both holder and owner. Only then does it propose records for the session.
    pub fn is_all_of(&self, boot: BootId) -> bool {
        self.is_held_by(boot) && self.is_spoken_for_by(boot)
    }

    /// Returns true if `boot` is the holder.
    pub fn is_held_by(&self, boot: BootId) -> bool {
        self.holder == Some(boot)
    }

    /// Returns true if `boot` is the owner.
    pub fn is_spoken_for_by(&self, boot: BootId) -> bool {
        self.speaker == Some(boot)
    }

    /// Makes `boot` the holder from offset `at`. It also becomes the owner, unless another owner has yet to
    /// release the session. Returns true if the holder changed.
    pub fn attach(&mut self, boot: BootId, at: Offset) -> bool {
        let has_changed = !self.is_held_by(boot);
        self.holder = Some(boot);
        self.attached = at;
        if self.speaker.is_none_or(|speaker| speaker == boot) {
            self.speaker = Some(boot);
            self.speaks_since = at;
        }
        has_changed
    }

    /// Passes ownership from `speaker` to the holder at offset `at`. Returns true if the release took effect.
    ///
    /// An owner releases a session once it has read another boot's attachment, at offset `attached`, and has
    /// nothing in flight. The release is ignored if `speaker` is not the owner, or has attached again since.
    pub fn release(&mut self, speaker: BootId, attached: Offset, at: Offset) -> bool {
        let counts = self.is_spoken_for_by(speaker) && attached > self.speaks_since;
        if counts {
            self.speaker = self.holder;
            self.speaks_since = at;
        }
        counts
    }

    /// Removes a boot that is gone as holder and as owner. Returns true if it was either.
    pub fn forget(&mut self, gone: BootId, at: Offset) -> bool {
        let (held, spoke) = (self.is_held_by(gone), self.is_spoken_for_by(gone));
        if held {
            self.holder = None;
        }
        if spoke {
            self.speaker = self.holder;
            self.speaks_since = at;
        }
        held || spoke
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const A: BootId = BootId(1);
    const B: BootId = BootId(2);

    #[test]
    fn the_next_holder_speaks_once_the_speaker_has_released() {
        let mut hold = Hold::new(A, Offset(0));
        assert!(hold.attach(B, Offset(1)));
        assert!(hold.is_held_by(B) && hold.is_spoken_for_by(A) && !hold.is_all_of(B));
        assert!(hold.release(A, Offset(1), Offset(2)));
        assert!(hold.is_all_of(B));
        assert!(!hold.release(A, Offset(1), Offset(3)), "a copy");
        assert_eq!(hold.speaks_since, Offset(2));
    }

    #[test]
    fn a_release_that_a_new_attachment_has_overtaken_is_of_no_effect() {
        let mut hold = Hold::new(A, Offset(0));
        hold.attach(B, Offset(1));
        assert!(hold.attach(A, Offset(2)));
        hold.attach(B, Offset(3));
        assert!(!hold.release(A, Offset(1), Offset(4)), "it answers the attachment before A's own");
        assert!(hold.is_spoken_for_by(A));
        assert!(hold.release(A, Offset(3), Offset(5)) && hold.is_all_of(B));
    }

    #[test]
    fn who_is_gone_holds_nothing_and_speaks_for_nothing() {
        let mut hold = Hold::new(A, Offset(0));
        assert!(hold.forget(A, Offset(1)));
        assert_eq!((hold.holder, hold.speaker), (None, None));
        assert!(hold.attach(B, Offset(2)) && hold.is_all_of(B), "nobody has to release");

        let mut moved = Hold::new(A, Offset(0));
        moved.attach(B, Offset(1));
        assert!(moved.forget(A, Offset(2)) && moved.is_all_of(B));

        let mut orphan = Hold::new(A, Offset(0));
        orphan.attach(B, Offset(1));
        assert!(orphan.forget(B, Offset(2)));
        assert_eq!((orphan.holder, orphan.speaker), (None, Some(A)), "A has yet to release");
        assert!(orphan.attach(A, Offset(3)) && orphan.is_all_of(A));
        assert!(!orphan.forget(B, Offset(4)));
    }
}
