//! The storage in which a client keeps its session between processes.

use std::fs::{self, DirBuilder, File, TryLockError};
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};

/// Holds one value: the client's session, its groups, its outstanding requests, and how far its messages are
/// processed.
///
/// The value is opaque, and contains the secret that resumes the session. Only one client may use a store at
/// a time. The methods may block, because the client calls them on tokio's blocking threads. If the client's
/// state changes while `save` is running, the next call of `save` includes all of those changes.
pub trait Store: Send + 'static {
    /// Returns the value that was saved last, or `None` if there is none.
    ///
    /// # Errors
    /// An error makes [`Builder::connect`](crate::Builder::connect) fail.
    fn load(&mut self) -> io::Result<Option<Vec<u8>>>;

    /// Replaces the value. It must be durable when this returns, and a crash must leave either the old value
    /// or the new one.
    ///
    /// # Errors
    /// After an error, the client reports [`Event::StoreFailed`](crate::Event::StoreFailed) and tries again.
    fn save(&mut self, value: &[u8]) -> io::Result<()>;
}

const LOCK_FILE: &str = "lock";
const VALUE_FILE: &str = "session";
/// The temporary file to which a new value is written. It is then renamed to `VALUE_FILE`. With the random names of a
/// `NamedTempFile`, each crash during a write would leave a copy of the unsent messages behind.
const NEW_VALUE_FILE: &str = "session.new";

/// A store in a directory. It survives a power failure, at the price of two syncs per write.
#[derive(Debug)]
pub struct FileStore {
    directory: PathBuf,
    /// The file whose lock keeps other clients out of the directory. The operating system releases the lock
    /// after a crash.
    lock: File,
}

impl FileStore {
    /// Opens the store in `directory`, and locks it until the store is dropped. Creates the directory if it
    /// is missing. On Unix, the store's files are readable only by the user who created them.
    ///
    /// # Errors
    /// Fails with [`io::ErrorKind::ResourceBusy`] if the store is open elsewhere, and on I/O errors.
    pub fn open(directory: impl AsRef<Path>) -> io::Result<Self> {
        let directory = std::path::absolute(directory)?;
        let missing_count = directory
            .ancestors()
            .take_while(|path| !path.exists())
            .count();
        DirBuilder::new().recursive(true).create(&directory)?;
        for parent in directory.ancestors().skip(1).take(missing_count) {
            sync_directory(parent)?;
        }
        let lock = create_private(&directory.join(LOCK_FILE))?;
        match lock.try_lock() {
            Ok(()) => Ok(Self { directory, lock }),
            Err(TryLockError::Error(error)) => Err(error),
            Err(TryLockError::WouldBlock) => {
                let text = format!(
                    "another client is using the store in {}",
                    directory.display()
                );
                Err(io::Error::new(io::ErrorKind::ResourceBusy, text))
            }
        }
    }
}

impl Drop for FileStore {
    /// Unlocks explicitly. Closing the file would not release the lock while a child process that is just
    /// starting holds a copy of the file descriptor.
    fn drop(&mut self) {
        let _ = self.lock.unlock();
    }
}

impl Store for FileStore {
    fn load(&mut self) -> io::Result<Option<Vec<u8>>> {
        match fs::read(self.directory.join(VALUE_FILE)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            result => result.map(Some),
        }
    }

    fn save(&mut self, value: &[u8]) -> io::Result<()> {
        let new_path = self.directory.join(NEW_VALUE_FILE);
        let mut file = create_private(&new_path)?;
        file.write_all(value)?;
        file.sync_all()?;
        fs::rename(new_path, self.directory.join(VALUE_FILE))?;
        sync_directory(&self.directory)
    }
}

/// Creates or truncates a file, and opens it for writing. On Unix, only the current user may access a new
/// file.
fn create_private(path: &Path) -> io::Result<File> {
    let mut options = File::options();
    #[cfg(unix)]
    std::os::unix::fs::OpenOptionsExt::mode(&mut options, 0o600);
    options.write(true).create(true).truncate(true).open(path)
}

/// Makes the directory's entries durable. Does nothing on systems other than Unix, which can't open a
/// directory as a file.
fn sync_directory(path: &Path) -> io::Result<()> {
    if cfg!(unix) {
        File::open(path)?.sync_all()
    } else {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_store_has_one_owner_at_a_time() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("a/b");
        let mut first = FileStore::open(&path).unwrap();
        assert_eq!(first.load().unwrap(), None);
        first.save(b"value").unwrap();
        assert_eq!(
            FileStore::open(&path).unwrap_err().kind(),
            io::ErrorKind::ResourceBusy
        );
        drop(first);
        assert_eq!(
            FileStore::open(&path).unwrap().load().unwrap().unwrap(),
            b"value"
        );
    }

    #[test]
    fn an_interrupted_write_leaves_the_old_value() {
        let directory = tempfile::tempdir().unwrap();
        let mut store = FileStore::open(directory.path()).unwrap();
        store.save(b"old").unwrap();
        fs::write(
            directory.path().join(NEW_VALUE_FILE),
            b"half of a long value",
        )
        .unwrap();
        assert_eq!(store.load().unwrap().unwrap(), b"old");
        store.save(b"new").unwrap();
        assert_eq!(store.load().unwrap().unwrap(), b"new");
        let file_count = fs::read_dir(directory.path()).unwrap().count();
        assert_eq!(file_count, [LOCK_FILE, VALUE_FILE].len());
    }

    #[test]
    #[cfg(unix)]
    fn only_the_owner_can_read_the_value() {
        use std::os::unix::fs::PermissionsExt as _;
        let directory = tempfile::tempdir().unwrap();
        FileStore::open(directory.path())
            .unwrap()
            .save(b"secret")
            .unwrap();
        let mode = fs::metadata(directory.path().join(VALUE_FILE))
            .unwrap()
            .permissions()
            .mode();
        assert_eq!(mode & 0o077, 0);
    }
}
