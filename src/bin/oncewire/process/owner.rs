//! Makes root work on a data directory as the user who owns it.
//!
//! The process changes its user for good, before it writes anything. So every file belongs to the owner from its
//! creation on. The process may keep the right to read everything, which is safe because the store follows no symbolic
//! link inside a directory.

use std::fs::{self, DirBuilder, File, Metadata};
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, OpenOptionsExt as _};
use std::path::Path;

use anyhow::{Context as _, Result, bail};
use oncewire::store::HUBS_DIRECTORY;
use rustix::process::geteuid;

/// If root runs this process and another user owns the data directory, becomes that user. A missing directory belongs
/// to the owner of the nearest one above it. `other` is a second data directory that the command uses.
///
/// On Linux, the process may still listen on any port. If either directory is in a place that is closed to the owner,
/// such as Docker's folder of volumes, it may also still read. Only this thread and later ones keep these rights.
///
/// # Errors
/// Fails if the process may not change its user, as in a container without capabilities.
pub fn become_owner(directory: &Path, other: Option<&Path>) -> Result<()> {
    let Some(owner) = Owner::of(directory) else {
        return Ok(());
    };
    if !geteuid().is_root() {
        return Ok(());
    }
    let is_closed = |path: &Path| owner.place_of(&path.join(HUBS_DIRECTORY)) == PathAccess::Closed;
    let may_read_all = is_closed(directory) || other.is_some_and(is_closed);
    let user = format!("user {}, who owns {}", owner.uid, directory.display());
    switch_to(owner, may_read_all).with_context(|| format!("can't run as {user}"))?;
    tracing::warn!("running as {user}, and not as root");
    Ok(())
}

/// Like [`become_owner`], for a command that changes the data directory.
///
/// # Errors
/// Also fails if a third user runs this process, because the owner could not use that user's files.
pub fn require_owner(directory: &Path, other: Option<&Path>) -> Result<()> {
    become_owner(directory, other)?;
    if let Ok(hubs) = fs::metadata(directory.join(HUBS_DIRECTORY))
        && ![0, geteuid().as_raw()].contains(&hubs.uid())
    {
        let directory = directory.display();
        let uid = hubs.uid();
        bail!("{directory} belongs to user {uid}: run this command as that user, or as root");
    }
    Ok(())
}

/// Like [`become_owner`], for a backup. Root first gives `target` to the data directory's owner, if it is missing or
/// empty, so that a gateway can start from the backup.
///
/// # Errors
/// Also fails if `target` can't be created.
pub fn prepare_backup(directory: &Path, target: &Path) -> Result<()> {
    // In a place of their own, the owner can create the target, and could lead root elsewhere with a link.
    if geteuid().is_root()
        && let Some(owner) = Owner::of(directory)
        && owner.place_of(target) != PathAccess::Own
    {
        let outcome = owner.take_if_empty(target);
        outcome.with_context(|| format!("can't back up to {}", target.display()))?;
    }
    become_owner(directory, Some(target))
}

/// A user other than root.
#[derive(Debug, Clone, Copy)]
struct Owner {
    uid: u32,
    gid: u32,
}

/// What a user meets first on the way from `/` to a path.
#[derive(Debug, PartialEq, Eq)]
enum PathAccess {
    /// A directory or a link of their own, so they decide where the rest of the path leads.
    Own,
    /// A directory that they may not enter.
    Closed,
    /// Neither.
    Open,
}

impl Owner {
    /// Returns the owner of a data directory, unless that is root.
    fn of(directory: &Path) -> Option<Self> {
        let directory = std::path::absolute(directory).ok()?;
        let mut ancestors = directory.ancestors();
        let nearest = ancestors.find(|path| fs::symlink_metadata(path).is_ok())?;
        // The top of a volume may belong to someone else than the gateway's user, who has created what is in it.
        // And whoever owns a link must not be able to direct root's writes with it.
        let candidates = [
            fs::symlink_metadata(directory.join(HUBS_DIRECTORY)),
            fs::metadata(nearest),
            fs::symlink_metadata(nearest),
        ];
        let entry = candidates.into_iter().flatten().find(|it| it.uid() != 0)?;
        Some(Self {
            uid: entry.uid(),
            gid: entry.gid(),
        })
    }

    fn place_of(self, path: &Path) -> PathAccess {
        let path = std::path::absolute(path).unwrap_or_default();
        for step in Vec::from_iter(path.ancestors()).into_iter().rev() {
            match fs::symlink_metadata(step) {
                Ok(entry) if entry.uid() == self.uid => return PathAccess::Own,
                Ok(entry) if entry.is_dir() && !self.may_enter(&entry) => {
                    return PathAccess::Closed;
                }
                Ok(_) | Err(_) => {}
            }
        }
        PathAccess::Open
    }

    /// Returns true if this user may enter another user's directory.
    fn may_enter(self, directory: &Metadata) -> bool {
        let is_member = directory.gid() == self.gid;
        let search_bit = if is_member { 0o010 } else { 0o001 };
        directory.mode() & search_bit != 0
    }

    /// Creates a directory if it is missing, and makes it this user's if it is empty. Does nothing to a link.
    fn take_if_empty(self, path: &Path) -> io::Result<()> {
        if fs::symlink_metadata(path).is_ok_and(|entry| !entry.is_dir()) {
            return Ok(());
        }
        if let Some(parent) = path.parent() {
            fs::create_dir_all(parent)?;
        }
        DirBuilder::new().recursive(true).mode(0o700).create(path)?;
        let flags = libc::O_DIRECTORY | libc::O_NOFOLLOW;
        let directory = File::options().read(true).custom_flags(flags).open(path)?;
        if fs::read_dir(path)?.next().is_none() {
            std::os::unix::fs::fchown(&directory, Some(self.uid), Some(self.gid))?;
        }
        Ok(())
    }
}

#[cfg(target_os = "linux")]
fn switch_to(owner: Owner, may_read_all: bool) -> io::Result<()> {
    use rustix::thread::{CapabilitySet, capabilities, set_capabilities, set_keep_capabilities};
    let mut kept = CapabilitySet::NET_BIND_SERVICE;
    kept.set(CapabilitySet::DAC_READ_SEARCH, may_read_all);
    set_keep_capabilities(true)?;
    set_ids(owner)?;
    let mut sets = capabilities(None)?;
    sets.permitted &= kept;
    sets.effective = sets.permitted;
    sets.inheritable = CapabilitySet::empty();
    Ok(set_capabilities(None, sets)?)
}

#[cfg(not(target_os = "linux"))]
fn switch_to(owner: Owner, _may_read_all: bool) -> io::Result<()> {
    set_ids(owner)
}

/// Gives all threads the owner's user and group, and no other groups.
#[expect(
    unsafe_code,
    reason = "only the C library changes the user of all threads"
)]
fn set_ids(Owner { uid, gid }: Owner) -> io::Result<()> {
    // SAFETY: the only pointer is to one group id, which outlives the call.
    let is_set = unsafe {
        libc::setgroups(1, &raw const gid) == 0 && libc::setgid(gid) == 0 && libc::setuid(uid) == 0
    };
    if !is_set {
        return Err(io::Error::last_os_error());
    }
    Ok(())
}
