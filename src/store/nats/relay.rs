//! The [`Relay`] of the NATS store.
//!
//! A gateway's address is a subject in the inbox of its main connection. So the relay needs no permission or subscription
//! of its own, and moves to another server with that connection.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use async_nats::{StatusCode, Subject};
use bytes::Bytes;
use futures_util::future::{BoxFuture, FutureExt};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::client::connection::REQUEST_TIMEOUT;
use super::client::router::Requester;
use crate::store::{Relay, RelayHandler};

/// The interval at which a gateway that has unanswered calls is probed. Its death would otherwise be silent.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// The timeout of such a probe. All calls to the gateway fail with it, so a busy gateway gets time.
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);
/// The most bytes of large messages that wait in the connection, where appends to the logs wait behind them.
const WINDOW_BYTES: usize = 1 << 20;
/// A smaller message does not wait for the window.
const LARGE_MESSAGE_BYTES: usize = 1024;

pub struct NatsRelay {
    requester: Requester,
    address: String,
    /// The gateways that are being probed. A sender is dropped when calls to its gateway may be lost.
    probed: Mutex<HashMap<String, watch::Sender<()>>>,
    /// The bytes of the large messages since the connection's queue was last known to be empty.
    window_bytes: tokio::sync::Mutex<usize>,
}

impl NatsRelay {
    pub fn new(requester: Requester) -> Self {
        Self {
            address: requester.own_subject(),
            requester,
            probed: Mutex::default(),
            window_bytes: tokio::sync::Mutex::default(),
        }
    }

    /// Waits until a message of `bytes` may be sent.
    async fn wait_for_window(&self, bytes: usize) {
        if bytes < LARGE_MESSAGE_BYTES {
            return;
        }
        let mut window_bytes = self.window_bytes.lock().await;
        if *window_bytes + bytes > WINDOW_BYTES {
            let _ = timeout(REQUEST_TIMEOUT, self.requester.echo()).await;
            *window_bytes = 0;
        }
        *window_bytes += bytes;
    }

    async fn request(&self, address: String, body: Bytes) -> Option<Bytes> {
        self.wait_for_window(body.len()).await;
        let mut responses = self.requester.send(address, body).await.ok()?;
        let response = responses.next().await?;
        (response.status != Some(StatusCode::NO_RESPONDERS)).then_some(response.payload)
    }

    async fn reply(&self, subject: Subject, body: Bytes) {
        self.wait_for_window(body.len()).await;
        // If this fails, so does the caller's probe, or its call times out.
        let _ = self.requester.client.publish(subject, body).await;
    }

    /// Returns a channel that closes when the gateway at `address` stops answering, or calls may be lost.
    fn watch(self: &Arc<Self>, address: &str) -> watch::Receiver<()> {
        let mut probed = self.probed.lock();
        if let Some(sender) = probed.get(address) {
            return sender.subscribe();
        }
        let (sender, receiver) = watch::channel(());
        probed.insert(address.to_owned(), sender);
        tokio::spawn(Arc::clone(self).probe_while_watched(address.to_owned()));
        receiver
    }

    /// Also ends if either gateway has connected to NATS again, because that loses the messages that were on their way.
    async fn probe_while_watched(self: Arc<Self>, address: String) {
        let own_connects = self.connect_count();
        let first = self.probe(&address).await;
        loop {
            sleep(PROBE_INTERVAL).await;
            let is_same = first.is_some()
                && self.probe(&address).await == first
                && self.connect_count() == own_connects;
            let mut probed = self.probed.lock();
            if !is_same || probed.get(&address).is_none_or(watch::Sender::is_closed) {
                probed.remove(&address);
                return;
            }
        }
    }

    /// Returns the `connect_count` of the gateway at `address`.
    async fn probe(&self, address: &str) -> Option<Bytes> {
        let probe = self.request(address.to_owned(), Bytes::new());
        self.requester.timeout(PROBE_TIMEOUT, probe).await?
    }

    fn connect_count(&self) -> Bytes {
        let connects = &self.requester.client.statistics().connects;
        connects.load(Ordering::Relaxed).to_string().into()
    }
}

impl Relay for NatsRelay {
    fn address(&self) -> &str {
        &self.address
    }

    fn call(self: Arc<Self>, address: &str, body: Bytes) -> BoxFuture<'static, Option<Bytes>> {
        let mut callee = self.watch(address);
        let address = address.to_owned();
        async move {
            tokio::select! {
                answer = self.request(address, body) => answer,
                _ = callee.changed() => None,
            }
        }
        .boxed()
    }

    fn serve(self: Arc<Self>, handler: RelayHandler) -> BoxFuture<'static, ()> {
        let mut calls = self.requester.own_messages();
        async move {
            while let Some(call) = calls.next().await {
                let Some(subject) = call.reply else { continue };
                let is_probe = call.payload.is_empty();
                let answer = (!is_probe).then(|| handler(call.payload));
                let relay = Arc::clone(&self);
                tokio::spawn(async move {
                    let body = match answer {
                        Some(answer) => answer.await,
                        None => relay.connect_count(),
                    };
                    relay.reply(subject, body).await;
                });
            }
        }
        .boxed()
    }
}
