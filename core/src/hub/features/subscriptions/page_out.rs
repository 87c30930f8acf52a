//! Moves all backlogs of a hub from the log into pages, without appending a record. The hub can then do without its log.

use std::collections::BTreeSet;

use super::paging::{ExtentRun, JOB_BYTES_MAX, JOB_PAGES_MAX, PageWriter, Task};
use super::read::{BacklogRead, Waiting};
use crate::hub::features::HubState;
use crate::log::{BootId, Extent, ExtentId, LogEpoch, Offset, Page, PageId, Paged};

/// The progress of that move. Alternate between `next_read` and `on_read`, until there is nothing left to read.
#[derive(Debug)]
pub struct PageOut {
    epoch: LogEpoch,
    next_id: PageId,
    /// What the read in flight is for.
    task: Option<Task>,
}

impl PageOut {
    /// Starts the move in a hub whose log has this `epoch`. `boot` must be random.
    pub fn new(state: &mut HubState, epoch: LogEpoch, boot: BootId) -> Self {
        // The records of an extent that was marked as lost may have been put back.
        for (subscription, extent) in extents_in_log(state) {
            set_lost(state, subscription, extent.id, false);
        }
        let next_id = PageId {
            planned_at: state.applied().unwrap_or_default(),
            boot,
            number: 0,
        };
        Self {
            epoch,
            next_id,
            task: None,
        }
    }

    /// Returns a read of the oldest extents in the log, or `None` if all that are left are lost.
    pub fn next_read(&mut self, state: &HubState) -> Option<BacklogRead> {
        let mut runs = Vec::new();
        let mut bytes = 0;
        for (id, extent) in extents_in_log(state) {
            let backlog = &state.subscriptions.by_id(id)?.backlog;
            if bytes >= JOB_BYTES_MAX || runs.len() >= JOB_PAGES_MAX {
                break;
            }
            if backlog.is_lost(&extent) {
                continue;
            }
            if backlog.is_import(&extent) {
                return self.read_import(state, id, &extent);
            }
            bytes += extent.needed_bytes();
            runs.push(ExtentRun {
                subscription: id,
                extents: vec![extent],
                bytes: extent.needed_bytes(),
            });
        }
        if runs.is_empty() {
            return None;
        }
        runs.sort_by_key(|run| run.subscription);
        let read = ExtentRun::read_all(&runs, state, self.epoch);
        self.task = Some(Task::Copy(runs));
        Some(read)
    }

    fn read_import(
        &mut self,
        state: &HubState,
        id: Offset,
        import: &Extent,
    ) -> Option<BacklogRead> {
        let subscription = state.subscriptions.by_id(id)?;
        let waiting = Waiting {
            from: import.id.first,
            to: import.id.last,
            count: None,
        };
        let mut read = BacklogRead::new(state, self.epoch, JOB_BYTES_MAX as usize);
        read.add(state, subscription, import.id, Some(waiting), &[]);
        self.task = Some(Task::Import {
            subscription: id,
            last: import.id.last,
        });
        Some(read)
    }

    /// Takes the last read, which must have been served to its end. Returns the pages that replace its extents. An
    /// extent that lacks items stays in the log, and is marked as lost.
    pub fn on_read(&mut self, state: &mut HubState, mut read: BacklogRead) -> Vec<Page> {
        let mut lost = BTreeSet::new();
        for (subscription, id) in read.lost_extents() {
            set_lost(state, subscription, id, true);
            lost.insert((subscription, id.first));
        }
        let mut writer = PageWriter::new(self.next_id);
        let mut import = None;
        match self.task.take() {
            Some(Task::Copy(mut runs)) => {
                runs.retain(|run| !lost.contains(&(run.subscription, run.extents[0].id.first)));
                writer.add_runs(&runs, &mut read);
            }
            Some(Task::Import { subscription, last }) if lost.is_empty() => {
                import = Some(writer.add_import(state, subscription, last, &mut read));
            }
            Some(Task::Import { .. }) | None => {}
        }
        self.next_id = writer.next_id;
        let planned_at = self.next_id.planned_at;
        let paged = Paged {
            planned_at,
            pages: writer.entries,
            import,
        };
        state.subscriptions.commit_pages(planned_at, &paged);
        writer.pages
    }
}

/// Returns the extents that are in the log, oldest first, each with the id of its subscription.
fn extents_in_log(state: &HubState) -> Vec<(Offset, Extent)> {
    let mut extents = Vec::new();
    for subscription in state.subscriptions.iter() {
        for extent in subscription.backlog.in_log() {
            extents.push((subscription.created(), *extent));
        }
    }
    extents.sort_by_key(|(_, extent)| extent.id.first);
    extents
}

fn set_lost(state: &mut HubState, subscription: Offset, extent: ExtentId, is_lost: bool) {
    let subscriptions = &mut state.subscriptions;
    subscriptions.update_by_id(subscription, |found| {
        found.backlog.set_lost(extent, is_lost);
    });
}
