//! A model of what a power failure leaves of unsynced changes. Any subset of them survives:
//!
//! * Each block of a file has any of the contents that it has had since the file's last sync.
//! * Independently of that, the file has any of its lengths since then.
//! * Each creation, removal and renaming since the last sync of its directory has happened or not. A lost
//!   directory takes its contents with it.
//!
//! A sync that fails may also drop the unsynced writes, as Linux does. Reads still show them, and later syncs
//! succeed without storing them.
//!
//! The files are real, and show all changes. What exists before the model first sees it counts as synced.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use rand::RngExt as _;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;

/// A sector, and a page of memory.
const BLOCK_BYTES: [usize; 2] = [512, 4096];

/// The chance that an unsynced change of each kind survives.
#[derive(Debug, Clone, Copy)]
pub(super) struct Survival {
    pub(super) blocks: f64,
    pub(super) lengths: f64,
    pub(super) names: f64,
}

impl Survival {
    pub(super) const NONE: Self = Self {
        blocks: 0.0,
        lengths: 0.0,
        names: 0.0,
    };

    pub(super) const ALL: Self = Self {
        blocks: 1.0,
        lengths: 1.0,
        names: 1.0,
    };

    pub(super) fn random(random: &mut StdRng) -> Self {
        let mut chance = || *[0.0, 0.3, 0.5, 0.9, 1.0].choose(random).unwrap();
        Self {
            blocks: chance(),
            lengths: chance(),
            names: chance(),
        }
    }
}

#[derive(Debug, Default)]
pub(super) struct PageCache {
    inodes: Vec<Inode>,
    /// The current names of the files that the model has seen.
    names: BTreeMap<PathBuf, InodeId>,
    /// The unsynced changes to directories, oldest first. The parts of each are atomic.
    name_changes: Vec<Vec<NameChange>>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct InodeId(usize);

#[derive(Debug, Default)]
struct Inode {
    synced: Vec<u8>,
    unsynced: Vec<Change>,
    has_dropped_writes: bool,
}

#[derive(Debug)]
pub(super) enum Change {
    Write(usize, Vec<u8>),
    SetLen(usize),
}

#[derive(Debug)]
struct NameChange {
    path: PathBuf,
    before: Node,
    after: Node,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Node {
    Missing,
    Directory,
    File(InodeId),
}

/// Call the methods for changes to directories before making the real change.
impl PageCache {
    /// Returns the inode of an existing file.
    pub(super) fn inode(&mut self, path: &Path) -> InodeId {
        if let Some(id) = self.names.get(path) {
            return *id;
        }
        let id = self.add_inode(fs::read(path).unwrap());
        self.names.insert(path.to_owned(), id);
        id
    }

    pub(super) fn create_file(&mut self, path: &Path) -> InodeId {
        if let Node::File(id) = self.node(path) {
            self.change(id, Change::SetLen(0));
            return id;
        }
        let id = self.add_inode(Vec::new());
        self.change_names(&[(path, Node::File(id))]);
        id
    }

    pub(super) fn create_directory(&mut self, path: &Path) {
        for missing in path.ancestors().take_while(|path| !path.exists()) {
            self.change_names(&[(missing, Node::Directory)]);
        }
    }

    pub(super) fn remove(&mut self, path: &Path) {
        self.change_names(&[(path, Node::Missing)]);
    }

    pub(super) fn rename(&mut self, from: &Path, to: &Path) {
        let node = self.node(from);
        self.change_names(&[(from, Node::Missing), (to, node)]);
    }

    pub(super) fn change(&mut self, id: InodeId, change: Change) {
        self.inodes[id.0].unsynced.push(change);
    }

    pub(super) fn sync_file(&mut self, id: InodeId) {
        let Inode {
            synced, unsynced, ..
        } = &mut self.inodes[id.0];
        for change in unsynced.drain(..) {
            change.apply(synced);
        }
    }

    pub(super) fn drop_writes(&mut self, id: InodeId) {
        let inode = &mut self.inodes[id.0];
        inode.has_dropped_writes = true;
        inode
            .unsynced
            .retain(|change| matches!(change, Change::SetLen(_)));
    }

    pub(super) fn sync_directory(&mut self, directory: &Path) {
        for parts in std::mem::take(&mut self.name_changes) {
            let NameChange { path, after, .. } = &parts[0];
            if path.parent() != Some(directory) {
                self.name_changes.push(parts);
            } else if *after == Node::Missing {
                self.name_changes
                    .retain(|earlier| !earlier[0].path.starts_with(path));
            }
        }
    }

    /// Changes the real files to what survives a power failure. Returns the number of blocks, lengths and
    /// changes to directories that were lost.
    pub(super) fn lose_unsynced(self, survival: Survival, random: &mut StdRng) -> usize {
        let mut lost = 0;
        let mut nodes = BTreeMap::new();
        for parts in &self.name_changes {
            let survives = random.random_bool(survival.names);
            lost += usize::from(!survives);
            for part in parts {
                let node = nodes.entry(&part.path).or_insert(part.before);
                if survives {
                    *node = part.after;
                }
            }
        }
        for (path, id) in &self.names {
            let inode = &self.inodes[id.0];
            if inode.has_dropped_writes || !inode.unsynced.is_empty() {
                nodes.entry(path).or_insert(Node::File(*id));
            }
        }
        // A directory comes before its contents.
        for (path, node) in nodes {
            if !path.parent().unwrap().exists() {
                continue;
            }
            if path.is_file() {
                fs::remove_file(path).unwrap();
            }
            match node {
                Node::Missing if path.exists() => fs::remove_dir_all(path).unwrap(),
                Node::Missing => {}
                Node::Directory => fs::create_dir_all(path).unwrap(),
                Node::File(id) => {
                    let bytes = self.inodes[id.0].survivor(survival, random, &mut lost);
                    fs::write(path, bytes).unwrap();
                }
            }
        }
        lost
    }

    fn add_inode(&mut self, synced: Vec<u8>) -> InodeId {
        self.inodes.push(Inode {
            synced,
            ..Inode::default()
        });
        InodeId(self.inodes.len() - 1)
    }

    fn node(&mut self, path: &Path) -> Node {
        if path.is_dir() {
            Node::Directory
        } else if path.exists() {
            Node::File(self.inode(path))
        } else {
            Node::Missing
        }
    }

    fn change_names(&mut self, changes: &[(&Path, Node)]) {
        let mut parts = Vec::new();
        for &(path, after) in changes {
            let before = self.node(path);
            let path = path.to_owned();
            match after {
                Node::File(id) => self.names.insert(path.clone(), id),
                Node::Missing | Node::Directory => self.names.remove(&path),
            };
            parts.push(NameChange {
                path,
                before,
                after,
            });
        }
        self.name_changes.push(parts);
    }
}

impl Inode {
    /// Returns a content that the disk may have.
    fn survivor(&self, survival: Survival, random: &mut StdRng, lost: &mut usize) -> Vec<u8> {
        let block_bytes = *BLOCK_BYTES.choose(random).unwrap();
        let mut current = self.synced.clone();
        let mut stored = self.synced.clone();
        let mut stored_len = stored.len();
        for change in &self.unsynced {
            let old_len = current.len();
            let changed = change.apply(&mut current);
            stored.extend(vec![0; current.len().saturating_sub(stored.len())]);
            for block in changed.start / block_bytes..changed.end.div_ceil(block_bytes) {
                if !random.random_bool(survival.blocks) {
                    *lost += 1;
                    continue;
                }
                let start = block * block_bytes;
                let end = stored.len().min(start + block_bytes);
                let kept_end = current.len().clamp(start, end);
                stored[kept_end..end].fill(0);
                if start < kept_end {
                    stored[start..kept_end].copy_from_slice(&current[start..kept_end]);
                }
            }
            if current.len() != old_len {
                if random.random_bool(survival.lengths) {
                    stored_len = current.len();
                } else {
                    *lost += 1;
                }
            }
        }
        stored.truncate(stored_len);
        stored
    }
}

impl Change {
    /// Returns the range that was written or cut off.
    fn apply(&self, content: &mut Vec<u8>) -> std::ops::Range<usize> {
        let old_len = content.len();
        let mut grow_to = |len: usize| content.extend(vec![0; len.saturating_sub(old_len)]);
        match self {
            Self::Write(offset, bytes) => {
                let range = *offset..offset + bytes.len();
                grow_to(range.end);
                content[range.clone()].copy_from_slice(bytes);
                range
            }
            Self::SetLen(len) => {
                grow_to(*len);
                content.truncate(*len);
                if *len < old_len { *len..old_len } else { 0..0 }
            }
        }
    }
}
