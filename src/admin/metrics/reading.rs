//! A value that takes a while to find out. A scrape must answer also when a disk or a shard hangs: that is when it is needed.

use std::time::Duration;

use tokio::task::JoinHandle;

/// How long a scrape waits for a new value before it takes the last one.
const READING_WAIT: Duration = Duration::from_secs(1);

/// See the module. At most one task is finding out the value.
#[derive(Default)]
pub(super) struct Reading<T> {
    last: Option<T>,
    task: Option<JoinHandle<T>>,
}

impl<T> Reading<T> {
    /// The newest value; none before the first task has ended.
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
