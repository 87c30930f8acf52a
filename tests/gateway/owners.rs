//! Root runs commands on a data directory that belongs to another user.

use std::fs::{self, Permissions};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, lchown, symlink};
use std::path::{Path, PathBuf};
use std::process::Command;

use oncewire_soak::damage::Site;

use super::damage::{Queue, batch_with, flip_a_bit, job_text, new_site, run, start_healthy};
use crate::support::{BINARY, HUB};

const OWNER: u32 = 40_001;
const GROUP: u32 = 40_002;
const STRANGER: u32 = 40_003;

/// Returns `path` and all that is below it.
fn entries(path: &Path) -> Vec<PathBuf> {
    let mut all = vec![path.to_owned()];
    if path.is_dir() {
        for entry in fs::read_dir(path).unwrap() {
            all.extend(entries(&entry.unwrap().path()));
        }
    }
    all
}

fn set_mode(path: &Path, mode: u32) {
    fs::set_permissions(path, Permissions::from_mode(mode)).unwrap();
}

#[track_caller]
fn expect_owned(directory: &Path) {
    for path in entries(directory) {
        let entry = fs::symlink_metadata(&path).unwrap();
        assert_eq!((entry.uid(), entry.gid()), (OWNER, GROUP), "{path:?}");
    }
}

/// Returns a stopped site with 300 jobs, whose data directory belongs to `OWNER`. It is in one of root's with `mode`.
async fn owned_site(mode: u32) -> Site {
    let mut site = new_site();
    let queue = Queue::create(site.start().await.unwrap(), HUB).await;
    queue.publish(0..300).await;
    site.stop().await.unwrap();
    for path in entries(&site.data()) {
        lchown(path, Some(OWNER), Some(GROUP)).unwrap();
    }
    set_mode(&site.path(""), mode);
    site
}

#[tokio::test]
#[ignore = "needs root, to act as other users"]
async fn root_leaves_only_files_of_the_owner_even_below_a_directory_that_is_closed_to_them() {
    for mode in [0o755, 0o700] {
        let mut site = owned_site(mode).await;
        flip_a_bit(&site, &batch_with(&site, &job_text(100)));
        fs::remove_file(site.data().join("format")).unwrap();
        assert!(run(&site, &["repair"], 0).await.says(HUB, "repaired"));
        expect_owned(&site.data());

        let backup = site.path("backups/monday");
        run(&site, &["backup", "--to", backup.to_str().unwrap()], 0).await;
        expect_owned(&backup);

        let address = start_healthy(&mut site).await;
        let jobs = Queue::at(address, HUB).drain().await;
        assert_eq!(jobs, Vec::from_iter((0..100).chain(200..300)));
        Queue::create(address, "other").await;
        let backup = site.path("backups/tuesday");
        fs::create_dir(&backup).unwrap();
        run(&site, &["backup", "--to", backup.to_str().unwrap()], 0).await;
        expect_owned(&backup);
        site.stop().await.unwrap();
        expect_owned(&site.data());

        fs::remove_file(site.data().join("lock")).unwrap();
        run(&site, &["repair", "--restored"], 0).await;
        run(&site, &["remove", "--hub", "other"], 0).await;
        expect_owned(&site.data());
    }
}

#[tokio::test]
#[ignore = "needs root, to act as other users"]
async fn the_owner_s_links_lead_root_to_nothing_of_its_own() {
    let site = owned_site(0o755).await;
    let secret = site.path("secret");
    fs::write(&secret, "root's").unwrap();
    set_mode(&secret, 0o600);

    let certificate = site.data().join("self-signed-planted.pem");
    symlink(&secret, &certificate).unwrap();
    let backup = site.path("backup");
    run(&site, &["backup", "--to", backup.to_str().unwrap()], 1).await;
    assert!(!backup.join("self-signed-planted.pem").exists());
    fs::remove_file(certificate).unwrap();

    let (closed, link) = (site.path("closed"), site.path("link"));
    fs::create_dir(&closed).unwrap();
    symlink(&closed, &link).unwrap();
    lchown(&link, Some(OWNER), Some(GROUP)).unwrap();
    for target in [link.join("backup"), link] {
        run(&site, &["backup", "--to", target.to_str().unwrap()], 1).await;
        assert_eq!(entries(&closed).len(), 1);
        assert_eq!(fs::metadata(&closed).unwrap().uid(), 0);
    }

    fs::remove_file(site.data().join("format")).unwrap();
    symlink(&secret, site.data().join("format.tmp")).unwrap();
    run(&site, &["repair"], 1).await;
    assert_eq!(fs::read_to_string(&secret).unwrap(), "root's");
}

/// Below a directory that is closed to the owner, the process keeps root's right to read.
#[tokio::test]
#[ignore = "needs root, to act as other users"]
async fn a_planted_certificate_is_not_copied_even_if_the_process_may_read_everything() {
    let mut site = owned_site(0o700).await;
    let secret = site.path("secret");
    fs::write(&secret, "root's").unwrap();
    set_mode(&secret, 0o600);
    symlink(&secret, site.data().join("self-signed-x.pem")).unwrap();
    let backup = site.path("backup");
    let arguments = ["backup", "--to", backup.to_str().unwrap()];
    for is_running in [false, true] {
        if is_running {
            start_healthy(&mut site).await;
        }
        let output = run(&site, &arguments, 1).await;
        assert!(output.text.contains("symbolic link"), "{}", output.text);
        assert!(!backup.join("self-signed-x.pem").exists());
    }
}

/// Any user can make such a link, unless the system protects hard links.
#[tokio::test]
#[ignore = "needs root, to act as other users"]
async fn a_hard_link_is_copied_only_if_its_file_is_the_owner_s() {
    let site = owned_site(0o700).await;
    let secret = site.path("secret");
    fs::write(&secret, "root's").unwrap();
    set_mode(&secret, 0o600);
    fs::hard_link(&secret, site.data().join("self-signed-x.pem")).unwrap();
    let backup = site.path("backup");
    let arguments = ["backup", "--to", backup.to_str().unwrap()];
    let output = run(&site, &arguments, 1).await;
    assert!(output.text.contains("hard link"), "{}", output.text);
    assert!(!backup.join("self-signed-x.pem").exists());

    lchown(&secret, Some(OWNER), Some(GROUP)).unwrap();
    run(&site, &arguments, 0).await;
    assert!(backup.join("self-signed-x.pem").exists());
}

#[tokio::test]
#[ignore = "needs root, to act as other users"]
async fn a_third_user_changes_nothing_even_with_the_permission() {
    let site = owned_site(0o755).await;
    flip_a_bit(&site, &batch_with(&site, &job_text(100)));
    for path in entries(&site.data()) {
        set_mode(&path, 0o777);
    }
    let before = site.snapshot().unwrap();
    // The checkout may be closed to other users.
    let binary = Path::new(BINARY);
    let mut command = Command::new("setpriv");
    command.current_dir(binary.parent().unwrap());
    command.args([format!("--reuid={STRANGER}"), format!("--regid={STRANGER}")]);
    command.args([
        "--clear-groups",
        "./oncewire",
        "log",
        "repair",
        "--data-dir",
    ]);
    let output = command.arg(site.data()).output().unwrap();
    let message = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(1), "{message}");
    assert!(message.contains(&format!("user {OWNER}")), "{message}");
    assert!(site.snapshot().unwrap() == before);
}
