//! Application commands that are expensive in time or memory.

use oncewire_core::filter::Filter;
use oncewire_core::log::{Audience, Selection, Sent};

use super::*;
use crate::engine::handle::commands::{CHEAP_FILTER_COST_MAX, CHEAP_GROUPS_MAX};

/// Returns a send to all connections, with a filter of cost `values`.
fn filtered_send(values: usize) -> Action {
    let parts: Vec<_> = (0..values)
        .map(|n| format!("not contains(connectionId, '{n}')"))
        .collect();
    let filter = Filter::parse(&parts.join(" and ")).unwrap();
    assert_eq!(filter.cost(), values);
    Action::send(Sent {
        selection: Selection {
            filter: Some(filter),
            ..Selection::unfiltered(Audience::All)
        },
        ttl_seconds: 0,
        payload: Payload {
            kind: PayloadKind::Text,
            bytes: Bytes::from_static(b"filtered"),
        },
        metadata: Metadata::default(),
        is_job_despite_exclusions: false,
        is_latest: false,
    })
}

fn add_to_groups(groups: usize) -> Action {
    let groups = (0..groups).map(|n| group(&format!("{n:0>1000}"))).collect();
    Action::Add {
        selection: Selection::unfiltered(Audience::All),
        groups,
        rewind: None,
    }
}

/// Four callers submit `action` while appends are blocked, then cancel. Returns the number of commands that
/// were appended.
async fn count_appended_commands(action: Action) -> u64 {
    let world = TestEngine::new();
    let hub = world.hub().await;
    let applied = async || {
        hub.query(|hub| hub.applied_offset().unwrap().0)
            .await
            .unwrap()
    };
    let before = applied().await;
    let append_block = world.block_appends();
    for _ in 0..4 {
        tokio::time::timeout(Duration::from_secs(1), hub.execute(action.clone(), None))
            .await
            .unwrap_err();
    }
    drop(append_block);
    assert_eq!(
        hub.execute(action, None).await,
        Ok(CommandOutcome::Executed),
        "commands are admitted again"
    );
    tokio::time::sleep(Duration::from_secs(1)).await;
    applied().await - before - 1
}

#[tokio::test(start_paused = true)]
async fn costly_commands_are_appended_one_at_a_time() {
    assert_eq!(
        count_appended_commands(filtered_send(CHEAP_FILTER_COST_MAX)).await,
        4
    );
    assert_eq!(
        count_appended_commands(filtered_send(CHEAP_FILTER_COST_MAX + 1)).await,
        1
    );
    assert_eq!(
        count_appended_commands(add_to_groups(CHEAP_GROUPS_MAX)).await,
        4
    );
    assert_eq!(
        count_appended_commands(add_to_groups(CHEAP_GROUPS_MAX + 1)).await,
        1
    );
}

#[tokio::test]
async fn a_duplicate_add_to_groups_is_not_refused_by_the_memory_limit() {
    let config = Config {
        message_memory_bytes_max: 1 << 20,
        ..Config::default()
    };
    let engine = Engine::new(
        Arc::new(config),
        Arc::new(MemoryStore::default()),
        BootId(1),
    );
    let hub = engine.get_or_create_hub(&hub_name()).await.unwrap();
    let _socket = hub.open(session("alice", &[])).await.unwrap();
    assert_eq!(
        hub.execute(add_to_groups(600), hubs::idempotency_key("one"))
            .await,
        Ok(CommandOutcome::Executed)
    );
    assert_eq!(
        hub.execute(add_to_groups(600), hubs::idempotency_key("one"))
            .await,
        Ok(CommandOutcome::Duplicate)
    );
    assert_eq!(
        hub.execute(add_to_groups(600), hubs::idempotency_key("another"))
            .await,
        Err(CommandError::Unavailable)
    );
}
