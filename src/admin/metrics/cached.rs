//! Caches a metric that is slow to collect, so that a scrape still succeeds while a disk or a hub hangs.

use std::time::Duration;

use tokio::task::JoinHandle;

/// Time a scrape waits for a new value before it falls back to the previous one.
const COLLECT_TIMEOUT: Duration = Duration::from_secs(1);

/// The last collected value, and the task collecting the next one. At most one task runs at a time.
#[derive(Default)]
pub(super) struct CachedMetric<T> {
    last_value: Option<T>,
    task: Option<JoinHandle<T>>,
}

impl<T> CachedMetric<T> {
    /// Calls `spawn_task` unless a task is already running, and waits up to `COLLECT_TIMEOUT` for the task's
    /// value. On a timeout, the task keeps running and the previous value is returned. Returns `None` if no
    /// task has finished yet, or the last one to finish panicked or was cancelled.
    pub(super) async fn get(&mut self, spawn_task: impl FnOnce() -> JoinHandle<T>) -> Option<&T> {
        if let Some(finished_task) = self.task.take_if(|task| task.is_finished()) {
            self.last_value = finished_task.await.ok();
        }
        let task = self.task.get_or_insert_with(spawn_task);
        if let Ok(value) = tokio::time::timeout(COLLECT_TIMEOUT, task).await {
            self.last_value = value.ok();
            self.task = None;
        }
        self.last_value.as_ref()
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::sleep;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_slow_collection_is_not_started_twice_and_the_last_value_is_returned() {
        let mut metric = CachedMetric::default();
        let task = |value, timeouts: u32| {
            move || {
                tokio::spawn(async move {
                    sleep(COLLECT_TIMEOUT * timeouts).await;
                    value
                })
            }
        };
        assert_eq!(metric.get(task(1, 0)).await, Some(&1));
        assert_eq!(metric.get(task(2, 3)).await, Some(&1));
        assert_eq!(metric.get(task(3, 0)).await, Some(&1));
        sleep(COLLECT_TIMEOUT * 2).await;
        assert_eq!(metric.get(task(4, 3)).await, Some(&2));
    }
}
