//! Listing and removing hubs, and ignoring unrelated files.

use std::fs;

use super::super::disk::{DiskDirectory, DiskFile};
use super::*;

fn other_hub() -> HubName {
    HubName::new("other").unwrap()
}

/// Returns a harness whose hubs `chat` and `other` have records. `chat` also has a page.
async fn two_hubs() -> Harness {
    let harness = Harness::new();
    let opened = harness.open().await.unwrap();
    opened.append(0..5, 200).await.unwrap();
    opened.log.write_pages(vec![page(1, 10)]).await.unwrap();
    let log = opened.store.open(&other_hub()).await.unwrap();
    log.append(vec![publish_record(0, 10)]).await.unwrap();
    opened.close().await;
    harness
}

#[tokio::test]
async fn unknown_files_and_directories_are_ignored() {
    let harness = two_hubs().await;
    let hub = harness.hub_path();
    for file in [
        "notes.txt",
        "notes.txt.tmp",
        "meta.bak",
        "x0.seg",
        ".seg",
        "00000000000000000005.seg.orig",
    ] {
        fs::write(hub.join(file), "stray").unwrap();
        fs::write(harness.path().join(file), "stray").unwrap();
        fs::write(harness.path().join("hubs").join(file), "stray").unwrap();
    }
    // One has a valid hub name, and another is named like a leftover temporary file.
    for dir in [
        "hubs/empty",
        "hubs/lost+found",
        "hubs/chat/folder",
        "hubs/chat/folder.tmp",
        "lost+found",
    ] {
        fs::create_dir(harness.path().join(dir)).unwrap();
    }
    let opened = harness.open().await.unwrap();
    assert_eq!(opened.numbers().await.len(), 5);
    assert_eq!(opened.store.hubs().await.unwrap(), [chat(), other_hub()]);
    opened.append(5..6, 200).await.unwrap();
    opened.close().await;
    let offline = OfflineStore::open(harness.path()).unwrap();
    assert_eq!(offline.hubs(None).unwrap(), [chat(), other_hub()]);
    let report = offline.scan(&chat(), |_| {});
    assert_eq!((report.problems, report.segments.len()), (Vec::new(), 1));
    drop(offline);
    discard(harness.path(), &chat());
    assert_eq!(
        fs::read(hub.join("notes.txt.tmp")).unwrap(),
        b"stray",
        "what is not the store's is left alone"
    );
}

#[tokio::test]
async fn a_renamed_segment_is_detected_as_missing() {
    let mut harness = Harness::new();
    harness.environment.limits = SegmentLimits {
        bytes_max: 1,
        trimmed_bytes_min: u64::MAX,
    };
    let opened = harness.open().await.unwrap();
    for n in 0..6 {
        opened.append(n..n + 1, 200).await.unwrap();
    }
    opened.close().await;
    let segments = harness.segments();
    assert!(segments.len() >= 3, "{segments:?}");
    let mut renamed = segments[1].clone().into_os_string();
    renamed.push(".orig");
    fs::rename(&segments[1], renamed).unwrap();
    let opened = harness.open().await.unwrap();
    let mut tail = opened.log.tail(Offset(0));
    let error = loop {
        match tail.next().await.unwrap() {
            Ok(_) => {}
            Err(error) => break error,
        }
    };
    assert_eq!(error.hole(), Some(Offset(1)..Offset(2)), "{error}");
}

#[tokio::test]
async fn discarding_one_hub_leaves_the_others_as_they_are() {
    let harness = two_hubs().await;
    let epochs = async || {
        let opened = harness.open().await.unwrap();
        let other_log = opened.store.open(&other_hub()).await.unwrap();
        let epochs = (
            opened.log.epoch().await.unwrap(),
            other_log.epoch().await.unwrap(),
        );
        assert_eq!(other_log.bounds().await.unwrap().end, Offset(1));
        opened.close().await;
        epochs
    };
    let before = epochs().await;
    discard(harness.path(), &chat());
    let after = epochs().await;
    assert_ne!(after.0, before.0);
    assert_eq!(after.1, before.1);
}

#[tokio::test]
async fn offline_commands_report_a_missing_hub() {
    let harness = two_hubs().await;
    fs::create_dir(harness.path().join("hubs/empty")).unwrap();
    for name in ["nobody", "empty"] {
        let hub = HubName::new(name).unwrap();
        let directory = harness.path().display().to_string();
        let missing = StoreErrorCause::NoSuchHub {
            hub: name.to_owned(),
            directory,
        };
        assert_eq!(remove_hub(harness.path(), &hub).unwrap_err().cause, missing);
        let offline = OfflineStore::open(harness.path()).unwrap();
        assert_eq!(offline.hubs(Some(&hub)).unwrap_err().cause, missing);
    }
}

#[tokio::test]
async fn a_removed_hub_is_deleted_and_restarts_empty() {
    let harness = two_hubs().await;
    let epoch = {
        let opened = harness.open().await.unwrap();
        let epoch = opened.log.epoch().await.unwrap();
        opened.close().await;
        epoch
    };
    remove_hub(harness.path(), &chat()).unwrap();
    assert!(!harness.hub_path().exists());
    let store = harness.store().unwrap();
    assert_eq!(store.hubs().await.unwrap(), [other_hub()]);
    drop(store);
    let opened = harness.open().await.unwrap();
    assert_ne!(opened.log.epoch().await.unwrap(), epoch);
    assert_eq!(opened.numbers().await, []);
}

#[tokio::test]
async fn removing_a_damaged_hub_keeps_unknown_files() {
    for damage in ["meta", "00000000000000000000.seg"] {
        let harness = two_hubs().await;
        fs::write(harness.hub_path().join(damage), "nonsense").unwrap();
        fs::write(harness.hub_path().join("notes.txt"), "mine").unwrap();
        assert!(harness.open().await.is_err());
        remove_hub(harness.path(), &chat()).unwrap();
        assert_eq!(
            harness.store().unwrap().hubs().await.unwrap(),
            [other_hub()]
        );
        let left: Vec<_> = fs::read_dir(harness.hub_path())
            .unwrap()
            .map(|entry| entry.unwrap().file_name())
            .collect();
        assert_eq!(left, ["notes.txt"]);
        assert_eq!(harness.open().await.unwrap().numbers().await, []);
    }
}

#[tokio::test]
async fn a_hub_whose_epoch_is_lost_is_damaged() {
    let harness = two_hubs().await;
    fs::remove_file(harness.hub_path().join("meta")).unwrap();
    let error = harness.open().await.err().unwrap();
    assert!(
        matches!(error.cause, StoreErrorCause::Damaged { .. }),
        "{error}"
    );
    assert_eq!(
        harness.store().unwrap().hubs().await.unwrap(),
        [chat(), other_hub()]
    );
    remove_hub(harness.path(), &chat()).unwrap();
    assert_eq!(harness.open().await.unwrap().numbers().await, []);
}

#[tokio::test]
async fn a_hub_whose_only_segment_is_missing_is_reported_as_damaged() {
    let harness = two_hubs().await;
    for base in super::super::directory::segment_bases(&temp_disk(), &harness.hub_path()).unwrap() {
        fs::remove_file(segments::path(&harness.hub_path(), base)).unwrap();
    }
    let error = harness.open().await.err().unwrap();
    assert!(
        error
            .to_string()
            .contains("all segments of the log are missing"),
        "{error}"
    );
    let report = OfflineStore::open(harness.path())
        .unwrap()
        .scan(&chat(), |_| {});
    assert!(
        matches!(report.problems[..], [StoreErrorCause::Damaged { .. }]),
        "{report:?}"
    );
    assert_eq!(
        harness.store().unwrap().hubs().await.unwrap(),
        [chat(), other_hub()]
    );
    remove_hub(harness.path(), &chat()).unwrap();
    assert_eq!(harness.open().await.unwrap().numbers().await, []);
}

/// A disk that fails permanently after a given number of removals and renames.
#[derive(Debug)]
struct CrashingDisk(Mutex<u32>);

impl CrashingDisk {
    fn take_step(&self) -> std::io::Result<()> {
        let mut left = self.0.lock();
        *left = left
            .checked_sub(1)
            .ok_or_else(|| std::io::Error::other("killed"))?;
        Ok(())
    }
}

impl Disk for CrashingDisk {
    fn create(&self, path: &Path) -> std::io::Result<Arc<dyn DiskFile>> {
        temp_disk().create(path)
    }
    fn open(&self, path: &Path) -> std::io::Result<Arc<dyn DiskFile>> {
        temp_disk().open(path)
    }
    fn open_read_only(&self, path: &Path) -> std::io::Result<Arc<dyn DiskFile>> {
        temp_disk().open_read_only(path)
    }
    fn rename(&self, from: &Path, to: &Path) -> std::io::Result<()> {
        self.take_step().and_then(|()| temp_disk().rename(from, to))
    }
    fn remove(&self, path: &Path) -> std::io::Result<()> {
        self.take_step().and_then(|()| temp_disk().remove(path))
    }
    fn create_directory(&self, path: &Path) -> std::io::Result<()> {
        temp_disk().create_directory(path)
    }
    fn remove_directory(&self, path: &Path) -> std::io::Result<()> {
        temp_disk().remove_directory(path)
    }
    fn list(&self, path: &Path) -> std::io::Result<Vec<std::ffi::OsString>> {
        temp_disk().list(path)
    }
    fn open_directory(&self, path: &Path) -> std::io::Result<Arc<dyn DiskDirectory>> {
        temp_disk().open_directory(path)
    }
}

#[tokio::test]
async fn an_interrupted_removal_leaves_the_hub_intact_or_removed() {
    for steps in 0.. {
        let harness = two_hubs().await;
        let directory =
            DataDirectory::open(harness.path(), Arc::new(CrashingDisk(Mutex::new(steps)))).unwrap();
        let is_removed = directory.remove_hub(&chat()).is_ok();
        drop(directory);
        let opened = harness.open().await.unwrap();
        let records = opened.numbers().await.len();
        assert_eq!(
            records,
            if steps == 0 { 5 } else { 0 },
            "after {steps} steps"
        );
        assert_eq!(harness.page_file_count(), usize::from(steps == 0));
        assert!(!harness.hub_path().join("removed").exists());
        if is_removed {
            assert_eq!(steps, 5, "one file is renamed, four are removed");
            return;
        }
    }
}
