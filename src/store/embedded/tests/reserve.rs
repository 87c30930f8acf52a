//! The order in which writes are refused as a volume fills.

use oncewire_core::hub::Hub;
use oncewire_core::log::{CheckpointKey, MessageRef};

use super::super::space::{BALLAST_FILE, Priority};
use super::faulty_disk::{Faults, FaultyDisk};
use super::*;

const VOLUME_BYTES: u64 = 16 << 20;

fn volume(foreign_bytes: u64) -> Faults {
    Faults {
        volume_bytes: Some((VOLUME_BYTES, foreign_bytes)),
        ..Faults::default()
    }
}

async fn append_essential(opened: &OpenedHub) {
    opened
        .log
        .append(vec![Arc::new(Hub::booted_record(
            BootId(1),
            Time(0),
            false,
        ))])
        .await
        .unwrap();
}

async fn wait_until_normal(store: &EmbeddedStore) {
    while store.check_space().await != StoragePressure::Normal {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

#[tokio::test]
async fn publishes_are_refused_before_message_copies_and_a_trim_frees_space() {
    let harness = Harness {
        durability: Durability::Os,
        ..Harness::with_disk(FaultyDisk::with_faults(volume(0)))
    };
    let opened = harness.open().await.unwrap();
    assert_eq!(opened.store.check_space().await, StoragePressure::Normal);
    let mut accepted = 0;
    for bytes in [60_000, 2000] {
        while opened.append(accepted..accepted + 1, bytes).await.is_ok() {
            accepted += 1;
            assert!(disk_usage(harness.path()) < VOLUME_BYTES);
        }
    }
    assert!(disk_usage(harness.path()) > VOLUME_BYTES * 2 / 3);
    let new_hub = opened.store.open(&HubName::new("new").unwrap()).await;
    assert!(new_hub.err().unwrap().is_full());

    let copy = |number| {
        let key = CheckpointKey::Message(MessageRef {
            offset: Offset(number),
            part: 0,
        });
        opened
            .log
            .checkpoint(Offset(0), vec![save(&key.to_string(), number, 60_000)])
    };
    let mut copies = 0;
    while copy(copies).await.is_ok() {
        copies += 1;
        assert!(disk_usage(harness.path()) < VOLUME_BYTES);
    }
    assert!(copies > 10, "{copies} copies");
    assert_eq!(opened.store.check_space().await, StoragePressure::Full);
    opened
        .log
        .checkpoint(Offset(0), vec![save("chunk/0001", 1, 100_000)])
        .await
        .unwrap();
    append_essential(&opened).await;

    opened.log.trim(Offset(accepted + 1)).await.unwrap();
    while opened.store.check_space().await == StoragePressure::Full {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    opened.append(0..1, 60_000).await.unwrap();
}

#[tokio::test]
async fn a_large_checkpoint_on_a_full_volume_can_be_replaced_again_and_again() {
    let harness = Harness::with_disk(FaultyDisk::with_faults(volume(0)));
    let opened = harness.open().await.unwrap();
    opened.store.check_space().await;
    let write = |key: String| {
        opened
            .log
            .checkpoint(Offset(0), vec![save(&key, 0, 200_000)])
    };
    for number in 0.. {
        let offset = Offset(number);
        let key = CheckpointKey::Message(MessageRef { offset, part: 0 });
        if write(key.to_string()).await.is_err() {
            break;
        }
    }
    assert!(disk_usage(harness.path()) > VOLUME_BYTES / 3);
    // More than the free space in total.
    for _ in 0..50 {
        write("chunk/0001".to_owned()).await.unwrap();
    }
}

#[tokio::test]
async fn pages_are_refused_after_the_records_of_workers_and_before_checkpoints() {
    let harness = Harness {
        durability: Durability::Os,
        ..Harness::with_disk(FaultyDisk::with_faults(volume(0)))
    };
    let opened = harness.open().await.unwrap();
    opened.store.check_space().await;
    while opened.append(0..1, 60_000).await.is_ok() {}

    let mut written = 0;
    let error = loop {
        match opened.log.write_pages(vec![page(written, 60_000)]).await {
            Ok(()) => written += 1,
            Err(error) => break error,
        }
        assert!(written < VOLUME_BYTES / 60_000, "pages are never refused");
    };
    assert!(error.is_full(), "{error}");
    assert!(written > 10, "{written} pages");
    assert_eq!(harness.page_file_count() as u64, written);
    assert!(opened.store.space.claim(Priority::Worker, 10).is_err());
    let checkpoint = vec![save("hub", 0, 10_000)];
    opened.log.checkpoint(Offset(0), checkpoint).await.unwrap();

    let ids = (0..written).map(page_id).collect();
    opened.log.delete_pages(ids).await.unwrap();
    opened.log.write_pages(vec![page(0, 60_000)]).await.unwrap();
}

#[tokio::test]
async fn the_ballast_serves_checkpoints_and_acks_but_no_publishes_when_others_fill_the_volume() {
    let disk = FaultyDisk::with_faults(volume(0));
    let harness = Harness::with_disk(disk.clone());
    let opened = harness.open().await.unwrap();
    opened.store.check_space().await;
    opened.close().await;
    assert!(harness.path().join(BALLAST_FILE).exists());

    disk.set_faults(volume(VOLUME_BYTES - disk_usage(harness.path())));
    let opened = harness.open().await.unwrap();
    append_essential(&opened).await;
    opened
        .log
        .checkpoint(Offset(0), vec![save("hub", 0, 100_000)])
        .await
        .unwrap();
    assert!(opened.append(0..1, 10).await.unwrap_err().is_full());
    assert_eq!(opened.store.check_space().await, StoragePressure::Full);

    disk.set_faults(volume(0));
    opened.append(0..1, 10).await.unwrap();
}

#[tokio::test]
async fn small_logs_that_were_trimmed_earlier_are_released_when_space_runs_short() {
    let harness = Harness {
        durability: Durability::Os,
        ..Harness::with_disk(FaultyDisk::with_faults(volume(0)))
    };
    let store = harness.store().unwrap();
    for hub in ["a", "b", "c", "d", "e"] {
        let log = store.open(&HubName::new(hub).unwrap()).await.unwrap();
        log.append(
            (0..20)
                .map(|number| publish_record(number, 60_000))
                .collect(),
        )
        .await
        .unwrap();
        log.trim(Offset(20)).await.unwrap();
    }
    wait_until_normal(&store).await;
    let ballast = harness.path().join(BALLAST_FILE).metadata().unwrap();
    assert!(disk_usage(harness.path()) - ballast.len() < VOLUME_BYTES / 4);
}
