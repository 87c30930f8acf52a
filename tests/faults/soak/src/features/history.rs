//! Late joiners and REST readers of a group with history, to which one session publishes 0, 1, 2 and so on.
//!
//! The group's history buffer is small, so that readers often ask for messages at its edge. REST pages reach
//! further back, into the retained log.

use std::cell::{Cell, RefCell};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use futures_util::future::try_join_all;
use oncewire_harness::hang_timeout;
use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep, timeout};

use super::session::{Session, outcome};
use super::{FeatureCounts, FeatureRun, STEP_TIMEOUT};
use crate::connection::Stage;
use crate::rest::read_history;

pub const HUB: &str = "history";
/// The number of messages in a group's history buffer.
const BUFFERED: u64 = 40;
/// The log retention. It is short, so that the log is trimmed during a run.
const RETENTION: Duration = Duration::from_secs(60);
/// The number of live messages that a joiner checks after the rewound ones.
const LIVE_MESSAGES: u64 = 3;

/// Returns the hub's section of the gateway's configuration file.
pub fn configuration() -> String {
    format!(
        "[hubs.{HUB}]\nsession_retention_seconds = 600\nlog_retention_seconds = {}\n\
         [[hubs.{HUB}.history]]\ngroups = \"**\"\nmessages_max = {BUFFERED}\nseconds = 86400\n",
        RETENTION.as_secs()
    )
}

#[derive(Debug, Clone, Copy)]
enum Reader {
    /// Joins with the last few messages.
    ByCount,
    /// Joins from the position of an acknowledged message.
    ByPosition,
    /// Reads REST pages from such a position.
    Pages,
}

/// An acknowledged message whose ack had a position.
#[derive(Clone)]
struct Mark {
    number: u64,
    position: String,
    /// A time before the message was published.
    sent_at: Instant,
}

/// The publisher's progress, against which the readers check what they get.
struct Feed<'a> {
    run: &'a FeatureRun,
    group: &'a str,
    /// The number of messages that may have been published.
    sent: Cell<u64>,
    /// The number of messages that have certainly been published.
    acknowledged: Cell<u64>,
    marks: RefCell<Vec<Mark>>,
    counts: RefCell<FeatureCounts>,
}

/// Runs the publisher and the readers in `group` until the stage is `Heal`.
pub async fn run(run: &FeatureRun, group: &str) -> Result<FeatureCounts> {
    let (sent, acknowledged, marks, counts) = Default::default();
    let feed = Feed {
        run,
        group,
        sent,
        acknowledged,
        marks,
        counts,
    };
    let readers =
        [Reader::ByCount, Reader::ByPosition, Reader::Pages].map(|reader| feed.read(reader));
    tokio::select! {
        result = feed.publish() => result.context("history publisher")?,
        result = try_join_all(readers) => drop(result?),
    }
    Ok(feed.counts.take())
}

impl Feed<'_> {
    /// Publishes until it fails.
    async fn publish(&self) -> Result<()> {
        let mut random = SmallRng::seed_from_u64(self.run.seed);
        let mut session = self.session(&mut random);
        loop {
            let number = self.sent.replace(self.sent.get() + 1);
            let sent_at = Instant::now();
            let request = json!({
                "type": "sendToGroup", "group": self.group, "ackId": number, "dataType": "text",
                "data": number.to_string(),
            });
            let ack = session.request(request).await?;
            ensure!(["ok", "Duplicate"].contains(&outcome(&ack)), "{ack}");
            if let Some(position) = ack["position"].as_str() {
                self.marks.borrow_mut().push(Mark {
                    number,
                    position: position.to_owned(),
                    sent_at,
                });
            } else {
                ensure!(
                    outcome(&ack) == "Duplicate",
                    "an ack without a position: {ack}"
                );
            }
            self.acknowledged.set(number + 1);
            sleep(self.run.pause(&mut random) / 8).await;
        }
    }

    /// Repeats the reader's check until the stage is `Heal`, and once more afterwards.
    async fn read(&self, reader: Reader) -> Result<()> {
        let mut random = SmallRng::seed_from_u64(!self.run.seed ^ reader as u64);
        loop {
            sleep(self.run.pause(&mut random)).await;
            let is_last = *self.run.stage.borrow() == Stage::Heal;
            let reach = BUFFERED * if random.random() { 2 } else { 8 };
            let back = random.random_range(0..reach);
            let mark = {
                let marks = self.marks.borrow();
                marks
                    .get(marks.len().saturating_sub(back as usize + 1))
                    .cloned()
            };
            let Some(mark) = mark else { continue };
            let check = async {
                match reader {
                    Reader::ByCount => self.join(Rewind::Last(back / 4 + 1), &mut random).await,
                    Reader::ByPosition => self.join(Rewind::After(&mark), &mut random).await,
                    Reader::Pages => self.read_pages(&mark, random.random_range(5..50)).await,
                }
            };
            let checked = timeout(hang_timeout(STEP_TIMEOUT), check)
                .await
                .context("stuck")
                .and_then(|checked| checked);
            let (name, count) =
                match checked.with_context(|| format!("history reader {reader:?}"))? {
                    Some(messages) => (format!("History{reader:?}"), messages),
                    None => (format!("History{reader:?}/Compacted"), 1),
                };
            self.counts.borrow_mut().count(name, count);
            if is_last {
                return Ok(());
            }
        }
    }

    /// Joins in a new session, and checks the ack, the rewound messages and the first live ones. Returns the
    /// number of messages, or `None` if the position was rightly refused.
    async fn join(&self, rewind: Rewind<'_>, random: &mut SmallRng) -> Result<Option<u64>> {
        let mut session = self.session(random);
        let acknowledged = self.acknowledged.get();
        let text = match rewind {
            Rewind::Last(count) => count.to_string(),
            Rewind::After(mark) => mark.position.clone(),
        };
        let join = json!({"type": "joinGroup", "group": self.group, "ackId": 1, "rewind": text});
        let ack = session.request(join).await?;
        let sent = self.sent.get();
        if let (Rewind::After(mark), "Compacted") = (rewind, outcome(&ack)) {
            ensure!(
                sent - (mark.number + 1) > BUFFERED,
                "message {} of {sent} is kept: {ack}",
                mark.number
            );
            session.close().await;
            return Ok(None);
        }
        let rewound = ack["rewound"].as_u64();
        let complete = ack["complete"].as_bool();
        let (rewound, complete) = rewound
            .zip(complete)
            .with_context(|| format!("the join got {ack}"))?;
        let mut messages = Vec::new();
        for _ in 0..rewound + LIVE_MESSAGES {
            messages.push(session.next_frame().await?);
        }
        let context =
            || format!("rewind {text} got {ack}, with {acknowledged} to {sent} messages published");
        let first = check_consecutive(&messages).with_context(context)?;
        let at_join = first + rewound;
        let (wanted, is_complete) = match rewind {
            Rewind::Last(count) => (count.min(at_join), true),
            Rewind::After(mark) => {
                let wanted = at_join.saturating_sub(mark.number + 1);
                (wanted, wanted <= BUFFERED)
            }
        };
        ensure!(
            (acknowledged..=sent).contains(&at_join)
                && (rewound, complete) == (wanted.min(BUFFERED), is_complete),
            "{}, and message {first} came first",
            context()
        );
        // In case the close is lost, so that the session's outbox does not fill.
        session
            .request(json!({"type": "leaveGroup", "group": self.group, "ackId": 2}))
            .await?;
        session.close().await;
        Ok(Some(rewound + LIVE_MESSAGES))
    }

    /// Checks that the pages after `mark` hold all that was acknowledged. Returns the number of messages, or
    /// `None` if the position was rightly refused.
    async fn read_pages(&self, mark: &Mark, page_size: u32) -> Result<Option<u64>> {
        let acknowledged = self.acknowledged.get();
        let next = mark.number + 1;
        let query = format!("from={}&maxpagesize={page_size}", mark.position);
        let messages = match read_history(self.run.address, HUB, self.group, &query).await? {
            Ok(messages) => messages,
            Err(status) => {
                let is_gone =
                    mark.sent_at.elapsed() > RETENTION && self.sent.get() - next > BUFFERED;
                ensure!(status == 410 && is_gone, "{query} got {status}");
                return Ok(None);
            }
        };
        let first = if messages.is_empty() {
            next
        } else {
            check_consecutive(&messages)?
        };
        let end = first + messages.len() as u64;
        ensure!(
            first == next && (acknowledged..=self.sent.get()).contains(&end),
            "{query} gave {first}..{end} instead of {next}..{acknowledged}"
        );
        Ok(Some(end - first))
    }

    fn session(&self, random: &mut SmallRng) -> Session {
        let claims = json!({"role": ["webpubsub.sendToGroup", "webpubsub.joinLeaveGroup"]});
        Session::new(self.run.address, HUB, claims, random.random())
    }
}

#[derive(Clone, Copy)]
enum Rewind<'a> {
    Last(u64),
    After(&'a Mark),
}

/// Checks that the messages have consecutive numbers and increasing revisions. Returns the first number.
fn check_consecutive(messages: &[Value]) -> Result<u64> {
    let parse = |message: &Value| {
        let number = message["data"]
            .as_str()
            .and_then(|text| text.parse::<u64>().ok());
        number
            .zip(message["revision"].as_u64())
            .with_context(|| format!("unexpected {message}"))
    };
    let parsed = messages.iter().map(parse).collect::<Result<Vec<_>>>()?;
    for (before, after) in parsed.iter().zip(parsed.iter().skip(1)) {
        ensure!(
            after.0 == before.0 + 1 && after.1 > before.1,
            "(number, revision) {after:?} after {before:?}"
        );
    }
    Ok(parsed.first().context("no messages")?.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_gap_a_duplicate_and_a_falling_revision_are_found() {
        let check = |pairs: [(u64, u64); 2]| {
            let message = |(number, revision): (u64, u64)| json!({"data": number.to_string(), "revision": revision});
            check_consecutive(&pairs.map(message)).ok()
        };
        assert_eq!(check([(4, 10), (5, 17)]), Some(4));
        for second in [(6, 17), (4, 17), (3, 17), (5, 10)] {
            assert_eq!(check([(4, 10), second]), None, "{second:?}");
        }
    }
}
