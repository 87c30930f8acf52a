//! The conditions under which a hub gets a new epoch.

use super::format::copy_directory;
use super::*;
use crate::store::conformance::CheckpointLookup;

/// Returns a harness with the given kernel boot id and durability.
fn harness(boot_id: Option<&str>, durability: Durability) -> Harness {
    let mut harness = Harness::new();
    harness.durability = durability;
    harness.environment.boot_id = boot_id.map(str::to_owned);
    harness
}

fn rebooted(harness: Harness, boot_id: Option<&str>, durability: Durability) -> Harness {
    let boot_id = boot_id.map(str::to_owned);
    Harness {
        durability,
        environment: Environment {
            boot_id,
            ..harness.environment
        },
        ..harness
    }
}

/// Writes records, a checkpoint and a page, then closes the store or simulates a kill. Returns the epoch.
async fn write(harness: &Harness, is_closed: bool) -> oncewire_core::log::LogEpoch {
    let opened = harness.open().await.unwrap();
    opened.append(0..5, 200).await.unwrap();
    opened
        .log
        .checkpoint(Offset(0), vec![save("a", 3, 10)])
        .await
        .unwrap();
    opened.log.write_pages(vec![page(1, 10)]).await.unwrap();
    let epoch = opened.log.epoch().await.unwrap();
    if is_closed {
        opened.close().await;
    } else {
        simulate_kill(harness, opened);
    }
    epoch
}

/// Releases the directory and leaves its files as a kill would.
fn simulate_kill(harness: &Harness, opened: OpenedHub) {
    let copy = tempfile::tempdir().unwrap();
    copy_directory(harness.path(), copy.path());
    drop(opened);
    copy_directory(copy.path(), harness.path());
}

async fn has_history(harness: &Harness, epoch: oncewire_core::log::LogEpoch) -> bool {
    let opened = harness.open().await.unwrap();
    let records = opened.numbers().await.len();
    let checkpoints = opened.log.list().await.unwrap().len();
    let pages = stored_pages(&*opened.log).await.len();
    let is_same = opened.log.epoch().await.unwrap() == epoch;
    assert_eq!(
        (records, checkpoints, pages),
        if is_same { (5, 1, 1) } else { (0, 0, 0) }
    );
    is_same
}

#[tokio::test]
async fn unsynced_history_survives_a_kill_and_not_a_reboot() {
    use Durability::{Os, Sync};
    // Columns: durability before, closed cleanly, boot id after, durability after, epoch is kept.
    let cases = [
        (Os, false, Some("one"), Os, true),
        (Os, false, Some("one"), Sync, true),
        (Os, false, Some("two"), Os, false),
        (Os, false, Some("two"), Sync, false),
        (Os, false, None, Sync, false),
        (Os, true, Some("two"), Os, true),
        (Os, true, None, Sync, true),
        (Sync, false, Some("two"), Sync, true),
        (Sync, false, Some("two"), Os, true),
        (Sync, true, None, Sync, true),
    ];
    for case in cases {
        let (before, is_closed, boot_id, after, expected) = case;
        let harness = harness(Some("one"), before);
        let epoch = write(&harness, is_closed).await;
        let harness = rebooted(harness, boot_id, after);
        assert_eq!(has_history(&harness, epoch).await, expected, "{case:?}");
    }
}

#[tokio::test]
async fn os_durability_is_refused_without_a_boot_id() {
    let error = harness(None, Durability::Os).open().await.err().unwrap();
    assert!(
        matches!(&error.cause, StoreErrorCause::Misconfigured(detail) if detail.contains("boot id")),
        "{error}"
    );
}

#[tokio::test]
async fn once_synced_history_survives_every_later_reboot() {
    let harness = harness(Some("one"), Durability::Os);
    let epoch = write(&harness, false).await;
    let harness = rebooted(harness, Some("one"), Durability::Sync);
    let opened = harness.open().await.unwrap();
    simulate_kill(&harness, opened);
    let harness = rebooted(harness, Some("two"), Durability::Sync);
    assert!(has_history(&harness, epoch).await);
}

#[tokio::test]
async fn memory_durability_discards_the_hubs_data_on_disk() {
    let harness = harness(Some("one"), Durability::Sync);
    let epoch = write(&harness, true).await;
    let harness = rebooted(harness, Some("one"), Durability::Memory);
    let opened = harness.open().await.unwrap();
    opened.append(0..5, 10).await.unwrap();
    opened.close().await;
    let harness = rebooted(harness, Some("one"), Durability::Sync);
    assert!(!has_history(&harness, epoch).await);
}

#[tokio::test]
async fn a_discarded_hub_is_empty_and_the_secret_stays() {
    let harness = harness(Some("one"), Durability::Sync);
    let secret = harness.store().unwrap().reconnection_secret().unwrap();
    let epoch = write(&harness, false).await;
    discard(harness.path(), &chat());
    assert!(!has_history(&harness, epoch).await);
    assert_eq!(
        harness.store().unwrap().reconnection_secret().unwrap(),
        secret
    );
}

#[tokio::test]
async fn a_wiped_directory_has_another_epoch_and_another_secret() {
    let harness = harness(Some("one"), Durability::Sync);
    let secret = harness.store().unwrap().reconnection_secret().unwrap();
    let epoch = write(&harness, true).await;
    std::fs::remove_dir_all(harness.path()).unwrap();
    assert!(!has_history(&harness, epoch).await);
    assert_ne!(
        harness.store().unwrap().reconnection_secret().unwrap(),
        secret
    );
}
