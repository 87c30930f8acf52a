//! Sends one stream after another, and checks that a member gets each part once, in order, and then one end.

use std::ops::Range;

use anyhow::{Context as _, Result, bail, ensure};
use oncewire_harness::hang_timeout;
use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};
use serde_json::{Value, json};
use tokio::time::{sleep, timeout};

use super::history::HUB;
use super::session::{Session, outcome};
use super::{FeatureCounts, FeatureRun, STEP_TIMEOUT};
use crate::connection::Stage;

/// The number of parts that are sent without waiting for an ack.
const BURST: u64 = 4;

/// Streams to `group` until the stage is `Heal`, and once more afterwards.
pub async fn run(run: &FeatureRun, group: &str) -> Result<FeatureCounts> {
    let mut random = SmallRng::seed_from_u64(run.seed);
    let mut counts = FeatureCounts::default();
    let mut session = |claims| Session::new(run.address, HUB, claims, random.random());
    let mut sender = session(json!({"role": ["webpubsub.sendToGroup"]}));
    let mut member = session(json!({"webpubsub.group": [group]}));
    member.connect().await?;
    for number in 0_u64.. {
        let is_last = *run.stage.borrow() == Stage::Heal;
        let id = number.to_string();
        let parts = random.random_range(0..6 * BURST);
        let step = async {
            let Some((stored, is_whole)) = send(&mut sender, group, &id, parts).await? else {
                return Ok(0);
            };
            let (received, error) = receive(&mut member, &id).await?;
            ensure!(
                (stored..=parts).contains(&received) && error.is_null() == is_whole,
                "{stored} of {parts} parts were acknowledged, but {received} arrived, with the error {error}"
            );
            Ok(received)
        };
        let received = timeout(hang_timeout(STEP_TIMEOUT), step)
            .await
            .context("stuck")
            .and_then(|step| step);
        counts.count(
            "StreamParts".to_owned(),
            received.with_context(|| format!("stream {id}"))?,
        );
        if is_last {
            break;
        }
        sleep(run.pause(&mut random)).await;
    }
    Ok(counts)
}

/// Sends a stream. Returns the number of acknowledged parts, and true if it ended without an error. Returns
/// `None` if its start failed.
async fn send(
    sender: &mut Session,
    group: &str,
    id: &str,
    parts: u64,
) -> Result<Option<(u64, bool)>> {
    let start = json!({"type": "sendToGroup", "group": group, "stream": {"streamId": id}});
    if exchange(sender, id, &[start], 1).await?.is_some() {
        return Ok(None);
    }
    for first in (1..=parts).step_by(BURST as usize) {
        let numbers = first..(first + BURST).min(parts + 1);
        if exchange(sender, id, &data_frames(id, numbers.clone()), numbers.end)
            .await?
            .is_some()
        {
            return Ok(Some((first - 1, false)));
        }
    }
    let end = json!({"type": "streamEnd", "streamId": id});
    Ok(exchange(sender, id, &[end], u64::MAX)
        .await?
        .map(|is_whole| (parts, is_whole)))
}

fn data_frames(id: &str, numbers: Range<u64>) -> Vec<Value> {
    let frame = |number: u64| {
        json!({
            "type": "streamData", "streamId": id, "streamSequenceId": number, "dataType": "text",
            "data": number.to_string(),
        })
    };
    numbers.map(frame).collect()
}

/// Sends `frames` on each new socket until the gateway expects part `next`. If the stream is closed instead,
/// returns `Some`, with true for a good end.
async fn exchange(
    sender: &mut Session,
    id: &str,
    frames: &[Value],
    next: u64,
) -> Result<Option<bool>> {
    loop {
        sender.send(frames).await?;
        while let Some(response) = sender.response().await? {
            match (response["type"].as_str(), outcome(&response)) {
                _ if response["streamId"] != id => {}
                (Some("streamAck"), _) if response["expectedSequenceId"] == next => {
                    return Ok(None);
                }
                (Some("streamAck"), _) => {}
                (Some("streamClosed"), "ok") => return Ok(Some(true)),
                // A store failure closes the stream. If that answer is lost, the resent parts find no stream.
                (Some("streamClosed"), "InternalServerError" | "StreamNotFound") => {
                    return Ok(Some(false));
                }
                _ => bail!("{response}"),
            }
        }
    }
}

/// Reads a stream to its end. Returns the number of parts, and the end's error or null.
async fn receive(member: &mut Session, id: &str) -> Result<(u64, Value)> {
    let mut parts = 0;
    loop {
        let message = member.next_frame().await?;
        let stream = &message["stream"];
        let is_end = stream["endOfStream"] == true;
        // A start that was reported as failed may have left an empty stream.
        if stream["streamId"] != id
            && is_end
            && stream["streamSequenceId"] == 1
            && !stream["error"].is_null()
        {
            continue;
        }
        let data = if is_end {
            String::new()
        } else {
            (parts + 1).to_string()
        };
        ensure!(
            stream["streamId"] == id
                && stream["streamSequenceId"] == parts + 1
                && message["data"] == data,
            "{message} after {parts} parts"
        );
        if is_end {
            return Ok((parts, stream["error"].clone()));
        }
        parts += 1;
    }
}
