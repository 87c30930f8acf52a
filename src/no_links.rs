//! File operations that follow no symbolic link below a directory, the `root`. The root's own path may have links.
//!
//! A command that root runs may read more than the user who owns a data directory or a backup, and that user can put a
//! link anywhere in it, at any time. So a path is opened one name at a time, each relative to the open directory before
//! it, and the kernel refuses a link in the same call that would use it.
//!
//! Each `path` must start with `root`. All functions fail if it does not, or if a directory on the way is a link.

use std::ffi::{OsStr, OsString};
use std::fs::{DirBuilder, File};
use std::io::{self, Read as _};
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::{DirBuilderExt as _, FileTypeExt as _, MetadataExt as _};
use std::path::{Component, Path};

use rustix::fs::{AtFlags, Dir, FileType, Mode, OFlags};
use rustix::io::{Errno, retry_on_intr};
use rustix::process::geteuid;

const DIRECTORY_FLAGS: OFlags = OFlags::RDONLY.union(OFlags::DIRECTORY);

/// Opens a file, unless it is a symbolic link, a named pipe, or a hard link to a file that belongs neither to this Unix
/// user nor to the owner of its directory. Only this user can access a file that `flags` create.
pub fn open(root: &Path, path: &Path, flags: OFlags) -> io::Result<File> {
    let (parent, name) = open_parent(root, path)?;
    // Without this flag, opening a named pipe waits for its other end. It has no effect on a regular file's reads and writes.
    let file = File::from(open_entry(&parent, name, flags | OFlags::NONBLOCK)?);
    let entry = file.metadata()?;
    let name = name.display();
    if entry.file_type().is_fifo() {
        return Err(io::Error::other(format!("{name} is a named pipe")));
    }
    // A repair makes hard links, and so does `cp -l`, but only to the owner's files.
    if entry.nlink() > 1
        && entry.uid() != geteuid().as_raw()
        && entry.uid() != File::from(parent).metadata()?.uid()
    {
        let message = format!("{name} is a hard link to another user's file");
        return Err(io::Error::other(message));
    }
    Ok(file)
}

/// Returns the content of a file, unless it is a link.
pub fn read(root: &Path, path: &Path) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    open(root, path, OFlags::RDONLY)?.read_to_end(&mut bytes)?;
    Ok(bytes)
}

/// Opens a directory, which may be the root.
pub fn open_directory(root: &Path, path: &Path) -> io::Result<OwnedFd> {
    walk(root, &names_below(root, path)?)
}

/// Returns the names in a directory, in no particular order.
pub fn list(root: &Path, path: &Path) -> io::Result<Vec<OsString>> {
    let mut names = Vec::new();
    for entry in Dir::new(open_directory(root, path)?)? {
        let entry = entry?;
        let name = OsStr::from_bytes(entry.file_name().to_bytes());
        if name != "." && name != ".." {
            names.push(name.to_owned());
        }
    }
    Ok(names)
}

/// Creates a directory and its missing parents, accessible only to this Unix user. The root is created only if `path`
/// is the root.
pub fn create_directory(root: &Path, path: &Path) -> io::Result<()> {
    let names = names_below(root, path)?;
    if names.is_empty() {
        return DirBuilder::new().recursive(true).mode(0o700).create(root);
    }
    let mut directory = walk(root, &[])?;
    for name in names {
        directory = match open_entry(&directory, name, DIRECTORY_FLAGS) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                match rustix::fs::mkdirat(&directory, name, Mode::RWXU) {
                    Ok(()) | Err(Errno::EXIST) => open_entry(&directory, name, DIRECTORY_FLAGS)?,
                    Err(error) => return Err(error.into()),
                }
            }
            outcome => outcome?,
        };
    }
    Ok(())
}

/// Renames a file, or a link itself.
pub fn rename(root: &Path, from: &Path, to: &Path) -> io::Result<()> {
    let (from_parent, from_name) = open_parent(root, from)?;
    let (to_parent, to_name) = open_parent(root, to)?;
    rustix::fs::renameat(from_parent, from_name, to_parent, to_name)?;
    Ok(())
}

/// Gives a file, or a link itself, a second name.
pub fn hard_link(root: &Path, from: &Path, to: &Path) -> io::Result<()> {
    let (from_parent, from_name) = open_parent(root, from)?;
    let (to_parent, to_name) = open_parent(root, to)?;
    rustix::fs::linkat(from_parent, from_name, to_parent, to_name, AtFlags::empty())?;
    Ok(())
}

/// Removes a file, or a link itself.
pub fn remove_file(root: &Path, path: &Path) -> io::Result<()> {
    let (parent, name) = open_parent(root, path)?;
    Ok(rustix::fs::unlinkat(parent, name, AtFlags::empty())?)
}

/// Removes an empty directory.
pub fn remove_directory(root: &Path, path: &Path) -> io::Result<()> {
    let (parent, name) = open_parent(root, path)?;
    Ok(rustix::fs::unlinkat(parent, name, AtFlags::REMOVEDIR)?)
}

/// Removes a directory with all that is in it.
pub fn remove_tree(root: &Path, path: &Path) -> io::Result<()> {
    for name in list(root, path)? {
        let entry = path.join(&name);
        if file_type(&open_directory(root, path)?, &name) == Some(FileType::Directory) {
            remove_tree(root, &entry)?;
        } else {
            remove_file(root, &entry)?;
        }
    }
    remove_directory(root, path)
}

/// Returns the error for a link with this name.
pub fn link_error(name: &OsStr) -> io::Error {
    let name = name.display();
    io::Error::other(format!(
        "{name} is a symbolic link, and Oncewire follows none inside a data directory or a backup"
    ))
}

/// Opens the directory that has `path`. Also returns the name in it.
fn open_parent<'a>(root: &Path, path: &'a Path) -> io::Result<(OwnedFd, &'a OsStr)> {
    let mut names = names_below(root, path)?;
    let name = names.pop().ok_or_else(|| outside_error(root))?;
    Ok((walk(root, &names)?, name))
}

/// Opens the directory to which `names` lead from the root.
fn walk(root: &Path, names: &[&OsStr]) -> io::Result<OwnedFd> {
    let flags = DIRECTORY_FLAGS | OFlags::CLOEXEC;
    let mut directory = retry_on_intr(|| rustix::fs::open(root, flags, Mode::empty()))?;
    for name in names {
        directory = open_entry(&directory, name, DIRECTORY_FLAGS)?;
    }
    Ok(directory)
}

fn open_entry(directory: &OwnedFd, name: &OsStr, flags: OFlags) -> io::Result<OwnedFd> {
    let flags = flags | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let mode = Mode::RUSR | Mode::WUSR;
    match retry_on_intr(|| rustix::fs::openat(directory, name, flags, mode)) {
        Ok(entry) => Ok(entry),
        // The system's own error would speak of a loop, or of something that is not a directory.
        Err(_) if file_type(directory, name) == Some(FileType::Symlink) => Err(link_error(name)),
        Err(error) => Err(error.into()),
    }
}

fn file_type(directory: &OwnedFd, name: &OsStr) -> Option<FileType> {
    let stat = rustix::fs::statat(directory, name, AtFlags::SYMLINK_NOFOLLOW).ok()?;
    Some(FileType::from_raw_mode(stat.st_mode))
}

/// Returns the names that lead from the root to `path`.
fn names_below<'a>(root: &Path, path: &'a Path) -> io::Result<Vec<&'a OsStr>> {
    let relative = path.strip_prefix(root).map_err(|_| outside_error(root))?;
    let mut names = Vec::new();
    for component in relative.components() {
        let Component::Normal(name) = component else {
            return Err(outside_error(root));
        };
        names.push(name);
    }
    Ok(names)
}

fn outside_error(root: &Path) -> io::Error {
    io::Error::other(format!("it is not inside {}", root.display()))
}
