//! Caches a metric that is slow to collect, so that a scrape still succeeds while a disk or a shard hangs.

use std::time::Duration;

use tokio::task::JoinHandle;

/// Time a scrape waits for a new value before it falls back to the previous one.
const READING_WAIT: Duration = Duration::from_secs(1);

/// The last collected value, and the task collecting the next one. At most one task runs at a time.
#[derive(Default)]
pub(super) struct Reading<T> {
    last: Option<T>,
    task: Option<JoinHandle<T>>,
}

impl<T> Reading<T> {
    /// Calls `begin` unless a task is already running, waits up to `READING_WAIT`, and returns the newest
    /// value. Returns `None` if no task has finished yet, or the last one failed.
    pub(super) async fn get(&mut self, begin: impl FnOnce() -> JoinHandle<T>) -> Option<&T> {
        if let Some(late) = self.task.take_if(|task| task.is_finished()) {
            self.last = late.await.ok();
        }
        if let Ok(value) = tokio::time::timeout(READING_WAIT, self.task.get_or_insert_with(begin)).await {
            (self.last, self.task) = (value.ok(), None);
        }
        self.last.as_ref()
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::sleep;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_slow_reading_is_not_begun_twice_and_the_last_value_stands_in() {
        let mut reading = Reading::default();
        let task = |value, waits: u32| {
            move || {
                tokio::spawn(async move {
                    sleep(READING_WAIT * waits).await;
                    value
                })
            }
        };
        assert_eq!(reading.get(task(1, 0)).await, Some(&1));
        assert_eq!(reading.get(task(2, 3)).await, Some(&1));
        assert_eq!(reading.get(task(3, 0)).await, Some(&1));
        sleep(READING_WAIT * 2).await;
        assert_eq!(reading.get(task(4, 3)).await, Some(&2));
    }
}
