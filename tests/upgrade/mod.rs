//! An upgrade keeps the data: this build goes on from the files that each release has left.
//!
//! `releases/FORMAT` has the files of a stopped gateway and of a stopped NATS server. **They never change.** If a test
//! here fails, users would lose data: see "Change a stored format" in `CONTRIBUTING.md`.
//!
//! Each store has two hubs with the same story, which `prelude.rs` and `writer.rs` tell and `reader.rs` continues. The hub
//! `logged` has it as records. The hub `checkpointed` has it as a checkpoint and pages, followed by a few records.
//! A third hub has been emptied: see `emptied.rs`. `evicted.rs`, `killed.rs` and `third_version.rs` have further stores, and
//! backups.
//!
//! | User | Leaves |
//! |---|---|
//! | ann | unacknowledged messages |
//! | bob | ack ids, a message id, an invocation, streams, and a request whose ack was lost |
//! | courier | ack ids that are old enough to be ranges |
//! | cat | roles, grants and rewinds |
//! | dan, eve, tom | a revoked token, a renewed one, and an expired one |
//! | fay, guy, hal, walt | presence: a member who is away, a crowded group, and a watcher |
//! | will, wes | workers' leases. Wes has let one run out, and has the job's last attempt |
//! | kim, lee, pat, ray | ended sessions. The events of Pat and Ray are still pending |
//! | ida, joe | a tombstone, and a session that has asked for one |
//! | una | a named client, an overtaken publish, and a send that history has not kept |
//! | sue | a suspended session that a filter has added to a group |
//! | hilda, max | what needs records of version 2: see `second_version.rs` |

mod application;
mod coverage;
mod emptied;
mod evicted;
mod handler;
mod killed;
mod prelude;
mod reader;
mod release;
mod second_version;
mod storage;
mod third_version;
mod writer;

use handler::Handler;
use release::Release;
use storage::{Backend, Storage};

const CHECKPOINTED: &str = "checkpointed";
const HUBS: [&str; 2] = [CHECKPOINTED, "logged"];

async fn go_on_from_each_release(backend: Backend) {
    let mut contents = coverage::Contents::default();
    for release in Release::all() {
        let storage = Storage::unpack(backend, &release.archive(backend.name()));
        let notes = release.notes(backend.name());
        contents.add(&storage, notes.hubs.keys()).await;

        let handler = Handler::start().await;
        let mut command = storage.serve("new", &release.settings(), &handler);
        command.env("ONCEWIRE_TEST_CLOCK_SECONDS", notes.stopped_at.to_string());
        let gateway = crate::cluster::nodes::Node::start(&mut command).await;
        for hub in HUBS {
            let application = application::Application::new(gateway.address, hub, notes.stopped_at);
            reader::read(&application, &notes.hubs[hub], &handler).await;
        }
        let hub = emptied::HUB;
        if let Some(hub_notes) = notes.hubs.get(hub) {
            let application = application::Application::new(gateway.address, hub, notes.stopped_at);
            emptied::read(&application, hub_notes).await;
        }
        gateway.stop().await;
        evicted::read(backend, &release, &mut contents).await;
        third_version::read(backend, &release, &mut contents).await;
    }
    contents.expect_complete(backend);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_gateway_goes_on_from_the_data_directory_of_each_release() {
    go_on_from_each_release(Backend::Disk).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs nats-server"]
async fn a_gateway_goes_on_from_the_nats_server_of_each_release() {
    go_on_from_each_release(Backend::Nats).await;
}

#[test]
fn the_files_of_releases_are_unchanged() {
    release::expect_unchanged();
}

/// Takes about five minutes, most of them waiting for ids to grow old and for checkpoints.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "adds the files of this build's format; run by hand, once for each released format"]
async fn manual_write_the_files_of_this_format() {
    let draft = Release::draft();
    tokio::join!(
        writer::write(Backend::Disk, &draft),
        writer::write(Backend::Nats, &draft)
    );
    for backend in [Backend::Disk, Backend::Nats] {
        killed::write(backend, &draft).await;
        evicted::write(backend, &draft).await;
        third_version::write(backend, &draft).await;
    }
    draft.publish();
}
