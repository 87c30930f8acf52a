//! Commands of the application that cost much time or memory.

use oncewire_protocol::filter::Filter;
use oncewire_protocol::log::{Audience, Selection, Sent};

use super::*;
use crate::engine::application::{CHEAP_FILTER_VALUES_MAX, CHEAP_GROUPS_MAX};

/// A send to everybody, with a filter that computes so many values.
fn send(values: usize) -> Action {
    let parts: Vec<_> = (0..values).map(|n| format!("not contains(connectionId, '{n}')")).collect();
    let filter = Filter::parse(&parts.join(" and ")).unwrap();
    assert_eq!(filter.values(), values);
    Action::Send(Sent {
        selection: Selection { filter: Some(filter), ..Selection::whole(Audience::All) },
        ttl_seconds: 0,
        payload: Payload { kind: PayloadKind::Text, bytes: Bytes::from_static(b"filtered") },
        metadata: Metadata::default(),
    })
}

fn add(groups: usize) -> Action {
    let groups = (0..groups).map(|n| group(&format!("{n:0>1000}"))).collect();
    Action::Add { selection: Selection::whole(Audience::All), groups }
}

/// Four callers ask for an action while the log stands still, and give up. Returns how many of them got into the log.
async fn appended_of_four(action: Action) -> u64 {
    let world = World::new(1);
    let hub = world.hub().await;
    let applied = async || hub.look_everywhere(|shard| shard.applied().unwrap().0).await.unwrap()[0];
    let before = applied().await;
    let held = world.hold_appends();
    for _ in 0..4 {
        tokio::time::timeout(Duration::from_secs(1), hub.ask(action.clone(), None)).await.unwrap_err();
    }
    drop(held);
    assert_eq!(hub.ask(action, None).await, Ok(Done::Executed), "the turn is free again");
    tokio::time::sleep(Duration::from_secs(1)).await;
    applied().await - before - 1
}

#[tokio::test(start_paused = true)]
async fn a_publish_waited_for_the_costly_commands_of_all_callers() {
    assert_eq!(appended_of_four(send(CHEAP_FILTER_VALUES_MAX)).await, 4);
    assert_eq!(appended_of_four(send(CHEAP_FILTER_VALUES_MAX + 1)).await, 1);
    assert_eq!(appended_of_four(add(CHEAP_GROUPS_MAX)).await, 4);
    assert_eq!(appended_of_four(add(CHEAP_GROUPS_MAX + 1)).await, 1);
}

#[tokio::test]
async fn a_repeated_request_for_groups_was_refused_for_the_memory_that_it_had_taken_itself() {
    let config = Config { hub_shards: 2, message_memory_bytes_max: 1 << 20, ..Config::default() };
    let engine = Engine::new(Arc::new(config), Arc::new(MemoryStore::default()), BootId(1));
    let hub = engine.hub_to_join(&hub_name()).await.unwrap();
    let _socket = hub.open(session("alice", &[])).await.unwrap();
    assert_eq!(hub.ask(add(400), hubs::request("one")).await, Ok(Done::Executed));
    assert_eq!(hub.ask(add(400), hubs::request("one")).await, Ok(Done::Repeated));
    assert_eq!(hub.ask(add(400), hubs::request("another")).await, Err(CommandError::Unavailable));
}
