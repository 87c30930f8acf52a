//! An event handler that answers with the request's body and the number of the call, so that no two executions look
//! alike.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, ensure};
use parking_lot::Mutex;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::{TcpListener, TcpStream};

/// The payload of requests that the gateway must refuse.
pub const REFUSED: &str = "refused";
/// The longest time that a call takes, in milliseconds. Some faults and drops then fall into a call.
const CALL_MS_MAX: u64 = 20;

#[derive(Debug, Clone)]
pub struct Handler {
    pub address: SocketAddr,
    calls: Arc<Mutex<Vec<Call>>>,
}

#[derive(Debug)]
struct Call {
    headers: BTreeMap<String, String>,
    body: String,
}

impl Handler {
    pub async fn start() -> Result<Self> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
        let handler = Self {
            address: listener.local_addr()?,
            calls: Arc::default(),
        };
        let serving = handler.clone();
        tokio::spawn(async move {
            while let Ok((socket, _)) = listener.accept().await {
                // Connections break whenever a gateway is killed, so errors are ignored.
                tokio::spawn(serving.clone().serve(BufReader::new(socket)));
            }
        });
        Ok(handler)
    }

    /// Checks that no refused request was passed on, and that all calls for an invocation have one event id.
    pub fn check(&self) -> Result<()> {
        let mut event_ids = BTreeMap::new();
        for Call { headers, body } in self.calls.lock().iter() {
            ensure!(
                body != REFUSED,
                "the handler was called for a refused request: {headers:?}"
            );
            if headers
                .get("ce-eventname")
                .is_some_and(|name| name == "invocation")
            {
                let event_id = headers.get("ce-id");
                let first = *event_ids
                    .entry((headers.get("ce-connectionid"), body))
                    .or_insert(event_id);
                ensure!(
                    first == event_id,
                    "{body:?} was called as {first:?} and as {event_id:?}"
                );
            }
        }
        Ok(())
    }

    async fn serve(self, mut socket: BufReader<TcpStream>) -> Result<()> {
        loop {
            let mut headers = BTreeMap::new();
            let mut line = String::new();
            while line != "\r\n" {
                line.clear();
                ensure!(
                    socket.read_line(&mut line).await? > 0,
                    "the gateway has closed the connection"
                );
                let header = line.trim_end().split_once(": ");
                headers.extend(
                    header.map(|(name, value)| (name.to_ascii_lowercase(), value.to_owned())),
                );
            }
            let mut body = vec![
                0;
                headers
                    .get("content-length")
                    .map_or(Ok(0), |length| length.parse())?
            ];
            socket.read_exact(&mut body).await?;
            let body = String::from_utf8(body)?;
            let reply = {
                let mut calls = self.calls.lock();
                calls.push(Call {
                    headers,
                    body: body.clone(),
                });
                format!("{body} call {}", calls.len())
            };
            tokio::time::sleep(Duration::from_millis(rand::random_range(0..CALL_MS_MAX))).await;
            let head = format!(
                "HTTP/1.1 200 OK\r\nwebhook-allowed-origin: *\r\ncontent-type: text/plain\r\ncontent-length: {}",
                reply.len()
            );
            socket
                .write_all(format!("{head}\r\n\r\n{reply}").as_bytes())
                .await?;
        }
    }
}
