//! What operators get wrong: a copy that stops, the wrong backup, the wrong target, and too little space.

use std::process::Stdio;

use oncewire::store::disk_usage;
use rustix::process::{Pid, Signal, kill_process};
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, BufReader};

use super::*;

const HUBS: [&str; 2] = ["chat", "mail"];
const CHAT_RETURNS: &str = "hub chat: unchanged, and back in service";
const MAIL_IS_MISSING: &str = "hub mail is missing";

impl Place {
    /// Returns a command's exit code and all that it prints.
    pub(super) async fn run(&self, line: &str) -> (i32, String) {
        let output = with_timeout(self.command(line).output()).await.unwrap();
        let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        (output.status.code().expect(&text), text)
    }

    /// Like `run`, but sends `signal` at a step. Returns `None` if the command has fewer, and has succeeded.
    async fn signal_at(&self, line: &str, step: usize, signal: Signal) -> Option<(i32, String)> {
        let mut command = self.command(line);
        command.env("ONCEWIRE_PAUSE_AT_STEP", step.to_string());
        command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
        let mut child = command.spawn().unwrap();
        let pid = Pid::from_raw(child.id().unwrap() as i32).unwrap();
        let mut errors = BufReader::new(child.stderr.take().unwrap()).lines();
        let mut text = String::new();
        while let Some(line) = with_timeout(errors.next_line()).await.unwrap() {
            match line.as_str() {
                "paused" => kill_process(pid, signal).unwrap(),
                "stopping" => drop(child.stdin.take()),
                _ => text += &format!("{line}\n"),
            }
        }
        let is_signalled = child.stdin.is_none();
        let mut output = child.stdout.take().unwrap();
        output.read_to_string(&mut text).await.unwrap();
        let code = child.wait().await.unwrap().code().expect(&text);
        assert!(is_signalled || code == 0, "{text}");
        is_signalled.then_some((code, text))
    }

    /// Gives each of `hubs` a queue with `jobs`.
    async fn fill(&self, hubs: &[&str], jobs: &[&str]) {
        let node = self.start().await;
        for hub in hubs {
            let path = format!("/api/hubs/{hub}/subscriptions/jobs");
            let request = signed_at(node.address, "PUT", &path)
                .header("content-type", "application/json")
                .body(json!({"groups": ["in"]}).to_string());
            assert!(request.send_until_served().await.status < 300);
            for job in jobs {
                assert_eq!(send_job(&node, hub, job).await, 202);
            }
        }
        node.stop().await;
    }

    /// Returns a place whose data directory is a backup of this one.
    pub(super) async fn back_up(&self) -> Self {
        let backup = Self::on_disk("");
        let line = format!("log backup --to {}", backup.path("data").display());
        self.expect(&line, 0, &[]).await;
        backup
    }

    /// Returns what a backup says about the hubs. It skips those that are out of service.
    async fn describe(&self) -> String {
        let (_, text) = self.run("log backup --to look").await;
        fs::remove_dir_all(self.path("look")).expect(&text);
        text
    }
}

async fn send_job(node: &Node, hub: &str, job: &str) -> u16 {
    let path = format!("/api/hubs/{hub}/groups/in/:send");
    let request = signed_at(node.address, "POST", &path).header("content-type", "text/plain");
    request.body(job.to_owned()).send().await.status
}

/// Returns a backup of both hubs, with two jobs each.
async fn backup_of_two_hubs() -> Place {
    let source = Place::on_disk("");
    source.fill(&HUBS, &["one", "two"]).await;
    source.back_up().await
}

/// Returns a backup that fails the check of a restore.
async fn backup_without_segments() -> Place {
    let backup = backup_of_two_hubs().await;
    fs::remove_file(backup.path("data/hubs/chat/00000000000000000000.seg")).unwrap();
    backup
}

pub(super) fn files_in(directory: &Path) -> Vec<PathBuf> {
    let mut files = Vec::new();
    for entry in fs::read_dir(directory).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            files.extend(files_in(&path));
        } else {
            files.push(path);
        }
    }
    files.sort();
    files
}

/// Returns a place with only these `files` of `backup`.
fn copy_of(backup: &Place, files: &[PathBuf]) -> Place {
    let copy = Place::on_disk("");
    for file in files {
        let path = copy
            .path("")
            .join(file.strip_prefix(backup.path("")).unwrap());
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::copy(file, path).unwrap();
    }
    copy
}

for_both_stores!(
    a_copy_that_stops_after_any_file_is_refused,
    a_missing_hub_is_named_and_the_other_can_be_restored,
    a_signal_at_any_step_leaves_each_hub_old_new_or_named_as_unfinished,
    a_hub_that_the_target_lacked_stays_out_after_a_signal_until_the_restore_is_cancelled,
    a_killed_restore_is_cancelled_for_the_hubs_that_it_has_not_changed,
    a_second_run_finishes_the_unfinished_hubs_and_leaves_the_others,
    a_hub_that_a_backup_has_left_out_is_missing_from_it,
    only_create_makes_a_target_and_each_command_names_it,
    a_restore_tells_the_operator_to_clear_the_list_of_connections,
    a_backup_and_a_backup_of_that_count_what_the_hub_has
);

async fn a_copy_that_stops_after_any_file_is_refused(place: Place) {
    place.fill(&HUBS, &["job"]).await;
    let backup = place.back_up().await;
    let mut files = files_in(&backup.path("data"));
    // A copy without `lock` is complete, so that file never comes last.
    let lock = files.pop().unwrap();
    assert!(lock.ends_with("lock"));
    let format_first = files.clone();
    files.push(lock);
    files.reverse();
    for order in [format_first, files] {
        for count in 1..order.len() {
            let (copied, missing) = order.split_at(count);
            let copy = copy_of(&backup, copied);
            let said = ["copy of a backup"];
            copy.expect("log verify", 1, &said).await;
            place
                .expect(&copy.restore_line(" --replace"), 1, &said)
                .await;
            if !copy.path("data/format").exists() {
                copy.expect("log repair", 1, &said).await;
                copy.expect("serve", 1, &said).await;
                continue;
            }
            let node = copy.start_damaged().await;
            for hub in HUBS {
                let directory = backup.path("data/hubs").join(hub);
                let is_incomplete = missing.iter().any(|file| file.starts_with(&directory));
                let status = if is_incomplete { 503 } else { 202 };
                assert_eq!(
                    send_job(&node, hub, "new").await,
                    status,
                    "{hub} in {copied:?}"
                );
            }
            node.kill().await;
        }
        copy_of(&backup, &order).expect_hub(&["job"], &[]).await;
    }
    place.expect_hub(&["job"], &[]).await;
}

#[tokio::test]
async fn a_copy_that_stops_after_the_certificate_is_refused() {
    let source = Place::on_disk("");
    source.fill(&HUBS, &["job"]).await;
    fs::write(source.path("data/self-signed.pem"), "key and certificate").unwrap();
    let backup = source.back_up().await;
    let copy = copy_of(&backup, &[backup.path("data/self-signed.pem")]);
    copy.expect("serve", 1, &["copy of a backup"]).await;
}

async fn a_missing_hub_is_named_and_the_other_can_be_restored(target: Place) {
    let copy = backup_of_two_hubs().await;
    fs::remove_dir_all(copy.path("data/hubs/mail")).unwrap();
    target
        .expect(&copy.restore_line(""), 1, &[MAIL_IS_MISSING])
        .await;
    target.expect("log verify", 0, &["there are no hubs"]).await;
    target
        .expect(&copy.restore_line(" --hub chat"), 0, &[])
        .await;
    target.expect_hub(&["one", "two"], &[]).await;

    // Neither a start nor a repair forgets the hub.
    copy.start_damaged().await.kill().await;
    copy.expect("log repair", 1, &[MAIL_IS_MISSING]).await;
    copy.expect("log verify", 1, &[MAIL_IS_MISSING]).await;
    copy.expect("log remove --hub mail", 0, &[]).await;
    copy.expect("log verify", 0, &[]).await;
    assert!(
        !fs::read_to_string(copy.path("data/format"))
            .unwrap()
            .contains("hub")
    );
}

#[tokio::test]
async fn an_incomplete_copy_can_be_completed_by_a_restore_or_salvaged_by_a_repair() {
    let source = Place::on_disk("");
    source.fill(&["mail"], &[]).await;
    let node = source.start().await;
    api_of(&node).create_paged("jobs", &["paged"]).await;
    node.stop().await;
    let copy = source.back_up().await;
    fs::remove_dir_all(copy.path("data/hubs/chat/pages")).unwrap();
    fs::remove_dir_all(copy.path("data/hubs/mail")).unwrap();

    copy.expect(&source.restore_line(" --hub mail --replace"), 0, &[])
        .await;
    let said = ["a part of hub chat is missing", "hub chat: repaired"];
    copy.expect("log repair", 0, &said).await;
    copy.expect("log verify", 0, &["hub mail"]).await;
    copy.expect_hub(&["paged"], &[]).await;
}

#[tokio::test]
async fn a_list_that_is_cut_off_is_refused() {
    let backup = backup_of_two_hubs().await;
    let format = backup.path("data/format");
    let text = fs::read_to_string(&format).unwrap();
    fs::write(&format, text.lines().next().unwrap()).unwrap();
    backup.expect("log verify", 1, &["incomplete copy"]).await;
}

async fn a_signal_at_any_step_leaves_each_hub_old_new_or_named_as_unfinished(target: Place) {
    let backup = backup_of_two_hubs().await;
    let replace = backup.restore_line(" --replace");
    target.fill(&HUBS, &["old"]).await;
    let old = target.back_up().await;
    let mut outcomes = Vec::new();
    while let Some((code, said)) = target
        .signal_at(&replace, outcomes.len() + 1, Signal::INT)
        .await
    {
        let found = target.describe().await;
        let outcome = HUBS.map(|hub| {
            let (state, line) = if said.contains(&format!("hub {hub}: unfinished")) {
                ("unfinished", "skipped")
            } else if code == 0 {
                ("new", "backed up, 1 subscriptions with 2 jobs")
            } else {
                ("old", "backed up, 1 subscriptions with 1 jobs")
            };
            assert!(
                found.contains(&format!("hub {hub}: {line}")),
                "{said}{found}"
            );
            state
        });
        if outcome != ["old", "old"] {
            target.expect(&old.restore_line(" --replace"), 0, &[]).await;
        }
        outcomes.push(outcome);
    }
    assert_eq!(outcomes.first(), Some(&["old", "old"]));
    assert!(outcomes.contains(&["unfinished", "old"]), "{outcomes:?}");
    assert_eq!(outcomes.last(), Some(&["new", "new"]));
}

async fn a_hub_that_the_target_lacked_stays_out_after_a_signal_until_the_restore_is_cancelled(
    target: Place,
) {
    let backup = backup_without_segments().await;
    let replace = backup.restore_line(" --replace");
    target.fill(&["chat"], &["newer"]).await;
    let (code, said) = target.signal_at(&replace, 1, Signal::TERM).await.unwrap();
    assert!(code == 1 && said.contains(CHAT_RETURNS), "{said}");
    let said = [CHAT_RETURNS, "hub mail: unfinished", "--cancel"];
    target.expect(&replace, 1, &said).await;
    let node = target.start_damaged().await;
    assert_eq!(send_job(&node, "mail", "nowhere").await, 503);
    node.kill().await;

    target
        .expect("log restore --cancel", 0, &["hub mail: not restored"])
        .await;
    target
        .expect("log verify --hub mail", 1, &["there is no hub mail"])
        .await;
    target.expect_hub(&["newer"], &[]).await;
}

async fn a_killed_restore_is_cancelled_for_the_hubs_that_it_has_not_changed(target: Place) {
    let backup = backup_of_two_hubs().await;
    let replace = backup.restore_line(" --replace");
    target.fill(&HUBS, &["newer"]).await;
    target.expect(&format!("{replace} --cancel"), 2, &[]).await;
    for step in 1.. {
        assert!(target.interrupt(&replace, step).await);
        target
            .expect("log verify", 1, &["log restore --cancel"])
            .await;
        let (code, said) = target.run("log restore --cancel").await;
        assert!(said.contains("hub mail: unchanged"), "{said}");
        if code != 0 {
            assert!(
                step > 1 && said.contains("can't return to service: chat\n"),
                "{said}"
            );
            break;
        }
        target.expect_hub(&["newer"], &[]).await;
    }
    target.expect("log verify --hub mail", 0, &[]).await;
    target
        .expect(&backup.restore_line(" --hub chat"), 0, &[])
        .await;
    target
        .expect("log restore --cancel", 0, &["no unfinished restore"])
        .await;
    target.expect_hub(&["one", "two"], &[]).await;
}

async fn a_second_run_finishes_the_unfinished_hubs_and_leaves_the_others(target: Place) {
    let backup = backup_of_two_hubs().await;
    let replace = backup.restore_line(" --replace");
    target.fill(&HUBS, &["a", "b", "c"]).await;
    for step in 1.. {
        let (_, said) = target.signal_at(&replace, step, Signal::INT).await.unwrap();
        if said.contains("hub chat: unfinished") {
            assert!(said.contains("hub mail: unchanged"), "{said}");
            assert!(said.contains("again without --replace"), "{said}");
            break;
        }
    }
    let node = target.start_damaged().await;
    assert_eq!(send_job(&node, "mail", "new").await, 202);
    node.kill().await;

    let said = ["hub chat: restored", "hub mail: left as it is"];
    target.expect(&backup.restore_line(""), 0, &said).await;
    let found = target.describe().await;
    for (hub, jobs) in [("chat", 2), ("mail", 4)] {
        let line = format!("hub {hub}: backed up, 1 subscriptions with {jobs} jobs");
        assert!(found.contains(&line), "{found}");
    }
}

#[tokio::test]
async fn a_backup_is_refused_as_a_target_until_a_gateway_has_used_it() {
    let original = Place::on_disk("");
    original.fill(&HUBS, &["old"]).await;
    let backup = original.back_up().await;
    original.fill(&HUBS, &["new"]).await;
    let swapped = original.restore_line(" --replace");
    let contents = || {
        let files = files_in(&backup.path("data"));
        Vec::from_iter(
            files
                .into_iter()
                .map(|file| (fs::read(&file).unwrap(), file)),
        )
    };
    for has_lock in [true, false] {
        if !has_lock {
            fs::remove_file(backup.path("data/lock")).unwrap();
        }
        let before = contents();
        backup.expect(&swapped, 1, &["is a backup", "--from"]).await;
        assert!(contents() == before);
    }
    backup.expect_hub(&["old"], &[]).await;
    backup.expect(&swapped, 0, &[]).await;
    backup.expect_hub(&["old", "new"], &[]).await;
}

async fn a_hub_that_a_backup_has_left_out_is_missing_from_it(place: Place) {
    let backup = backup_of_two_hubs().await;
    place.expect(&backup.restore_line(""), 0, &[]).await;
    assert!(
        place
            .interrupt(&backup.restore_line(" --replace --hub mail"), 1)
            .await
    );
    let partial = Place::on_disk("");
    let line = format!("log backup --to {}", partial.path("data").display());
    place.expect(&line, 1, &["hub mail: skipped"]).await;

    let target = Place::on_disk("");
    partial.expect("log verify", 1, &[MAIL_IS_MISSING]).await;
    target
        .expect(&partial.restore_line(""), 1, &[MAIL_IS_MISSING])
        .await;
    let node = partial.start_damaged().await;
    assert_eq!(send_job(&node, "mail", "nowhere").await, 503);
    node.kill().await;
    partial.expect("log remove --hub mail", 0, &[]).await;
    target
        .expect(&partial.restore_line(""), 0, &["with 2 jobs"])
        .await;
}

#[tokio::test]
async fn after_a_killed_restore_a_repair_and_a_mistyped_cancel_say_what_to_cancel() {
    let source = source_with(&[], "").await;
    let target = Place::on_disk("");
    assert!(target.interrupt(&source.restore_line(""), 1).await);
    target
        .expect("log repair", 1, &["log restore --cancel"])
        .await;
    target
        .expect(
            "log restore --cancel --hub cat",
            1,
            &["out of service: chat"],
        )
        .await;
}

#[tokio::test]
async fn a_snapshot_whose_repair_lacks_room_does_not_continue_its_epoch() {
    let place = Place::on_disk("");
    let node = place.start().await;
    api_of(&node).create_paged("jobs", &["paged"]).await;
    let session = node.reliable("cy").await.identity();
    node.stop().await;
    fs::remove_dir_all(place.path("data/hubs/chat/pages")).unwrap();
    fs::remove_file(place.path("data/ballast")).ok();
    let volume_bytes = disk_usage(&place.path("data")) + 16_384;
    let mut repair = place.command("log repair --restored");
    repair.env("ONCEWIRE_TEST_VOLUME_BYTES", volume_bytes.to_string());
    expect_output(&mut repair, 1, &["hub chat: can't be repaired"]).await;
    let node = place.start_damaged().await;
    node.recover(&session).await.expect_close(1008).await;
}

async fn only_create_makes_a_target_and_each_command_names_it(target: Place) {
    let name = if let Some(cluster) = &target.cluster {
        format!("prefix ow in NATS at {}", cluster.nats.urls()[0])
    } else {
        // The default data directory is relative to the working directory.
        fs::write(target.path("oncewire.toml"), "").unwrap();
        let directory = target.path("").canonicalize().unwrap();
        directory.join("data").display().to_string()
    };
    let source = source_with(&["job"], "").await;
    let restore = format!(
        "log restore --replace --from {}",
        source.path("data").display()
    );
    target.expect(&restore, 1, &[&name, "--create"]).await;
    target.expect("log restore --cancel", 1, &[&name]).await;
    target.expect("log verify", 1, &[]).await;
    assert!(!target.path("data").exists());
    for line in [
        &format!("{restore} --create"),
        &restore,
        "log backup --to copy",
        "log repair --restored",
        "log remove --hub chat",
    ] {
        target.expect(line, 0, &[&name]).await;
    }
}

async fn a_restore_tells_the_operator_to_clear_the_list_of_connections(target: Place) {
    let source = source_with(&[], "").await;
    for line in [
        &source.restore_line(""),
        "log repair --restored",
        "log backup --to copy",
    ] {
        target
            .expect(line, 0, &["`disconnected`", "own list of connections"])
            .await;
    }
}

async fn a_backup_and_a_backup_of_that_count_what_the_hub_has(place: Place) {
    const COUNTS: &str = "hub chat: backed up, 1 subscriptions with 3 jobs and 2 dead letters, 4 messages in history";
    let settings = fs::read_to_string(place.path("oncewire.toml")).unwrap();
    fs::write(
        place.path("oncewire.toml"),
        format!("{settings}\n{HISTORY}"),
    )
    .unwrap();
    let node = place.start_with(&["job"; 5], "ann").await;
    let api = api_of(&node);
    let taken = api.take("jobs", 3).await;
    api.settle_all(&taken[..2], json!({"outcome": "deadLetter"}))
        .await;
    api.publish("room", &["said"; 4]).await;
    place.expect("log backup --to copy", 0, &[COUNTS]).await;
    place
        .expect("log backup --data-dir copy --to second", 0, &[COUNTS])
        .await;
    place
        .expect(
            "log verify --data-dir second",
            0,
            &["3 jobs and 2 dead letters"],
        )
        .await;
}

/// Returns a cluster with room for its hub `chat`, but not for a second copy of that.
async fn crowded_cluster() -> Place {
    let nats = Nats::start_with(
        1,
        "jetstream { sync_interval: always, max_file_store: 99MB }\n",
    );
    let mut place = Place::in_cluster(Cluster::on(nats.unwrap(), ""));
    place
        .fill(&["chat"], &["l".repeat(900_000).as_str(); 5])
        .await;
    place.fill(&["mail"], &["small"]).await;
    place.nats().stop(0).unwrap();
    place.nats().edit_configuration(0, "99MB", "12MB").unwrap();
    place.nats().restart_all().unwrap();
    place
}

#[tokio::test]
#[ignore = "needs nats-server"]
async fn a_dry_run_finds_that_nats_lacks_room() {
    let place = crowded_cluster().await;
    let said = ["hub chat: failed: this needs", "hub mail: would be kept"];
    place
        .expect("log repair --restored --dry-run", 1, &said)
        .await;
    place.expect("log verify", 0, &[]).await;
    place
        .expect("log repair --restored", 1, &[said[0], "hub mail: kept"])
        .await;
}

#[tokio::test]
#[ignore = "needs nats-server"]
async fn a_hub_that_waits_for_a_new_epoch_stays_out_whatever_a_restore_does_and_others_return() {
    let backup = backup_without_segments().await;
    let replace = backup.restore_line(" --replace");
    let place = Place::in_nats("");
    place.fill(&HUBS, &["job"]).await;
    assert!(place.interrupt("log repair --restored --hub chat", 1).await);
    for line in [&replace, "log restore --cancel"] {
        assert!(place.interrupt(&replace, 1).await);
        place.expect(line, 1, &[]).await;
        place.expect("log verify --hub mail", 0, &[]).await;
        place
            .expect(
                "log verify --hub chat",
                1,
                &["repair --restored` has not finished"],
            )
            .await;
    }
    assert!(place.interrupt(&replace, 1).await);
    place
        .expect(
            "log repair --restored",
            0,
            &["hub chat: kept", "hub mail: kept"],
        )
        .await;
    place.expect_hub(&["job"], &[]).await;
}

#[tokio::test]
async fn a_backup_on_the_gateway_s_volume_is_refused_if_it_would_use_the_reserve() {
    let place = Place::on_disk("");
    place
        .fill(&["chat"], &["l".repeat(900_000).as_str(); 4])
        .await;
    fs::remove_file(place.path("data/ballast")).ok();
    let used_bytes = disk_usage(&place.path("data"));
    let hub_bytes = disk_usage(&place.path("data/hubs"));
    let with_free = |line: &str, free_bytes: u64| {
        let mut command = place.command(line);
        command.env(
            "ONCEWIRE_TEST_VOLUME_BYTES",
            (used_bytes + free_bytes).to_string(),
        );
        command
    };
    let backup = "log backup --to copy";
    let said = ["the backup needs", "has room for only"];
    let just_enough = hub_bytes + 100_000;
    expect_output(&mut with_free(backup, just_enough), 1, &said).await;
    let node = Node::start(&mut with_free("serve", just_enough)).await;
    place.expect(backup, 1, &said).await;
    assert!(!place.path("copy").exists());
    node.stop().await;
    expect_output(&mut with_free(backup, 4 * used_bytes), 0, &[]).await;
}

#[tokio::test]
#[ignore = "needs nats-server"]
async fn a_backup_fetches_an_idle_hub_s_log_at_most_three_times() {
    let mut place = Place::in_nats("");
    let node = place.start_with(&[], "ann").await;
    let api = api_of(&node);
    api.create("second", json!({"groups": ["in"]})).await;
    let job = "l".repeat(100_000);
    for _ in 0..100 {
        assert_eq!(api.send("in", &job).await, "202");
    }
    // An idle reader keeps polling for the last record, and a slow machine gives it more time for that.
    assert_eq!(api.send("in", "small").await, "202");
    node.kill().await;
    let sent_bytes = |nats: &Nats| {
        let page = nats.monitor_page(0, "varz").unwrap();
        let (_, body) = page.split_once("\r\n\r\n").unwrap();
        serde_json::from_str::<Value>(body).unwrap()["out_bytes"]
            .as_u64()
            .unwrap()
    };
    let published = 100 * job.len() as u64;
    // A read that NATS is slow to answer is sent again, so the best of a few backups counts.
    for _ in 0..5 {
        let before = sent_bytes(place.nats());
        assert!(place.describe().await.contains("202 jobs"));
        let fetched = sent_bytes(place.nats()) - before;
        println!("fetched {fetched} bytes for {published}");
        if (published..=3 * published).contains(&fetched) {
            return;
        }
    }
    panic!("each backup fetched too much");
}
