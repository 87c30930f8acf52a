//! Unknown versions of the file format, and damaged files. `tests/upgrade` reads the files of released versions.

use std::fs;
use std::path::PathBuf;

use bytes::Buf as _;
use oncewire_core::log::RECORD_VERSION;

use super::faulty_disk::overwrite;
use super::*;

pub(super) fn copy_directory(from: &Path, to: &Path) {
    fs::create_dir_all(to).unwrap();
    for entry in fs::read_dir(from).unwrap() {
        let entry = entry.unwrap();
        let target = to.join(entry.file_name());
        if entry.path().is_dir() {
            copy_directory(&entry.path(), &target);
        } else {
            fs::copy(entry.path(), target).unwrap();
        }
    }
}

/// Returns a closed store with a hub `chat`: two checkpoints, a page, records 0 to 4 in one segment and 5 to 9 in
/// another.
async fn fixture() -> Harness {
    let mut harness = Harness::new();
    harness.environment.limits = SegmentLimits {
        bytes_max: 1,
        trimmed_bytes_min: u64::MAX,
    };
    let opened = harness.open().await.unwrap();
    opened.store.reconnection_secret().unwrap();
    opened.append(0..5, 40).await.unwrap();
    opened.close().await;
    harness.environment.limits = SegmentLimits::default();
    let opened = harness.open().await.unwrap();
    opened.append(5..10, 40).await.unwrap();
    opened
        .log
        .checkpoint(Offset(0), vec![save("a", 3, 100), save("b", 4, 0)])
        .await
        .unwrap();
    opened.log.write_pages(vec![page(1, 40)]).await.unwrap();
    opened.close().await;
    harness
}

#[tokio::test]
async fn an_unknown_directory_version_is_refused() {
    let harness = fixture().await;
    let location = harness.path().join("format").display().to_string();
    for stored_version in [1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 14] {
        fs::write(harness.path().join("format"), format!("{stored_version}\n")).unwrap();
        let error = harness.store().err().unwrap();
        assert_eq!(
            error.cause,
            StoreErrorCause::UnknownVersion {
                location: location.clone(),
                stored_version,
                supported_version: 13,
                reader: crate::store::old_formats::directory_reader(stored_version),
            }
        );
        let text =
            format!("format version {stored_version} is unknown; this build reads version 13");
        assert!(error.to_string().contains(&text), "{error}");
        let names_commit = error.to_string().contains("build Oncewire from commit");
        assert_eq!(names_commit, stored_version < 12, "{error}");
        assert_eq!(
            OfflineStore::open(harness.path()).unwrap_err().cause,
            error.cause
        );
    }
    for text in ["one", "", "6\n7\n", "7\n5\n"] {
        fs::write(harness.path().join("format"), text).unwrap();
        let detail = "no format version. Run `oncewire log repair`".to_owned();
        assert_eq!(
            harness.store().err().unwrap().cause,
            StoreErrorCause::Damaged {
                location: location.clone(),
                detail
            }
        );
    }
    fs::remove_file(harness.path().join("format")).unwrap();
    assert!(matches!(
        harness.store().err().unwrap().cause,
        StoreErrorCause::Damaged { .. }
    ));
}

#[tokio::test]
async fn the_directory_of_a_newer_build_stays_untouched() {
    fn contents(path: &Path) -> Vec<(PathBuf, Vec<u8>)> {
        if path.is_file() {
            return vec![(path.to_owned(), fs::read(path).unwrap())];
        }
        let mut files = Vec::new();
        for entry in fs::read_dir(path).unwrap() {
            files.extend(contents(&entry.unwrap().path()));
        }
        files.sort();
        files
    }
    let harness = fixture().await;
    fs::write(harness.path().join("format"), "14\n14\n").unwrap();
    fs::write(harness.path().join("format.tmp"), "15\n15\n").unwrap();
    let before = contents(harness.path());
    for error in [
        harness.store().err().unwrap(),
        OfflineStore::open(harness.path()).unwrap_err(),
    ] {
        let text = "format version 14 is unknown; this build reads version 13";
        assert!(error.to_string().contains(text), "{error}");
        assert!(error.to_string().contains("run the version"), "{error}");
    }
    assert!(contents(harness.path()) == before);
}

#[tokio::test]
async fn an_unknown_file_version_is_refused() {
    for name in ["meta", "00000000000000000005.seg"] {
        let harness = fixture().await;
        let path = harness.hub_path().join(name);
        let mut bytes = fs::read(&path).unwrap();
        bytes[4] = 9;
        let checksum = xxhash_rust::xxh3::xxh3_64(&bytes[..32]);
        bytes[32..40].copy_from_slice(&checksum.to_le_bytes());
        overwrite(&path, &bytes);
        let error = harness.open().await.err().unwrap();
        let location = path.display().to_string();
        assert_eq!(
            error.cause,
            StoreErrorCause::UnknownVersion {
                location,
                stored_version: 9,
                supported_version: 8,
                reader: None,
            }
        );
        let report = OfflineStore::open(harness.path())
            .unwrap()
            .scan(&chat(), |_| {});
        assert_eq!(report.problems, [error.cause]);
    }
}

#[tokio::test]
async fn a_record_of_a_newer_build_is_not_taken_for_damage() {
    /// The place of the first frame in a file, and that of the payload in a frame.
    const FRAME_START: usize = 40;
    const PAYLOAD_START: usize = FRAME_START + 24;

    let harness = fixture().await;
    let path = harness.hub_path().join("00000000000000000000.seg");
    let mut bytes = fs::read(&path).unwrap();
    let payload_bytes = (&bytes[PAYLOAD_START - 4..]).get_u32_le() as usize;
    let payload_end = PAYLOAD_START + payload_bytes;
    bytes[PAYLOAD_START + record_batch::LENGTH_BYTES] = RECORD_VERSION + 1;
    let checksum = xxhash_rust::xxh3::xxh3_64(&bytes[FRAME_START..payload_end]);
    bytes[payload_end..][..8].copy_from_slice(&checksum.to_le_bytes());
    overwrite(&path, &bytes);

    let opened = harness.open().await.unwrap();
    let error = opened
        .log
        .tail(Offset(0))
        .next()
        .await
        .unwrap()
        .unwrap_err();
    assert_eq!(
        error.cause,
        StoreErrorCause::UnknownVersion {
            location: format!("{}, offset 0", path.display()),
            stored_version: u64::from(RECORD_VERSION) + 1,
            supported_version: RECORD_VERSION.into(),
            reader: None,
        }
    );
}

#[tokio::test]
async fn files_of_another_kind_are_refused() {
    for name in ["meta", "00000000000000000005.seg"] {
        for content in [&b""[..], b"nonsense", &[0; 100_000]] {
            let harness = fixture().await;
            let path = harness.hub_path().join(name);
            fs::write(&path, content).unwrap();
            let error = harness.open().await.err().unwrap();
            let StoreErrorCause::Damaged { location, .. } = &error.cause else {
                panic!("{error}")
            };
            assert_eq!(*location, path.display().to_string());
            assert_eq!(fs::read(&path).unwrap(), content, "it is left as it is");
        }
    }
    let harness = fixture().await;
    let misnamed_segment = harness.hub_path().join("0000000000000000005.seg");
    fs::write(&misnamed_segment, b"").unwrap();
    let error = harness.open().await.err().unwrap();
    assert!(
        matches!(error.cause, StoreErrorCause::Damaged { .. }),
        "{error}"
    );
}

#[tokio::test]
async fn leftover_temporary_files_are_removed() {
    let harness = fixture().await;
    let unfinished = [
        harness.path().join("format.tmp"),
        harness.hub_path().join("00000000000000000010.seg.tmp"),
        harness.page_path(2).with_extension("tmp"),
    ];
    for path in &unfinished {
        fs::write(path, b"unfinished").unwrap();
    }
    let opened = harness.open().await.unwrap();
    assert_eq!(opened.numbers().await.len(), 10);
    assert!(unfinished.iter().all(|path| !path.exists()));
}

#[tokio::test]
async fn a_report_lists_records_checkpoints_and_segments() {
    let harness = fixture().await;
    let offline = OfflineStore::open(harness.path()).unwrap();
    assert_eq!(offline.hubs(None).unwrap(), [chat()]);
    let mut records = Vec::new();
    let mut checkpoints = Vec::new();
    let mut bytes = 0;
    let report = offline.scan(&chat(), |item| match item {
        ScanItem::Record(offset, record) => records.push((offset.0, number(&record))),
        ScanItem::Checkpoint(key, checkpoint) => {
            checkpoints.push((key.to_owned(), checkpoint.covered_offset.0))
        }
        ScanItem::Progress(progress_bytes) => bytes += progress_bytes,
    });
    assert_eq!(records, (0..10).map(|n| (n, n)).collect::<Vec<_>>());
    assert_eq!(checkpoints, [("a".to_owned(), 3), ("b".to_owned(), 4)]);
    let segments: Vec<_> = report
        .segments
        .iter()
        .map(|segment| (segment.first.0, segment.end.0, segment.batches))
        .collect();
    assert_eq!(segments, [(0, 5, 1), (5, 10, 1)]);
    assert_eq!(
        (
            report.problems.len(),
            report.checkpoints,
            report.is_unsynced
        ),
        (0, 2, false)
    );
    let total = offline.file_bytes(&chat()).unwrap();
    assert!(bytes >= total && bytes < total * 2, "{bytes} of {total}");
}

/// Changes each byte of each file. The report names the file, or for its last frame the loss.
#[tokio::test(flavor = "multi_thread")]
async fn damage_is_detected_and_its_file_is_reported() {
    let harness = fixture().await;
    for name in [
        "meta",
        "00000000000000000000.seg",
        "00000000000000000005.seg",
    ] {
        let path = harness.hub_path().join(name);
        let intact = fs::read(&path).unwrap();
        for at in 0..intact.len() {
            let mut damaged = intact.clone();
            damaged[at] ^= 0x5a;
            overwrite(&path, &damaged);
            let report = OfflineStore::open(harness.path())
                .unwrap()
                .scan(&chat(), |item| {
                    if let ScanItem::Record(offset, record) = item {
                        assert_eq!(offset.0, number(&record));
                    }
                });
            match &report.problems[..] {
                [StoreErrorCause::Damaged { location, .. }] => assert!(location.ends_with(name)),
                [StoreErrorCause::HistoryLost { .. }] => {}
                other => panic!("{name}, byte {at}: {other:?}"),
            }
            assert_eq!(fs::read(&path).unwrap(), damaged, "reading changes nothing");
        }
        fs::write(&path, intact).unwrap();
    }
}

#[tokio::test]
async fn a_gap_between_segments_is_found() {
    let harness = fixture().await;
    let hub = harness.hub_path();
    fs::rename(
        hub.join("00000000000000000005.seg"),
        hub.join("00000000000000000006.seg"),
    )
    .unwrap();
    let report = OfflineStore::open(harness.path())
        .unwrap()
        .scan(&chat(), |_| {});
    let problems = format!("{:?}", report.problems);
    assert!(problems.contains("00000000000000000006"), "{problems}");
    assert!(!report.can_open);
}
