//! Kills a writing process at arbitrary moments.
//!
//! The process is this test binary, with the data directory in an environment variable. It prints
//! acknowledged writes to its standard output.

use std::io::{BufRead as _, BufReader, Write as _};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use super::*;
use crate::store::conformance::CheckpointLookup;

const DIRECTORY: &str = "ONCEWIRE_TEST_STORE_DIRECTORY";
const DURABILITY: &str = "ONCEWIRE_TEST_STORE_DURABILITY";

/// Small segments, so that many kills happen while a segment is being created.
const LIMITS: SegmentLimits = SegmentLimits {
    bytes_max: 100_000,
    trimmed_bytes_min: 100_000,
};

const PAGE_BYTES: u64 = 20_000;

/// The writer process. Prints `open END`, `record END` and `checkpoint COVERS` after each operation, and
/// announces writes beforehand in upper case. Each checkpoint needs the page whose number is `COVERS`.
#[tokio::test]
#[ignore = "started by the tests below"]
async fn manual_writer_process() {
    let directory = std::env::var(DIRECTORY).unwrap();
    let durability = if std::env::var(DURABILITY).unwrap() == "os" {
        Durability::Os
    } else {
        Durability::Sync
    };
    let environment = Environment {
        limits: LIMITS,
        ..Environment::system()
    };
    let store =
        EmbeddedStore::open_with_environment(Path::new(&directory), environment, move |_| {
            durability
        })
        .unwrap();
    let log = store.open(&chat()).await.unwrap();
    let opened = OpenedHub { log, store };
    let report = |event: &str, number: u64| {
        let mut out = std::io::stdout().lock();
        writeln!(out, "\n{event} {number}").unwrap();
        out.flush().unwrap();
    };
    let mut end = opened.log.bounds().await.unwrap().end.0;
    report("open", end);
    for round in 1..u64::MAX {
        report("RECORD", end + 7);
        let appends = [
            opened.append(end..end + 3, 200),
            opened.append(end + 3..end + 7, 3000),
        ];
        futures_util::future::try_join_all(appends).await.unwrap();
        end += 7;
        report("record", end);
        if round % 4 == 0 {
            let old_pages = opened.log.list_pages().await.unwrap();
            let pages = vec![page(end, PAGE_BYTES)];
            opened.log.write_pages(pages).await.unwrap();
            report("CHECKPOINT", end);
            opened
                .log
                .checkpoint(
                    Offset(0),
                    vec![save("one", end, 3000), save("other", end, 5)],
                )
                .await
                .unwrap();
            report("checkpoint", end);
            opened.log.delete_pages(old_pages).await.unwrap();
            opened.log.trim(Offset(end - end.min(40))).await.unwrap();
        }
    }
}

/// The progress that the writer process has printed.
#[derive(Debug, Default, Clone, Copy)]
struct Progress {
    opened: bool,
    records: u64,
    records_attempted: u64,
    checkpoint: u64,
    checkpoint_attempted: u64,
}

impl Progress {
    fn parse_line(&mut self, line: &str) {
        let Some((event, number)) = line.split_once(' ') else {
            return;
        };
        let Ok(number) = number.parse() else { return };
        match event {
            "open" => {
                self.opened = true;
                self.records = number;
                self.records_attempted = number;
            }
            "record" => self.records = number,
            "RECORD" => self.records_attempted = number,
            "checkpoint" => self.checkpoint = number,
            "CHECKPOINT" => self.checkpoint_attempted = number,
            _ => {}
        }
    }
}

fn start(directory: &Path, durability: &str) -> Child {
    Command::new(std::env::current_exe().unwrap())
        .args([
            "--exact",
            "store::embedded::tests::kill::manual_writer_process",
        ])
        .args(["--ignored", "--nocapture", "--test-threads=1"])
        .env(DIRECTORY, directory)
        .env(DURABILITY, durability)
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .spawn()
        .unwrap()
}

/// The event from which the delay before a kill is counted.
#[derive(Clone, Copy, PartialEq)]
enum DelayFrom {
    Spawn,
    LogOpen,
}

/// Starts the writer process, kills it after `delay`, and adds its output to `progress`.
fn run_and_kill(
    directory: &Path,
    durability: &str,
    delay: Duration,
    from: DelayFrom,
    progress: &mut Progress,
) {
    let mut child = start(directory, durability);
    let mut lines = BufReader::new(child.stdout.take().unwrap())
        .lines()
        .map(Result::unwrap);
    while from == DelayFrom::LogOpen && !progress.opened {
        progress.parse_line(
            &lines
                .next()
                .expect("the writer exited before it opened the log"),
        );
    }
    let reader_thread = std::thread::spawn(move || lines.collect::<Vec<_>>());
    std::thread::sleep(delay);
    child.kill().unwrap();
    child.wait().unwrap();
    for line in reader_thread.join().unwrap() {
        progress.parse_line(&line);
    }
}

async fn kill_many_times(durability: &str, kills: u64) {
    let mut harness = Harness::new();
    harness.environment.limits = LIMITS;
    harness.durability = if durability == "os" {
        Durability::Os
    } else {
        Durability::Sync
    };
    let mut progress = Progress::default();
    let mut opened_by_children = 0;
    for kill in 0..kills {
        progress.opened = false;
        // The delays range from before the first file exists to after many segments.
        let after = Duration::from_micros(2_000 + kill * 7_919 % 60_000);
        // On a loaded machine, a process may need longer than any of these delays to start.
        let from = if kill % 2 == 0 {
            DelayFrom::Spawn
        } else {
            DelayFrom::LogOpen
        };
        run_and_kill(harness.path(), durability, after, from, &mut progress);
        opened_by_children += u64::from(progress.opened);

        let opened = harness
            .open()
            .await
            .unwrap_or_else(|error| panic!("kill {kill}: {error}"));
        let bounds = opened.log.bounds().await.unwrap();
        let possible = progress.records..=progress.records_attempted.max(progress.records);
        assert!(
            possible.contains(&bounds.end.0),
            "kill {kill}: {bounds:?} {progress:?}"
        );
        let expected: Vec<_> = (bounds.first.0..bounds.end.0).map(|n| (n, n)).collect();
        assert_eq!(opened.numbers().await, expected, "kill {kill}");
        let one = opened
            .log
            .load("one")
            .await
            .unwrap()
            .map_or(0, |checkpoint| checkpoint.covered_offset.0);
        let other = opened
            .log
            .load("other")
            .await
            .unwrap()
            .map_or(0, |checkpoint| checkpoint.covered_offset.0);
        assert_eq!(one, other, "kill {kill}: all or none");
        let possible = progress.checkpoint..=progress.checkpoint_attempted.max(progress.checkpoint);
        assert!(
            possible.contains(&one),
            "kill {kill}: checkpoint {one} {progress:?}"
        );
        assert!(
            bounds.first.0 <= one.saturating_sub(one.min(40)),
            "kill {kill}: trimmed too far"
        );
        let pages = stored_pages(&*opened.log).await;
        assert!(
            one == 0 || pages.contains(&page(one, PAGE_BYTES)),
            "kill {kill}: page {one} is missing"
        );
        for (id, bytes) in &pages {
            assert!(*bytes == page(id.number, PAGE_BYTES).1, "kill {kill}: {id}");
        }
        assert_eq!(harness.page_file_count(), pages.len(), "kill {kill}");
        opened.close().await;
        (progress.records, progress.records_attempted) = (bounds.end.0, bounds.end.0);
        (progress.checkpoint, progress.checkpoint_attempted) = (one, one);
    }
    assert!(
        opened_by_children > kills / 3,
        "only {opened_by_children} of {kills} processes got to write"
    );
    assert!(progress.records > 100, "{progress:?}");
}

#[tokio::test]
async fn kills_lose_nothing_that_the_disk_has_acknowledged() {
    kill_many_times("sync", 60).await;
}

#[tokio::test]
async fn kills_lose_nothing_that_the_operating_system_has_acknowledged() {
    kill_many_times("os", 40).await;
}

/// Kills the process while it creates the first files of a directory.
#[tokio::test]
async fn kills_during_the_first_start_leave_a_directory_that_opens() {
    let mut unopened = 0;
    for kill in 0..40 {
        let harness = Harness::new();
        let mut progress = Progress::default();
        let delay = Duration::from_micros(1_000 + kill * 500);
        run_and_kill(
            harness.path(),
            "sync",
            delay,
            DelayFrom::Spawn,
            &mut progress,
        );
        unopened += u64::from(!progress.opened);
        let opened = harness
            .open()
            .await
            .unwrap_or_else(|error| panic!("kill {kill}: {error}"));
        assert!(
            opened.log.bounds().await.unwrap().end.0 >= progress.records,
            "kill {kill}"
        );
        let report = {
            opened.close().await;
            OfflineStore::open(harness.path())
                .unwrap()
                .scan(&chat(), |_| {})
        };
        assert_eq!(report.problems, [], "kill {kill}");
    }
    assert!(
        unopened > 5,
        "only {unopened} kills came before the log was open"
    );
}
