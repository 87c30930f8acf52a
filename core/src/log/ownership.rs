//! Session ownership: which gateway has a session's socket, and which may append its requests.

use minicbor::{Decode, Encode};

use super::{BootId, Offset};

/// The ownership of a session, according to the log.
///
/// The holder has the session's socket, or waits for the client to resume. It sends the session's messages.
/// Only the owner may append the session's requests (R7). Both are identified by boot. In the diagram, A
/// and B are boots, and the arrows are calls of this type's methods.
///
/// ```text
///                      attach(B)                  hand_off(A), remove_boot(A)
///  holder A, owner A ------------> holder B, owner A ------------------------> holder B, owner B
///           ^                               |  attach(A): A remains the owner
///           '-------------------------------'
///  remove_boot(A) while A is holder: no holder, and no owner unless another boot has yet to hand off.
///  attach(B) without an owner: B becomes holder and owner at once.
/// ```
///
/// In a log that is not shared, holder and owner are always the same boot.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
pub struct Ownership {
    /// The holder, or `None` if the holder is gone: the log has recorded the end of its boot. Such a
    /// session is an orphan.
    #[n(0)]
    pub holder: Option<BootId>,
    /// The offset of the latest attachment: the `Opened`, `Booted` or `Attached` record that last set the
    /// holder.
    #[n(1)]
    pub attach_offset: Offset,
    /// The owner, or `None` if the owner is gone and the session has no holder.
    #[n(2)]
    pub owner: Option<BootId>,
    /// The offset at which `owner` was last set.
    #[n(3)]
    pub owner_since: Offset,
}

impl Ownership {
    /// Returns the ownership in which `boot` is holder and owner from `offset` on.
    pub fn new(boot: BootId, offset: Offset) -> Self {
        Self {
            holder: Some(boot),
            attach_offset: offset,
            owner: Some(boot),
            owner_since: offset,
        }
    }

    /// Returns true if `boot` is both holder and owner. A gateway needs both roles to start appending a new
    /// batch of the session's requests.
    pub fn is_held_and_owned_by(&self, boot: BootId) -> bool {
        self.is_held_by(boot) && self.is_owned_by(boot)
    }

    /// Returns true if `boot` is the holder.
    pub fn is_held_by(&self, boot: BootId) -> bool {
        self.holder == Some(boot)
    }

    /// Returns true if `boot` is the owner.
    pub fn is_owned_by(&self, boot: BootId) -> bool {
        self.owner == Some(boot)
    }

    /// Makes `boot` the holder from `offset` on. It also becomes the owner, unless another boot owns the
    /// session and has yet to hand it off. Returns true if the holder changed.
    pub fn attach(&mut self, boot: BootId, offset: Offset) -> bool {
        let has_changed = !self.is_held_by(boot);
        self.holder = Some(boot);
        self.attach_offset = offset;
        if self.owner.is_none_or(|owner| owner == boot) {
            self.owner = Some(boot);
            self.owner_since = offset;
        }
        has_changed
    }

    /// Passes the role of owner from the boot `owner` to the holder. Returns true if the handoff took effect.
    ///
    /// An owner hands off a session once it has read another boot's `Attached` record, and none of its own
    /// appends for the session is in flight. `attach_offset` is the offset of that `Attached` record, and
    /// `offset` that of the `HandedOff` record. The handoff is ignored in these cases:
    ///
    /// * `owner` is not the current owner.
    /// * `attach_offset` is not after `owner_since`. Then the session has come back to `owner` since that
    ///   attachment, or it has not moved at all: a holder also writes a `HandedOff` record to report that it
    ///   has lost the session's socket.
    pub fn hand_off(&mut self, owner: BootId, attach_offset: Offset, offset: Offset) -> bool {
        let is_effective = self.is_owned_by(owner) && attach_offset > self.owner_since;
        if is_effective {
            self.owner = self.holder;
            self.owner_since = offset;
        }
        is_effective
    }

    /// Takes the roles of holder and owner from `boot`, which the record at `offset` declares gone. If it was
    /// the owner, that role passes to the holder, if there is one. Returns true if the boot had either role.
    pub fn remove_boot(&mut self, boot: BootId, offset: Offset) -> bool {
        let was_holder = self.is_held_by(boot);
        let was_owner = self.is_owned_by(boot);
        if was_holder {
            self.holder = None;
        }
        if was_owner {
            self.owner = self.holder;
            self.owner_since = offset;
        }
        was_holder || was_owner
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const A: BootId = BootId(1);
    const B: BootId = BootId(2);

    #[test]
    fn the_new_holder_becomes_owner_after_the_handoff() {
        let mut ownership = Ownership::new(A, Offset(0));
        assert!(ownership.attach(B, Offset(1)));
        assert!(
            ownership.is_held_by(B)
                && ownership.is_owned_by(A)
                && !ownership.is_held_and_owned_by(B)
        );
        assert!(ownership.hand_off(A, Offset(1), Offset(2)));
        assert!(ownership.is_held_and_owned_by(B));
        assert!(!ownership.hand_off(A, Offset(1), Offset(3)), "a duplicate");
        assert_eq!(ownership.owner_since, Offset(2));
    }

    #[test]
    fn a_handoff_is_ignored_if_the_owner_has_attached_again() {
        let mut ownership = Ownership::new(A, Offset(0));
        ownership.attach(B, Offset(1));
        assert!(ownership.attach(A, Offset(2)));
        ownership.attach(B, Offset(3));
        assert!(
            !ownership.hand_off(A, Offset(1), Offset(4)),
            "the handoff is for an attachment before A's own"
        );
        assert!(ownership.is_owned_by(A));
        assert!(ownership.hand_off(A, Offset(3), Offset(5)) && ownership.is_held_and_owned_by(B));
    }

    #[test]
    fn a_removed_boot_is_neither_holder_nor_owner() {
        let mut ownership = Ownership::new(A, Offset(0));
        assert!(ownership.remove_boot(A, Offset(1)));
        assert_eq!((ownership.holder, ownership.owner), (None, None));
        assert!(
            ownership.attach(B, Offset(2)) && ownership.is_held_and_owned_by(B),
            "nobody has to hand off"
        );

        let mut moved = Ownership::new(A, Offset(0));
        moved.attach(B, Offset(1));
        assert!(moved.remove_boot(A, Offset(2)) && moved.is_held_and_owned_by(B));

        let mut orphan = Ownership::new(A, Offset(0));
        orphan.attach(B, Offset(1));
        assert!(orphan.remove_boot(B, Offset(2)));
        assert_eq!(
            (orphan.holder, orphan.owner),
            (None, Some(A)),
            "A has yet to hand off"
        );
        assert!(orphan.attach(A, Offset(3)) && orphan.is_held_and_owned_by(A));
        assert!(!orphan.remove_boot(B, Offset(4)));
    }
}
