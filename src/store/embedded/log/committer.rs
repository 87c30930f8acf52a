//! The store's threads, which all hubs share, and the group commit across hubs.
//!
//! ```text
//! append() -> the hub's queue -> write a batch to its segment -> sync -> advance the high-water mark
//!          -> pass the records to the tails -> reply to the callers of append()
//! ```
//!
//! One thread, the committer, serves the hubs whose durability is `sync`. In each round it writes one batch for
//! every hub that has appends. A batch that is alone in its round is synced in its segment. Several share one
//! sync of the journal.
//!
//! Whatever would hold up other hubs runs in a pool. The append pool syncs large batches, starts segments,
//! recycles the journal, and writes for hubs whose durability is `os`. The background pool runs the hubs'
//! commands, such as checkpoints and trims. Reads, and the opening and closing of logs, take a limited share of
//! Tokio's blocking pool.

use std::collections::VecDeque;
use std::sync::Arc;
use std::thread::JoinHandle;

use oncewire_protocol::wire::HubName;

use super::appender::{Commit, WorkQueues, WriteTurn};
use crate::store::StoreErrorCause;
use crate::store::embedded::directory::DataDirectory;
use crate::store::embedded::journal::Journal;
use crate::store::embedded::pool::contain_panic;
use crate::store::error::{Result, definite};

/// The number of threads in each of the two pools.
const POOL_THREADS: usize = 4;
/// A larger batch is synced in its segment, because writing it twice would cost more than a sync.
pub const JOURNALED_BATCH_BYTES_MAX: usize = 128 * 1024;
/// A round ends early with the batch that reaches this total size, in bytes.
const ROUND_BYTES_MAX: usize = 1024 * 1024;

/// The store's threads. Dropping it waits for them, so all logs must be closed by then.
pub struct Workers {
    pub queues: Arc<WorkQueues>,
    journal: Option<Arc<Journal>>,
    threads: Vec<JoinHandle<()>>,
    /// It stays locked until the threads have exited.
    directory: Arc<DataDirectory>,
}

impl Workers {
    /// Starts the threads.
    pub fn start(directory: Arc<DataDirectory>, journal: Option<Journal>) -> Result<Self> {
        let mut workers = Self {
            queues: Arc::default(),
            journal: journal.map(Arc::new),
            threads: Vec::new(),
            directory,
        };
        let journal = workers.journal.clone();
        workers.spawn("log-committer", move |queues| {
            while let Some(turns) = queues.turns.pop_all() {
                contain_panic(|| commit_turns(turns, journal.as_ref(), queues));
            }
        })?;
        for _ in 0..POOL_THREADS {
            workers.spawn("log-appends", |queues| queues.append_pool.run())?;
            workers.spawn("log-background", |queues| queues.background_pool.run())?;
        }
        Ok(workers)
    }

    fn spawn(&mut self, name: &str, run: impl FnOnce(&WorkQueues) + Send + 'static) -> Result<()> {
        let queues = Arc::clone(&self.queues);
        let builder = std::thread::Builder::new().name(name.to_owned());
        let thread = builder.spawn(move || run(&queues)).map_err(|error| {
            definite(StoreErrorCause::Io(format!(
                "cannot spawn a thread: {error}"
            )))
        })?;
        self.threads.push(thread);
        Ok(())
    }

    /// Returns the journal, unless there was no space for one.
    pub fn journal(&self) -> Option<Arc<Journal>> {
        self.journal.clone()
    }

    /// See [`Journal::finish_replay`].
    pub fn finish_replay(&self, hub: &HubName) -> Result<()> {
        match &self.journal {
            Some(journal) => journal.finish_replay(&self.directory, hub),
            None => Ok(()),
        }
    }

    /// Empties the journal, so that the next start has nothing to replay. Blocks the calling thread.
    pub fn empty_journal(&self) {
        if let Some(journal) = &self.journal {
            journal.empty();
        }
    }
}

impl Drop for Workers {
    fn drop(&mut self) {
        self.queues.turns.close();
        self.queues.append_pool.close();
        self.queues.background_pool.close();
        for thread in self.threads.drain(..) {
            // This can't fail, because the threads catch their own panics.
            let _ = thread.join();
        }
        self.empty_journal();
    }
}

/// Commits one batch for each turn, in as few rounds as their size allows.
fn commit_turns(
    mut turns: VecDeque<WriteTurn>,
    journal: Option<&Arc<Journal>>,
    queues: &WorkQueues,
) {
    while !turns.is_empty() {
        let mut commits = Vec::with_capacity(turns.len());
        let mut bytes = 0;
        while bytes < ROUND_BYTES_MAX
            && let Some(turn) = turns.pop_front()
        {
            if let Some(commit) = turn.write() {
                bytes += commit.entry.batch.len();
                commits.push(commit);
            }
        }
        let is_alone = commits.len() == 1 && turns.is_empty();
        if is_alone {
            commits.remove(0).sync();
        } else {
            sync_together(commits, journal, queues);
        }
    }
}

/// Completes commits with one sync of the journal. Those that it can't take are synced in the append pool.
fn sync_together(mut commits: Vec<Commit>, journal: Option<&Arc<Journal>>, queues: &WorkQueues) {
    let pool = &queues.append_pool;
    let needs_own_sync = |commit: &mut Commit| {
        !commit.may_use_journal() || commit.entry.batch.len() > JOURNALED_BATCH_BYTES_MAX
    };
    for commit in commits.extract_if(.., needs_own_sync) {
        pool.spawn(|| commit.sync());
    }
    if commits.is_empty() {
        return;
    }
    let batches = Vec::from_iter(commits.iter().map(|commit| (&commit.entry, &commit.syncer)));
    let is_durable = journal.is_some_and(|journal| journal.commit(&batches, pool));
    for commit in commits {
        if is_durable {
            commit.complete();
        } else {
            pool.spawn(|| commit.sync());
        }
    }
}
