//! `oncewire log`: its output for a hub, and operations on one hub of several.

use super::*;

fn log(directory: &Path, arguments: &[&str]) -> (i32, String, String) {
    let mut all = vec!["log"];
    all.extend(arguments);
    all.extend(["--data-dir", "data"]);
    run_to_completion(&mut oncewire_in(directory, &all))
}

/// Copies the hub `chat` to a new hub `other`.
fn copy_hub(directory: &Path) {
    let hubs = directory.join("data/hubs");
    std::fs::create_dir(hubs.join("other")).unwrap();
    for entry in std::fs::read_dir(hubs.join("chat")).unwrap() {
        let entry = entry.unwrap();
        std::fs::copy(entry.path(), hubs.join("other").join(entry.file_name())).unwrap();
    }
}

#[test]
fn a_damaged_hub_is_inspected_repaired_and_removed_without_affecting_others() {
    let directory = tempfile::tempdir().unwrap();
    serve_once(directory.path());
    copy_hub(directory.path());
    std::fs::write(directory.path().join("data/hubs/other/meta"), "nonsense").unwrap();
    for command in ["inspect", "verify"] {
        let (code, stdout, _) = log(directory.path(), &[command, "--hub", "chat"]);
        assert_eq!((code, stdout.contains("other")), (0, false), "{stdout}");
        let (code, stdout, _) = log(directory.path(), &[command, "--hub", "OTHER"]);
        assert_eq!(
            (
                code,
                stdout.contains("hub other: "),
                stdout.contains("chat")
            ),
            (1, true, false),
            "{stdout}"
        );
    }
    let (code, stdout, _) = log(directory.path(), &["repair", "--dry-run"]);
    assert_eq!(
        (code, stdout.contains("hub other: would be repaired")),
        (0, true),
        "{stdout}"
    );
    assert!(!directory.path().join("data/damaged").exists());
    let (code, stdout, stderr) = log(directory.path(), &["repair"]);
    assert_eq!(code, 0, "{stderr}");
    assert!(
        stdout.contains("hub chat: not damaged\n") && stdout.contains("hub other: repaired\n"),
        "{stdout}"
    );
    let (_, stdout, _) = log(directory.path(), &["verify"]);
    assert!(
        stdout.contains("hub chat: 3 records") && stdout.contains("hub other: 3 records"),
        "{stdout}"
    );

    std::fs::write(directory.path().join("data/hubs/other/meta"), "nonsense").unwrap();
    let (code, stdout, stderr) = log(directory.path(), &["remove", "--hub", "other"]);
    assert_eq!(
        (code, stdout.as_str()),
        (0, "hub other: removed\n"),
        "{stderr}"
    );
    assert!(!directory.path().join("data/hubs/other").exists());
    let (code, stdout, _) = log(directory.path(), &["verify"]);
    assert_eq!(
        (code, stdout.contains("hub chat: 3 records")),
        (0, true),
        "{stdout}"
    );
}

#[test]
fn a_missing_hub_is_named() {
    let directory = tempfile::tempdir().unwrap();
    serve_once(directory.path());
    for command in ["inspect", "verify", "repair", "remove"] {
        let (code, stdout, stderr) = log(directory.path(), &[command, "--hub", "nobody"]);
        assert_eq!((code, stdout.as_str()), (1, ""), "{stderr}");
        assert!(
            stderr.contains("there is no hub nobody in data"),
            "{stderr}"
        );
        let (code, _, stderr) = log(directory.path(), &[command, "--hub", "no/hub"]);
        assert_eq!((code, stderr.contains("--hub")), (2, true), "{stderr}");
    }
    let (code, _, stderr) = log(directory.path(), &["remove"]);
    assert_eq!((code, stderr.contains("--hub")), (2, true), "{stderr}");
}

#[test]
fn the_gateway_and_the_commands_ignore_foreign_files_with_a_warning() {
    let directory = tempfile::tempdir().unwrap();
    serve_once(directory.path());
    for file in [
        "data/notes.txt",
        "data/hubs/notes.txt",
        "data/hubs/chat/notes.txt",
    ] {
        std::fs::write(directory.path().join(file), "stray").unwrap();
    }
    std::fs::create_dir(directory.path().join("data/hubs/empty")).unwrap();
    let told = |log: &str| {
        log.lines()
            .filter(|line| line.contains("ignoring an unknown file"))
            .count()
    };
    for command in ["inspect", "verify"] {
        let (code, stdout, stderr) = log(directory.path(), &[command]);
        assert_eq!((code, told(&stderr)), (0, 4), "{stdout}{stderr}");
    }
    let running = RunningProcess::start(&mut oncewire_in(directory.path(), &DEV_ON_DATA));
    running.line_starting_with("demo page: ");
    running.signal("TERM");
    let (code, logged) = running.end();
    assert_eq!((code, told(&logged)), (Some(0), 4), "{logged}");
}

/// The epoch of the hub `chat`.
fn epoch(directory: &Path) -> String {
    let (code, stdout, stderr) = log(directory, &["inspect", "--hub", "chat"]);
    assert_eq!(code, 0, "{stdout}{stderr}");
    stdout
        .lines()
        .find(|line| line.contains("epoch "))
        .unwrap()
        .to_owned()
}

/// Moves a backup to the default data directory under `to`.
fn restore_backup(from: &Path, to: &Path) {
    std::fs::create_dir_all(to).unwrap();
    std::fs::rename(from, to.join("data")).unwrap();
}

#[test]
fn a_running_gateway_writes_a_backup_that_starts_in_a_new_epoch() {
    let directory = tempfile::tempdir().unwrap();
    serve_once(directory.path());
    let original = epoch(directory.path());
    let running = RunningProcess::start(&mut oncewire_in(directory.path(), &DEV_ON_DATA));
    running.line_starting_with("demo page: ");
    let socket = directory.path().join("data/control");
    assert_eq!(
        std::fs::metadata(&socket).unwrap().permissions().mode() & 0o777,
        0o600
    );
    let (code, stdout, stderr) = log(directory.path(), &["backup", "--to", "backup"]);
    assert_eq!((code, stderr.as_str()), (0, ""), "{stdout}");
    assert!(
        stdout.contains("hub chat: backed up, 0 subscriptions")
            && stdout.contains("begins a new epoch"),
        "{stdout}"
    );
    // A backup doesn't overwrite an existing one.
    let (code, _, stderr) = log(directory.path(), &["backup", "--to", "backup"]);
    assert_eq!(
        (code, stderr.contains("backup: it is not empty")),
        (1, true),
        "{stderr}"
    );
    let (code, _, stderr) = log(directory.path(), &["backup", "--to", "data/backup"]);
    assert_eq!(
        (code, stderr.contains("it is inside the data directory")),
        (1, true),
        "{stderr}"
    );
    running.signal("TERM");
    assert_eq!(running.end().0, Some(0));
    assert!(!socket.exists());
    assert_eq!(epoch(directory.path()), original);

    let restored = directory.path().join("restored");
    restore_backup(&directory.path().join("backup"), &restored);
    let (code, stdout, stderr) = log(&restored, &["verify"]);
    assert_eq!(
        (
            code,
            stdout.contains("hub chat: 4 records, 3 checkpoints, 1 sessions: ok")
        ),
        (0, true),
        "{stdout}{stderr}"
    );
    assert_eq!(
        epoch(&restored),
        original,
        "inspecting doesn't start a new epoch"
    );
    let (_, stdout, _) = log(&restored, &["inspect"]);
    assert!(
        stdout.contains("backup or repair: the next start begins a new epoch"),
        "{stdout}"
    );
    let running = RunningProcess::start(&mut oncewire_in(
        &restored,
        &[&DEV_ON_DATA[..], &["--log-format", "json"]].concat(),
    ));
    running.line_starting_with("demo page: ");
    // A stored hub starts without any request for it.
    while has_only_backed_up_records(&restored) {
        std::thread::sleep(Duration::from_millis(10));
    }
    running.signal("TERM");
    assert_eq!(running.end().0, Some(0));
    assert_ne!(epoch(&restored), original);
    let (_, stdout, _) = log(&restored, &["verify"]);
    assert!(stdout.contains("0 sessions: ok"), "{stdout}");
}

/// Returns `true` if the gateway running on a restored backup has not started its hub yet. Checks this by
/// taking another backup.
fn has_only_backed_up_records(directory: &Path) -> bool {
    let looked_at = directory.join("looked-at");
    let (code, stdout, stderr) = log(directory, &["backup", "--to", "looked-at"]);
    assert_eq!(code, 0, "{stdout}{stderr}");
    let verify = ["log", "verify", "--data-dir", "looked-at"];
    let (code, stdout, stderr) = run_to_completion(&mut oncewire_in(directory, &verify));
    assert_eq!(code, 0, "{stdout}{stderr}");
    std::fs::remove_dir_all(&looked_at).unwrap();
    stdout.contains("hub chat: 4 records")
}

#[test]
fn an_unused_directory_is_backed_up_and_a_restored_one_keeps_its_data() {
    let directory = tempfile::tempdir().unwrap();
    serve_once(directory.path());
    let (code, stdout, stderr) = log(directory.path(), &["backup", "--to", "backup"]);
    assert_eq!((code, stderr.as_str()), (0, ""), "{stdout}");
    let (code, stdout, _) = log(directory.path(), &["repair", "--restored"]);
    assert_eq!(code, 0, "{stdout}");
    assert!(stdout.starts_with("hub chat: not damaged, and marked as restored\n"));
    for cost in ["new epoch", "sessions end", "409", "410", "revocations"] {
        assert!(stdout.contains(cost), "{stdout}");
    }
    let (_, stdout, _) = log(directory.path(), &["inspect"]);
    assert!(
        stdout.contains("backup or repair: the next start begins a new epoch"),
        "{stdout}"
    );
    assert!(stdout.contains("sessions opened: 1"), "{stdout}");
}

#[test]
fn an_unfinished_backup_is_refused_with_advice() {
    let directory = tempfile::tempdir().unwrap();
    serve_once(directory.path());
    std::fs::remove_file(directory.path().join("data/format")).unwrap();
    std::fs::write(directory.path().join("data/copying"), "").unwrap();
    let mut dev = oncewire_in(directory.path(), &DEV_ON_DATA);
    let mut inspect = oncewire_in(directory.path(), &["log", "inspect", "--data-dir", "data"]);
    for command in [&mut dev, &mut inspect] {
        let (code, stdout, stderr) = run_to_completion(command);
        assert_eq!((code, stdout.as_str()), (1, ""), "{stderr}");
        assert!(
            stderr.contains("data is an incomplete backup")
                && stderr.contains("run the backup again, into a new directory"),
            "{stderr}"
        );
    }
}

#[test]
fn a_backup_skips_a_damaged_hub_and_names_it() {
    let directory = tempfile::tempdir().unwrap();
    serve_once(directory.path());
    copy_hub(directory.path());
    std::fs::write(directory.path().join("data/hubs/other/meta"), "nonsense").unwrap();
    let (code, stdout, stderr) = log(directory.path(), &["backup", "--to", "backup"]);
    assert!(
        stdout.contains("hub chat: backed up") && stdout.contains("hub other: skipped: "),
        "{stdout}"
    );
    assert_eq!(
        (code, stderr.as_str()),
        (1, "oncewire: damaged hubs left out of the backup: 1\n")
    );
    restore_backup(
        &directory.path().join("backup"),
        &directory.path().join("restored"),
    );
    let (code, stdout, _) = log(&directory.path().join("restored"), &["verify"]);
    assert_eq!((code, stdout.matches(": ok").count()), (1, 1), "{stdout}");
    assert!(stdout.contains("hub other is missing"), "{stdout}");
}

#[test]
fn a_log_can_be_inspected_and_verified_and_a_repair_leaves_it_alone() {
    let directory = tempfile::tempdir().unwrap();
    let log = |command: &str| log(directory.path(), &[command]);
    for command in ["inspect", "verify", "repair"] {
        let (code, _, stderr) = log(command);
        assert_eq!(code, 1, "{command} of a directory that is not there");
        assert!(stderr.contains("data"), "{stderr}");
    }
    assert!(!directory.path().join("data").exists());

    serve_once(directory.path());
    let (code, before, _) = log("inspect");
    assert_eq!(code, 0);
    for word in [
        "hub chat: ok",
        "epoch ",
        "sessions opened: 1, ",
        "segment 00000000000000000000.seg: offsets 0..",
    ] {
        assert!(before.contains(word), "{word}: {before}");
    }
    let (code, verified, _) = log("verify");
    assert_eq!(
        (
            code,
            verified.contains("hub chat: 3 records, 3 checkpoints, 1 sessions: ok")
        ),
        (0, true),
        "{verified}"
    );

    let (code, told, _) = log("repair");
    assert_eq!((code, told.as_str()), (0, "hub chat: not damaged\n"));
    assert_eq!(log("inspect").1, before);
    let (code, _, stderr) = self::log(directory.path(), &["repair", "--discard"]);
    assert_eq!(
        (code, stderr.contains("only for NATS")),
        (2, true),
        "{stderr}"
    );
}

#[test]
fn damage_in_a_log_is_found_and_its_location_reported() {
    let directory = tempfile::tempdir().unwrap();
    serve_once(directory.path());
    let segment = directory
        .path()
        .join("data/hubs/chat/00000000000000000000.seg");
    let mut bytes = std::fs::read(&segment).unwrap();
    let role = b"webpubsub.joinLeaveGroup";
    let places: Vec<_> = (0..bytes.len())
        .filter(|&at| bytes[at..].starts_with(role))
        .collect();
    assert!(!places.is_empty());
    places.iter().for_each(|&at| bytes[at] ^= 0xff);
    std::fs::write(&segment, bytes).unwrap();
    for command in ["inspect", "verify"] {
        let (code, stdout, stderr) = log(directory.path(), &[command]);
        assert_eq!(code, 1, "{stdout}{stderr}");
        assert!(
            stdout.contains("damaged: ") && stdout.contains("00000000000000000000.seg"),
            "{stdout}"
        );
    }
}

#[test]
fn audit_exits_with_0_if_balanced_1_if_a_hub_fails_and_2_for_wrong_usage() {
    let directory = tempfile::tempdir().unwrap();
    let audit = |arguments: &[&str]| {
        run_to_completion(oncewire_in(directory.path(), &["log", "audit"]).args(arguments))
    };
    serve_once(directory.path());
    for arguments in [
        &[][..],
        &["--data-dir", "nowhere"],
        &["--data-dir", "data", "--hub", "nobody"],
        &["--unknown"],
    ] {
        let (code, stdout, stderr) = audit(arguments);
        assert_eq!((code, stdout.as_str()), (2, ""), "{arguments:?}: {stderr}");
    }
    copy_hub(directory.path());
    std::fs::write(directory.path().join("data/hubs/other/meta"), "nonsense").unwrap();
    let (code, stdout, _) = audit(&["--data-dir", "data", "--hub", "chat"]);
    assert!(
        code == 0 && stdout.starts_with("hub chat: balanced\n  published: 0\n"),
        "{stdout}"
    );
    std::fs::write(directory.path().join("disk.toml"), "data_dir = 'data'").unwrap();
    assert_eq!(audit(&["--config", "disk.toml", "--hub", "chat"]).1, stdout);
    let (code, stdout, _) = audit(&["--data-dir", "data"]);
    assert!(
        code == 1 && stdout.contains("chat: balanced") && stdout.contains("other: can't be read"),
        "{stdout}"
    );
}
