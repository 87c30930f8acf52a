//! `oncewire log repair` and `restore` on a volume that another program has filled.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Read as _};
use std::path::PathBuf;
use std::process::Command;

use oncewire::store::disk_usage;
use serde_json::json;

use super::{SmallDisk, is_from};
use crate::gateway::rest::subscriptions::Api;
use crate::support::*;

const JOBS: u64 = 40;
const JOB_BYTES: usize = 200_000;
const LOST_JOB: u64 = 20;

/// A data directory on a volume of 64 MiB.
struct Volume {
    disk: SmallDisk,
    data: PathBuf,
}

impl Volume {
    /// Returns a volume whose stopped gateway has `JOBS` jobs in the subscription `jobs`, in pages or only in the log.
    async fn with_jobs(is_paged: bool) -> Self {
        // It shrinks only later, because a gateway that is short of space would write pages and trim its log.
        let disk = SmallDisk::mount_with("size=4g,nr_inodes=200");
        let data = disk.0.path().join("data");
        let volume = Self { disk, data };
        let gateway = volume.start().await;
        let api = Api::new([gateway.address]);
        let job = |number| format!("{number} {}", "x".repeat(JOB_BYTES));
        let jobs = Vec::from_iter((0..JOBS).map(job));
        if is_paged {
            let texts = Vec::from_iter(jobs.iter().map(String::as_str));
            api.create_paged("jobs", &texts).await;
        } else {
            api.create("jobs", json!({"groups": ["in"]})).await;
            for job in &jobs {
                assert_eq!(api.send("in", job).await, "202");
            }
        }
        gateway.stop().await;
        let mut remount = Command::new("mount");
        remount.args(["-o", "remount,size=64m"]);
        let status = remount.arg(volume.disk.0.path()).status().unwrap();
        assert!(status.success());
        volume
    }

    async fn start(&self) -> GatewayProcess {
        GatewayProcess::start_on(None, "disk", &["--data-dir", self.data.to_str().unwrap()]).await
    }

    /// Flips a bit of the job `LOST_JOB` in the log.
    fn damage_the_log(&self) {
        let hub = self.data.join("hubs").join(HUB);
        let segment = hub.join("00000000000000000000.seg");
        let mut bytes = fs::read(&segment).unwrap();
        let start = memchr::memmem::find(&bytes, format!("{LOST_JOB} xxx").as_bytes()).unwrap();
        bytes[start + 1_000] ^= 1;
        fs::write(segment, bytes).unwrap();
    }

    fn fill(&self) {
        let mut filler = File::create(self.disk.ballast()).unwrap();
        io::copy(&mut io::repeat(1).take(64 << 20), &mut filler).unwrap_err();
    }

    fn free(&self, bytes: u64) {
        let filler = File::options()
            .write(true)
            .open(self.disk.ballast())
            .unwrap();
        let len = filler.metadata().unwrap().len();
        filler.set_len(len - bytes).unwrap();
    }

    /// Runs `oncewire log`, and returns its exit code and all its output.
    fn log(&self, arguments: &[&str]) -> (i32, String) {
        let mut command = Command::new(BINARY);
        command.arg("log").args(arguments);
        let output = command.arg("--data-dir").arg(&self.data).output().unwrap();
        let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        (output.status.code().unwrap(), text)
    }

    /// Returns each file and directory, with a checksum of its bytes.
    fn contents(&self) -> BTreeMap<PathBuf, u64> {
        let mut contents = BTreeMap::new();
        let mut pending = vec![self.data.clone()];
        while let Some(directory) = pending.pop() {
            for entry in fs::read_dir(directory).unwrap() {
                let path = entry.unwrap().path();
                let bytes = fs::read(&path).unwrap_or_default();
                contents.insert(path.clone(), xxhash_rust::xxh3::xxh3_64(&bytes));
                if path.is_dir() {
                    pending.push(path);
                }
            }
        }
        contents
    }

    /// Leaves the hub only its pages and definitions, as if its log were trimmed and its checkpoint damaged.
    fn lose_log_and_checkpoint(&self) {
        let hub = self.data.join("hubs").join(HUB);
        fs::remove_file(hub.join("00000000000000000000.seg")).unwrap();
        let mut meta = fs::read(hub.join("meta")).unwrap();
        for start in Vec::from_iter(memchr::memmem::find_iter(&meta, b"\x03\0\0\0hub\x01")) {
            meta[start] ^= 1;
        }
        fs::write(hub.join("meta"), meta).unwrap();
    }

    fn pages(&self) -> BTreeMap<PathBuf, u64> {
        let directory = self.data.join("hubs").join(HUB).join("pages");
        let mut pages = self.contents();
        pages.retain(|path, _| path.parent() == Some(&directory));
        pages
    }

    fn ballast_bytes(&self) -> u64 {
        fs::metadata(self.data.join("ballast")).unwrap().len()
    }
}

fn mebibytes_to_free(output: &str) -> u64 {
    let (_, advice) = output.split_once("Free ").expect(output);
    advice.split_once(" MiB").unwrap().0.parse().unwrap()
}

/// Completes the jobs `numbers`, which must be all.
async fn drain(api: &Api, numbers: impl Iterator<Item = u64>) {
    for number in numbers {
        let message = api.take_one("jobs").await;
        assert!(is_from(&message, number), "job {number} arrives in order");
        assert_eq!(api.settle(&message, "complete").await, "204");
    }
    api.expect("jobs", json!({"waiting": 0})).await;
}

#[tokio::test]
#[ignore = "needs root, to mount a file system"]
async fn a_repair_says_how_much_to_free_and_then_leaves_the_reserve() {
    let volume = Volume::with_jobs(false).await;
    volume.damage_the_log();
    volume.fill();
    let before = volume.contents();
    let ballast_bytes = volume.ballast_bytes();

    let (code, text) = volume.log(&["repair", "--dry-run"]);
    assert_eq!(code, 1, "{text}");
    assert_eq!(volume.log(&["repair"]), (code, text.clone()));
    assert_eq!(volume.contents(), before);
    let mebibytes = mebibytes_to_free(&text);

    volume.free((mebibytes - 1) << 20);
    assert_eq!(volume.log(&["repair"]).0, 1);
    volume.free(1 << 20);
    assert_eq!(volume.log(&["repair", "--dry-run"]).0, 0);
    let (code, text) = volume.log(&["repair"]);
    assert_eq!(code, 0, "{text}");
    // It may take the margin, and a block or so for rounding.
    assert!(volume.ballast_bytes() + (4 << 20) + 70_000 >= ballast_bytes);

    volume.fill();
    let gateway = volume.start().await;
    let api = Api::new([gateway.address]);
    drain(&api, (0..JOBS).filter(|job| *job != LOST_JOB)).await;

    let job = "x".repeat(JOB_BYTES);
    let health = HttpRequest::new(gateway.address, "GET", "/api/health");
    wait_until(async || {
        api.send("in", &job).await;
        String::from_utf8_lossy(health.send().await.body.as_ref()).contains("full")
    })
    .await;
    let (stdout, stderr) = gateway.stop().await;
    let log = stdout + &stderr;
    let warning = log.lines().find(|line| line.contains("storage is full"));
    assert!(warning.expect(&log).contains("data/damaged/"), "{log}");
}

#[tokio::test]
#[ignore = "needs root, to mount a file system"]
async fn a_repair_that_fails_at_any_file_changes_nothing() {
    let volume = Volume::with_jobs(false).await;
    volume.damage_the_log();
    // This directory may stay, if it is empty.
    fs::create_dir_all(volume.data.join("hubs").join(HUB).join("pages")).unwrap();
    volume.fill();
    let (_, text) = volume.log(&["repair", "--dry-run"]);
    volume.free(mebibytes_to_free(&text) << 20);
    // The repair does not count inodes, so it fails at the first file for which there is none.
    let mut fillers = Vec::new();
    loop {
        let path = volume.disk.0.path().join(fillers.len().to_string());
        if File::create(&path).is_err() {
            break;
        }
        fillers.push(path);
    }
    let before = volume.contents();
    let mut failures = 0;
    while let (1, text) = volume.log(&["repair"]) {
        assert!(text.contains("is unchanged"), "{text}");
        assert_eq!(volume.contents(), before, "{text}");
        fs::remove_file(fillers.pop().unwrap()).unwrap();
        failures += 1;
    }
    assert!(failures >= 5, "{failures}");
    assert_eq!(volume.log(&["verify"]).0, 0);
}

#[tokio::test]
#[ignore = "needs root, to mount a file system"]
async fn a_repair_that_adopts_the_pages_works_on_a_full_volume() {
    let volume = Volume::with_jobs(true).await;
    volume.lose_log_and_checkpoint();
    volume.fill();
    let pages = volume.pages();
    assert!(!pages.is_empty());
    let (code, text) = volume.log(&["repair"]);
    assert_eq!(code, 0, "{text}");
    assert_eq!(volume.pages(), pages);

    let gateway = volume.start().await;
    drain(&Api::new([gateway.address]), 0..JOBS).await;
}

#[tokio::test]
#[ignore = "needs root, to mount a file system"]
async fn a_restore_checks_its_space_first_and_counts_that_of_the_hub_that_it_replaces() {
    let source = Volume::with_jobs(true).await;
    let restore = [
        "restore",
        "--replace",
        "--from",
        source.data.to_str().unwrap(),
    ];
    let small = Volume::with_jobs(false).await;
    small.fill();
    let before = small.contents();
    let mut free_bytes = 0;
    loop {
        small.free(3 << 20);
        free_bytes += 3 << 20;
        let (code, text) = small.log(&restore);
        if code == 0 {
            break;
        }
        assert!(text.contains("has room for only"), "{text}");
        assert_eq!(small.contents(), before);
    }
    assert!(free_bytes < disk_usage(&small.data.join("hubs")));
    let gateway = small.start().await;
    drain(&Api::new([gateway.address]), 0..JOBS).await;
}
