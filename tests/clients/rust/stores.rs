//! The client's saved state. Nothing is sent or acknowledged before it is saved.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use oncewire_client::{Acknowledge, Direction, Error, Event, FileStore, Protocol, Store};
use parking_lot::Mutex;

use super::support::{Events, Hub, Setup, numbers, run, texts_until_end};
use crate::support::with_timeout;

#[derive(Clone, Default)]
struct TestStore {
    value: Arc<Mutex<Option<Vec<u8>>>>,
    is_broken: Arc<AtomicBool>,
}

impl Store for TestStore {
    fn load(&mut self) -> io::Result<Option<Vec<u8>>> {
        Ok(self.value.lock().clone())
    }

    fn save(&mut self, value: &[u8]) -> io::Result<()> {
        if self.is_broken.load(Ordering::Relaxed) {
            return Err(io::ErrorKind::StorageFull.into());
        }
        *self.value.lock() = Some(value.to_vec());
        Ok(())
    }
}

#[test]
fn nothing_is_sent_or_acknowledged_while_the_store_fails() {
    run(Setup::Json, async |hub| {
        let store = TestStore::default();
        let sent = Arc::new(Mutex::new(Vec::new()));
        let frames = Arc::clone(&sent);
        let builder = hub
            .builder()
            .store(store.clone())
            .acknowledge(Acknowledge::Processed);
        let (client, mut events) = Events::connect(builder.on_frame(move |direction, frame| {
            let text = String::from_utf8_lossy(frame).into_owned();
            frames
                .lock()
                .extend((direction == Direction::Sent && !text.contains("ping")).then_some(text));
        }))
        .await;
        with_timeout(client.join("g")).await.unwrap();
        hub.publish("g", ["input"]).await;
        let input = with_timeout(client.next_message()).await.unwrap();

        store.is_broken.store(true, Ordering::Relaxed);
        sent.lock().clear();
        input.processed();
        let ack = client.try_publish("g", "end").unwrap();
        for _ in 0..2 {
            events
                .wait_for(|event| matches!(event, Event::StoreFailed(_)))
                .await;
        }
        assert_eq!(*sent.lock(), [""; 0]);
        store.is_broken.store(false, Ordering::Relaxed);
        with_timeout(ack).await.unwrap();
        assert_eq!(texts_until_end(&client).await, [""; 0]);

        store.is_broken.store(true, Ordering::Relaxed);
        assert!(matches!(
            with_timeout(client.suspend()).await,
            Err(Error::Store(_))
        ));
        assert!(matches!(
            hub.builder().store(store.clone()).connect().await,
            Err(Error::Store(_))
        ));
    });
}

#[test]
fn a_session_is_resumed_while_the_store_fails_and_that_acknowledges_nothing() {
    run(Setup::Json, async |hub| {
        let store = TestStore::default();
        let builder = |hub: &Hub| {
            hub.builder()
                .store(store.clone())
                .acknowledge(Acknowledge::Processed)
        };
        let (client, mut events) = Events::connect(builder(hub)).await;
        with_timeout(client.join("g")).await.unwrap();
        hub.publish("g", ["input", "end"]).await;
        let input = with_timeout(client.next_message()).await.unwrap();

        store.is_broken.store(true, Ordering::Relaxed);
        input.processed();
        client.reconnect();
        events
            .wait_for(|event| matches!(event, Event::Resumed))
            .await;
        assert!(matches!(
            with_timeout(client.suspend()).await,
            Err(Error::Store(_))
        ));

        store.is_broken.store(false, Ordering::Relaxed);
        let client = with_timeout(builder(hub).connect()).await.unwrap();
        assert_eq!(texts_until_end(&client).await, ["input"]);
    });
}

#[test]
fn a_damaged_store_is_refused_and_left_as_it_is() {
    run(Setup::Json, async |hub| {
        let store = TestStore::default();
        *store.value.lock() = Some(b"damaged".to_vec());
        assert!(matches!(
            hub.builder().store(store.clone()).connect().await,
            Err(Error::Store(_))
        ));
        assert_eq!(store.value.lock().as_deref(), Some(&b"damaged"[..]));
    });
}

#[test]
fn the_next_process_continues_at_the_first_unprocessed_message_with_the_state_before_it() {
    run(Setup::Protobuf, async |hub| {
        let builder = |hub: &Hub| {
            hub.builder()
                .store(FileStore::open(hub.site.path("store")).unwrap())
                .acknowledge(Acknowledge::Processed)
        };
        let client = with_timeout(builder(hub).connect()).await.unwrap();
        with_timeout(client.join("g")).await.unwrap();
        hub.publish("g", [numbers(0..5), vec!["end".into()]].concat())
            .await;
        let mut messages = Vec::new();
        for _ in 0..4 {
            messages.push(Some(with_timeout(client.next_message()).await.unwrap()));
        }
        for index in [3, 1, 0] {
            messages[index]
                .take()
                .unwrap()
                .processed_with_state(format!("after {index}"));
        }
        with_timeout(client.suspend()).await.unwrap();
        assert!(matches!(client.next_message().await, Err(Error::Closed)));

        let client = with_timeout(builder(hub).protocol(Protocol::Json).connect())
            .await
            .unwrap();
        assert_eq!(
            (client.is_resumed(), client.restored_state()),
            (true, Some(&"after 1".into()))
        );
        assert_eq!(texts_until_end(&client).await, numbers(2..5));
        with_timeout(client.close()).await.unwrap();

        let client = with_timeout(builder(hub).connect()).await.unwrap();
        assert_eq!(
            (client.is_resumed(), client.restored_state()),
            (false, Some(&"after 1".into()))
        );
    });
}
