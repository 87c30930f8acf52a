//! `oncewire send --stream`: writes standard input to a group as one stream.

use std::io::IsTerminal as _;
use std::time::Duration;

use oncewire_client::{Client, Error, StreamOptions};
use oncewire_protocol::wire::GroupName;
use tokio::time::{sleep, timeout};

use super::input;
use super::output::{escaped_failure, print_notice};
use crate::failure::{Failure, usage_failure};

/// The time without input after which a keepalive is sent. It is short, because that is also when the command
/// notices that its stream has been cancelled.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(1);
/// The wait between the end of the input and the end of the stream. Ctrl-C also stops the program that writes the
/// input, so the input can end just before the signal is handled. That stream must not count as complete.
const SIGNAL_WAIT: Duration = Duration::from_millis(100);

/// Writes the stream, and waits until its end is stored. An error, or dropping the future, aborts the stream.
pub async fn write(client: &Client, group: &GroupName, id: &str) -> Result<(), Failure> {
    let failed = |error: Error| escaped_failure(format!("stream {id}: {error}"));
    let mut options = StreamOptions::new(group.clone());
    options.no_echo = true;
    let mut stream = client.open_stream_as(id, options).await.map_err(failed)?;
    let mut chunks = input::stdin_chunks();
    if std::io::stdin().is_terminal() {
        print_notice("Type the text. Press Ctrl-D to complete the stream, or Ctrl-C to abort it.");
    }
    loop {
        match timeout(KEEPALIVE_INTERVAL, chunks.recv()).await {
            Ok(Some(chunk)) => {
                let text =
                    chunk.map_err(|error| usage_failure(format!("standard input: {error}")))?;
                stream.write(text).await.map_err(failed)?;
            }
            Ok(None) => break,
            Err(_) => stream.keep_alive().map_err(failed)?,
        }
    }
    sleep(SIGNAL_WAIT).await;
    stream.end().await.map_err(failed)
}
