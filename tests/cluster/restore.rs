//! `oncewire log restore` on both stores, and the repairs that replace a hub in NATS. `tests/operations` moves hubs
//! between the stores under load.

use std::fs;
use std::os::unix::process::ExitStatusExt as _;
use std::path::{Path, PathBuf};

use oncewire::gateway::nats_settings;
use oncewire::store::{NatsStore, StoreErrorCause};
use oncewire_core::log::Offset;
use oncewire_harness::nats::Nats;
use oncewire_protocol::wire::HubName;
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::process::Command;

use super::accounts::account;
use super::lost_history::wait_for_heartbeats;
use super::nodes::*;
use crate::gateway::rest::subscriptions::{Api, data_of, key_of};
use crate::support::*;

const HISTORY: &str = "[[hubs.chat.history]]\ngroups = 'room'";
const RETENTION: &str = "log_retention_seconds = 3600";

/// The store of one gateway: a data directory or a cluster.
struct Place {
    directory: TempDir,
    cluster: Option<Cluster>,
}

impl Place {
    fn on_disk(settings: &str) -> Self {
        let directory = tempfile::tempdir().unwrap();
        Self::on_disk_at(&directory.path().join("data"), directory, settings)
    }

    fn on_disk_at(data_dir: &Path, directory: TempDir, settings: &str) -> Self {
        let text = format!(
            "data_dir = {data_dir:?}\nlisten = '127.0.0.1:0'\naccess_key = '{ACCESS_KEY}'\ndrain_seconds = 0\nmetrics = true\n{settings}"
        );
        fs::write(directory.path().join("oncewire.toml"), patient(&text)).unwrap();
        let cluster = None;
        Self { directory, cluster }
    }

    fn in_nats(settings: &str) -> Self {
        Self::in_cluster(Cluster::with(settings))
    }

    fn in_cluster(cluster: Cluster) -> Self {
        let directory = tempfile::tempdir().unwrap();
        fs::write(directory.path().join("oncewire.toml"), cluster.settings()).unwrap();
        let cluster = Some(cluster);
        Self { directory, cluster }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    fn nats(&mut self) -> &mut Nats {
        &mut self.cluster.as_mut().unwrap().nats
    }

    /// Returns a command that runs in the place's directory.
    fn command(&self, line: &str) -> Command {
        let mut command = Command::new(BINARY);
        command
            .args(line.split(' '))
            .args(["--config", "oncewire.toml"]);
        command
            .current_dir(self.directory.path())
            .kill_on_drop(true);
        command
    }

    async fn expect(&self, line: &str, code: i32, texts: &[&str]) {
        expect_output(&mut self.command(line), code, texts).await;
    }

    /// Runs a command that is killed at one of its steps. Returns false if it has fewer, and has succeeded.
    async fn interrupt(&self, line: &str, step: usize) -> bool {
        let mut command = self.command(line);
        command.env("ONCEWIRE_ABORT_AT_STEP", step.to_string());
        let output = with_timeout(command.output()).await.unwrap();
        let is_killed = output.status.signal().is_some();
        assert!(is_killed || output.status.success(), "{output:?}");
        is_killed
    }

    async fn start(&self) -> Node {
        let line = match self.cluster {
            Some(_) => "serve --node-name a",
            None => "serve",
        };
        Node::start(&mut self.command(line)).await
    }

    /// Starts the gateway on data that is damaged or incomplete, which it may log as errors.
    async fn start_damaged(&self) -> Node {
        let node = self.start().await;
        node.allow_errors_of_damage();
        node
    }

    /// Starts the gateway, and gives its hub a queue with `jobs`, and the revocation of `user`.
    async fn start_with(&self, jobs: &[&str], user: &str) -> Node {
        let node = self.start().await;
        let api = api_of(&node);
        api.create("jobs", json!({"groups": ["in"]})).await;
        for job in jobs {
            assert_eq!(api.send("in", job).await, "202");
        }
        let path = format!("users/{user}/:revokeTokens");
        assert_eq!(node.status("POST", &path).await, 204);
        node
    }

    /// Returns the command that restores this place's data directory.
    fn restore_line(&self, flags: &str) -> String {
        format!(
            "log restore --create --from {}{flags}",
            self.path("data").display()
        )
    }

    /// Checks that the hub has just these jobs, and refuses these users.
    async fn expect_hub(&self, jobs: &[&str], revoked: &[&str]) {
        let node = self.start().await;
        assert!(data_of(&api_of(&node).list("jobs", "waiting").await) == jobs);
        for user in revoked {
            assert_eq!(connect(&node, user).await, 401, "{user}");
        }
        assert_eq!(connect(&node, "somebody").await, 101);
        assert!(!node.log().contains("secret"));
        node.stop().await;
    }
}

fn api_of(node: &Node) -> Api {
    Api::new([node.address])
}

/// Returns the status that a token from before all revocations gets.
async fn connect(node: &Node, user: &str) -> u16 {
    let token = Token::user(user).claim("iat", json!(now_unix_seconds() - 3_600));
    Connector::new(node.address)
        .token(&token)
        .offer(JSON)
        .status()
        .await
}

/// Returns a stopped gateway's place, whose hub has `jobs`, and has revoked `ann`.
async fn source_with(jobs: &[&str], settings: &str) -> Place {
    let source = Place::on_disk(settings);
    source.start_with(jobs, "ann").await.stop().await;
    source
}

macro_rules! for_both_stores {
    ($($name:ident),*) => {$(
        mod $name {
            use super::*;

            #[tokio::test]
            async fn on_disk() {
                $name(Place::on_disk("")).await;
            }

            #[tokio::test]
            #[ignore = "needs nats-server"]
            async fn in_nats() {
                $name(Place::in_nats("")).await;
            }
        }
    )*};
}

mod links;
mod mistakes;

for_both_stores!(
    only_replace_overwrites_data_and_the_revocations_outlast_that,
    a_hub_without_data_is_overwritten_and_others_are_left_alone,
    a_damaged_backup_changes_nothing,
    an_interrupted_restore_blocks_its_hub_until_it_is_removed
);

async fn only_replace_overwrites_data_and_the_revocations_outlast_that(target: Place) {
    let source = source_with(&["backed up"], "").await;
    let node = target.start_with(&["newer"], "bob").await;
    let replace = source.restore_line(" --replace");
    target.expect(&replace, 1, &["stop"]).await;
    node.kill().await;
    let restore = source.restore_line("");
    target
        .expect(&restore, 1, &["have data: chat", "--replace"])
        .await;
    target.expect_hub(&["newer"], &["bob"]).await;

    // Each run goes one step further, and only the first has the flag.
    assert!(target.interrupt(&replace, 1).await);
    let mut step = 2;
    while target.interrupt(&restore, step).await {
        target
            .expect(
                "log verify",
                1,
                &["`oncewire log restore` has not finished"],
            )
            .await;
        step += 1;
    }
    target.expect_hub(&["backed up"], &["ann", "bob"]).await;
    target.expect("log audit", 0, &[]).await;
}

async fn a_hub_without_data_is_overwritten_and_others_are_left_alone(target: Place) {
    let source = Place::on_disk("");
    let node = source.start_with(&["backed up"], "ann").await;
    let revocation = "/api/hubs/other/users/ann/:revokeTokens";
    assert_eq!(
        signed_at(node.address, "POST", revocation)
            .send()
            .await
            .status,
        204
    );
    node.kill().await;
    let node = target.start().await;
    assert_eq!(connect(&node, "ann").await, 101);
    wait_until(async || node.status("HEAD", "users/ann").await == 404).await;
    node.stop().await;

    target
        .expect(
            &source.restore_line(" --hub third"),
            1,
            &["there is no hub third"],
        )
        .await;
    let said = [
        "hub chat: restored, 1 subscriptions with 1 jobs",
        "new epoch",
    ];
    target
        .expect(&source.restore_line(" --hub chat"), 0, &said)
        .await;
    target
        .expect("log verify --hub other", 1, &["there is no hub other"])
        .await;
    target.expect_hub(&["backed up"], &["ann"]).await;
}

async fn a_damaged_backup_changes_nothing(target: Place) {
    let source = Place::on_disk("");
    let node = source.start().await;
    api_of(&node).create_paged("jobs", &["paged"]).await;
    node.stop().await;
    fs::remove_dir_all(source.path("data/hubs/chat/pages")).unwrap();
    target.start_with(&["newer"], "bob").await.stop().await;

    assert!(
        target
            .interrupt(&source.restore_line(" --replace"), 1)
            .await
    );
    let said = [
        "nothing is restored",
        "lost messages of subscription jobs: 1",
    ];
    target
        .expect(&source.restore_line(" --replace"), 1, &said)
        .await;
    target.expect_hub(&["newer"], &["bob"]).await;
}

async fn an_interrupted_restore_blocks_its_hub_until_it_is_removed(target: Place) {
    let source = source_with(&["backed up"], "").await;
    assert!(target.interrupt(&source.restore_line(""), 1).await);
    let node = target.start().await;
    node.wait_for_damage(&[HUB]).await;
    assert_eq!(connect(&node, "ann").await, 503);
    assert!(api_of(&node).send("in", "nowhere").await.starts_with("503"));
    assert!(
        node.log()
            .contains("`oncewire log restore` has not finished")
    );
    target
        .expect("log backup --to copy", 1, &["hub chat: skipped"])
        .await;
    node.kill().await;

    target
        .expect("log repair --restored", 1, &["has not finished"])
        .await;
    target.expect("log remove --hub chat", 0, &[]).await;
    assert_eq!(connect(&target.start().await, "ann").await, 101);
}

#[tokio::test]
async fn a_restore_on_disk_keeps_retained_messages_and_refuses_what_would_have_no_effect() {
    let source = Place::on_disk(RETENTION);
    let node = source.start_with(&[], "ann").await;
    assert_eq!(api_of(&node).send("elsewhere", "retained").await, "202");
    node.stop().await;
    source
        .expect("log restore --from .", 1, &["check --from"])
        .await;
    let in_memory = Place::on_disk("[hubs.chat]\ndurability = 'memory'");
    in_memory
        .expect(&source.restore_line(""), 2, &["would discard"])
        .await;

    let target = Place::on_disk(RETENTION);
    target
        .expect(
            &source.restore_line(" --drop-retained"),
            2,
            &["only for NATS"],
        )
        .await;
    target.expect(&source.restore_line(""), 0, &[]).await;
    assert_eq!(
        messages_of(&target.start().await, "elsewhere").await,
        ["retained"]
    );
}

async fn messages_of(node: &Node, group: &str) -> Vec<Value> {
    let request = node.rest_request("GET", &format!("groups/{group}/messages"));
    let page = request.send_until_served().await.json();
    let messages = page["value"].as_array().unwrap().iter();
    messages.map(|message| message["data"].clone()).collect()
}

#[tokio::test]
#[ignore = "needs nats-server"]
async fn retained_messages_are_left_out_only_with_a_flag() {
    const COUNT: &str = "hub chat: 2 messages that only log_retention_seconds keeps";
    let settings = format!("{RETENTION}\n{HISTORY}");
    let publish = async |node: &Node| {
        for group in ["elsewhere", "room", "elsewhere"] {
            assert_eq!(api_of(node).send(group, "text").await, "202");
        }
    };
    let source = Place::on_disk(&settings);
    let node = source.start_with(&["job"], "ann").await;
    publish(&node).await;
    node.stop().await;

    let target = Place::in_nats(&settings);
    target
        .expect(&source.restore_line(""), 1, &[COUNT, "--drop-retained"])
        .await;
    target.expect("log verify", 0, &["there are no hubs"]).await;
    target
        .expect(&source.restore_line(" --drop-retained"), 0, &[COUNT])
        .await;
    let node = target.start().await;
    assert_eq!(messages_of(&node, "room").await, ["text"]);
    assert!(messages_of(&node, "elsewhere").await.is_empty());

    publish(&node).await;
    assert_eq!(messages_of(&node, "room").await.len(), 2);
    target
        .expect("log backup --to copy", 1, &[COUNT, "--drop-retained"])
        .await;
    target
        .expect("log backup --to copy --drop-retained", 0, &[COUNT])
        .await;
    node.stop().await;
    target
        .expect("log repair --restored", 1, &[COUNT, "--drop-retained"])
        .await;
    target.expect("log verify", 1, &["has not finished"]).await;
    target
        .expect("log repair --restored --drop-retained", 0, &[COUNT])
        .await;
}

#[tokio::test]
#[ignore = "needs nats-server"]
async fn a_restore_first_checks_the_space_and_the_max_payload_of_nats() {
    let large = "l".repeat(900_000);
    let source = source_with(&[large.as_str(); 12], "").await;
    let restore = source.restore_line("");
    let place = |nats_settings, settings| {
        let nats = Nats::start_with(1, nats_settings).unwrap();
        Place::in_cluster(Cluster::on(nats, settings))
    };
    let small_messages = place("max_payload: 512KB\n", "message_bytes_max = 100000");
    let said = [
        "nothing is restored",
        "a job of 900000 bytes",
        "raise max_payload",
    ];
    small_messages.expect(&restore, 1, &said).await;
    let small_store = place(
        "jetstream { sync_interval: always, max_file_store: 12MB }\n",
        "",
    );
    small_store
        .expect(&restore, 1, &["nothing is restored", "has room for only"])
        .await;
    // This has room for one copy, so a run that follows a killed one must not write another.
    let just_enough = place(
        "jetstream { sync_interval: always, max_file_store: 27MB }\n",
        "",
    );
    let mut step = 1;
    while just_enough.interrupt(&restore, step).await {
        step += 2;
    }
    just_enough
        .expect("log verify", 0, &["hub chat", ": ok"])
        .await;
    for target in [small_messages, small_store] {
        target.expect("log verify", 0, &["there are no hubs"]).await;
    }
}

/// Returns a stopped gateway's place, with a revocation of `ann` in each of `hubs`.
async fn source_with_hubs(hubs: impl IntoIterator<Item = String>) -> Place {
    let source = Place::on_disk("");
    let node = source.start().await;
    for hub in hubs {
        let path = format!("/api/hubs/{hub}/users/ann/:revokeTokens");
        assert_eq!(
            signed_at(node.address, "POST", &path).send().await.status,
            204
        );
    }
    node.stop().await;
    source
}

#[tokio::test]
#[ignore = "needs nats-server"]
async fn a_restore_first_checks_that_the_account_can_set_aside_a_stream_for_each_hub() {
    let source = source_with_hubs((0..10).map(|number| format!("h{number}"))).await;
    let limits = account("max_bytes_required: true, max_file: 64MB", 8 << 20);
    let target = Place::in_cluster(Cluster::on(Nats::start_with(1, &limits).unwrap(), ""));
    target
        .expect(
            &source.restore_line(""),
            1,
            &["nothing is restored", "storage is full"],
        )
        .await;
    target.expect("log verify", 0, &["there are no hubs"]).await;
    target
        .expect(&source.restore_line(" --hub h0"), 0, &[])
        .await;
}

#[tokio::test]
#[ignore = "needs nats-server"]
async fn each_set_of_gateways_is_restored_and_backed_up_by_itself() {
    let source = source_with_hubs(["chat", "game1"].map(str::to_owned)).await;
    let target = Place::in_nats(
        "[[gateway_sets]]\nnats_prefix = 'ow'\nhubs = ['*']\n[[gateway_sets]]\nnats_prefix = 'games'\nhubs = ['game*']",
    );
    let said = [
        "hub chat: restored",
        "hub game1: left out",
        "--nats-prefix games",
    ];
    target
        .expect(&source.restore_line(" --nats-prefix ow"), 0, &said)
        .await;
    let said = ["hub game1: restored", "hub chat: left out"];
    target
        .expect(&source.restore_line(" --nats-prefix games"), 0, &said)
        .await;
    target
        .expect(
            "log backup --to copy",
            2,
            &["name the one to back up with --nats-prefix"],
        )
        .await;
    target
        .expect(
            "log backup --to copy --nats-prefix games",
            0,
            &["hub game1"],
        )
        .await;
}

#[tokio::test]
#[ignore = "needs nats-server"]
async fn a_restore_that_another_has_overtaken_changes_nothing() {
    let source = source_with(&["backed up"], "").await;
    let target = Place::in_nats("");
    let settings = nats_settings(&target.cluster.as_ref().unwrap().config());
    let stalled = NatsStore::connect_to_restore(settings).await.unwrap();
    let hubs = [HubName::new(HUB).unwrap()];
    stalled.take_out_of_service(&hubs, "restore").await.unwrap();
    let staged = stalled.stage(&hubs[0], Offset(1)).await.unwrap();

    target.expect(&source.restore_line(""), 0, &[]).await;
    let node = target.start().await;
    api_of(&node).publish("in", &["newer"]).await;
    let refusal = stalled.commit(staged, "origin").await.unwrap_err();
    assert_eq!(refusal.cause, StoreErrorCause::TakenOver);
    assert!(stalled.stage(&hubs[0], Offset(1)).await.is_err());
    node.stop().await;
    target.expect_hub(&["backed up", "newer"], &["ann"]).await;
}

#[tokio::test]
#[ignore = "needs nats-server"]
async fn a_gateway_on_nats_warns_of_hubs_in_its_data_directory() {
    const WARNING: &str = "oncewire log restore";
    let source = source_with(&[], "").await;
    let target = Place::in_nats("");
    let node = target.start().await;
    assert!(!node.log().contains(WARNING));
    node.stop().await;
    fs::rename(source.path("data"), target.path("data")).unwrap();
    target.start().await.wait_for_log(WARNING).await;
}

#[tokio::test]
#[ignore = "needs nats-server"]
async fn a_restored_snapshot_of_nats_keeps_all_but_its_sessions_even_if_the_repair_is_killed() {
    let mut place = Place::in_nats(HISTORY);
    let node = place.start().await;
    let api = api_of(&node);
    api.create_paged("jobs", &["paged"]).await;
    api.publish("in", &["logged"]).await;
    api.publish("room", &["said"]).await;
    assert_eq!(node.status("POST", "users/ann/:revokeTokens").await, 204);
    let before = api.list("jobs", "waiting").await;
    let session = node.reliable("cy").await.identity();
    node.kill().await;
    place.nats().back_up().unwrap();
    place.nats().restart_all().unwrap();
    let node = place.start().await;
    api_of(&node).publish("in", &["after the snapshot"]).await;
    let forgotten = api_of(&node).list("jobs", "waiting").await.remove(2);
    node.kill().await;
    place.nats().roll_back().unwrap();
    place.nats().restart_all().unwrap();

    let mut step = 1;
    while place.interrupt("log repair --restored", step).await {
        place
            .expect(
                "log verify",
                1,
                &["log repair --restored` has not finished"],
            )
            .await;
        step += 1;
    }
    let node = place.start().await;
    node.recover(&session).await.expect_close(1008).await;
    assert_eq!(connect(&node, "ann").await, 401);
    assert_eq!(messages_of(&node, "room").await, ["said"]);
    let api = api_of(&node);
    api.publish("in", &["new"]).await;
    let jobs = api.take("jobs", 3).await;
    assert_eq!(data_of(&jobs), ["paged", "logged", "new"]);
    assert_eq!(
        [key_of(&jobs[0]), key_of(&jobs[1])],
        [&before[0]["key"], &before[1]["key"]]
    );
    assert_ne!(key_of(&jobs[2]), forgotten["key"]);
    // No interrupted run has left pages behind.
    api.settle_all(&jobs, json!({"outcome": "complete"})).await;
    let nats = place.nats();
    let pages = || nats.request("$JS.API.STREAM.INFO.OW_PAGES", "").unwrap();
    wait_until(async || pages()["state"]["messages"] == 0).await;
}

#[tokio::test]
#[ignore = "needs nats-server"]
async fn a_hub_whose_stream_alone_was_rolled_back_keeps_its_newer_subscriptions() {
    let mut place = Place::in_nats("");
    place.start_with(&["old"], "ann").await.kill().await;
    let stream = place
        .nats()
        .data_directory(0)
        .join("jetstream/$G/streams/OW_H_chat");
    place.nats().kill(0);
    let mut copy = Command::new("cp");
    copy.arg("-R").args([&stream, &place.path("older")]);
    expect_output(&mut copy, 0, &[]).await;
    place.nats().restart_all().unwrap();
    let node = place.start().await;
    api_of(&node)
        .create("newer", json!({"groups": ["in"]}))
        .await;
    // The definitions are saved in the background.
    wait_for_heartbeats(&node, 2).await;
    node.kill().await;
    place.nats().kill(0);
    fs::remove_dir_all(&stream).unwrap();
    fs::rename(place.path("older"), &stream).unwrap();
    place.nats().restart_all().unwrap();

    place
        .expect(
            "log repair --restored",
            0,
            &["hub chat: kept, 2 subscriptions"],
        )
        .await;
    let node = place.start().await;
    let api = api_of(&node);
    api.publish("in", &["new"]).await;
    assert_eq!(data_of(&api.take("jobs", 2).await), ["old", "new"]);
    assert_eq!(api.take_one("newer").await["data"], "new");
}

#[tokio::test]
#[ignore = "needs nats-server"]
async fn a_discarded_hub_keeps_its_subscriptions_and_revocations_unless_they_are_lost_too() {
    let delete = |place: &mut Place, stream: &str| {
        let subject = format!("$JS.API.STREAM.DELETE.{stream}");
        place.nats().request(&subject, "").unwrap();
    };
    let mut place = Place::in_nats("");
    place.start_with(&["lost"], "ann").await.stop().await;
    delete(&mut place, "OW_H_chat");
    let node = place.start().await;
    node.wait_for_damage(&[HUB]).await;
    place
        .expect(
            "log repair --restored",
            1,
            &["its stream is gone", "--discard"],
        )
        .await;
    place
        .expect("log repair --discard", 0, &["hub chat: empty"])
        .await;

    wait_until(async || api_of(&node).send("in", "queued").await == "202").await;
    assert_eq!(api_of(&node).take_one("jobs").await["data"], "queued");
    assert_eq!(connect(&node, "ann").await, 401);
    node.kill().await;

    delete(&mut place, "OW_H_chat");
    delete(&mut place, "OW_CHECKPOINTS");
    place
        .expect(
            "log repair --discard",
            1,
            &["oncewire log remove --hub chat"],
        )
        .await;
    assert_eq!(connect(&place.start_damaged().await, "ann").await, 503);
}

#[tokio::test]
#[ignore = "needs nats-server"]
async fn a_hub_that_nats_has_forgotten_is_not_taken_for_one_without_subscriptions() {
    let mut place = Place::in_nats("");
    let node = place.start_with(&["lost"], "ann").await;
    wait_for_heartbeats(&node, 1).await;
    node.allow_errors_of_damage();
    place.nats().wipe(0).unwrap();
    place.nats().restart_all().unwrap();
    node.expect_exit(1).await;
    let node = place.start_damaged().await;
    place
        .expect(
            "log repair --discard",
            1,
            &["oncewire log remove --hub chat"],
        )
        .await;
    assert_eq!(connect(&node, "ann").await, 503);
}

#[tokio::test]
#[ignore = "needs nats-server"]
async fn a_backup_of_a_cluster_that_has_lost_a_page_keeps_the_rest_and_fails() {
    let mut place = Place::in_nats("");
    let node = place.start().await;
    api_of(&node).create_paged("jobs", &["lost"]).await;
    api_of(&node).publish("in", &["kept"]).await;
    place
        .nats()
        .request("$JS.API.STREAM.PURGE.OW_PAGES", "")
        .unwrap();
    let said = ["lost messages of subscription jobs: 1", "is kept"];
    place.expect("log backup --to copy", 1, &said).await;

    let copy = Place::on_disk_at(&place.path("copy"), tempfile::tempdir().unwrap(), "");
    let node = copy.start().await;
    assert_eq!(api_of(&node).purge("jobs", "lost").await, 1);
    assert_eq!(api_of(&node).take_one("jobs").await["data"], "kept");
}
