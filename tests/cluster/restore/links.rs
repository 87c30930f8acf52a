//! Commands follow no symbolic link inside a data directory or a backup.

use std::os::unix::fs::symlink;

use super::mistakes::files_in;
use super::*;

/// Returns a stopped gateway's place, whose hub has a job in a page.
async fn place_with_a_page() -> Place {
    let place = Place::on_disk("");
    let node = place.start().await;
    api_of(&node).create_paged("jobs", &["paged"]).await;
    node.stop().await;
    place
}

/// Moves `entry` to the place's directory `outside`, and leaves a link to it. Returns its new path.
fn replace_by_link(place: &Place, entry: &Path) -> PathBuf {
    fs::create_dir_all(place.path("outside")).unwrap();
    let moved = place.path("outside/moved");
    fs::rename(entry, &moved).unwrap();
    symlink(&moved, entry).unwrap();
    moved
}

/// Each link leads to the right content, so a command that follows it succeeds.
#[tokio::test]
async fn no_file_or_directory_of_a_backup_is_read_through_a_link() {
    let backup = place_with_a_page().await.back_up().await;
    let target = Place::on_disk("");
    let mut entries = files_in(&backup.path("data"));
    // No command fails for the lack of this second copy.
    let copy = backup.path("data/hubs/chat/definitions");
    entries.retain(|entry| *entry != copy);
    let moved = replace_by_link(&backup, &copy);
    let said = ["definitions is a symbolic link"];
    backup.expect("log verify", 0, &said).await;
    fs::remove_file(&copy).unwrap();
    fs::rename(moved, copy).unwrap();

    for directory in ["data/hubs", "data/hubs/chat", "data/hubs/chat/pages"] {
        entries.push(backup.path(directory));
    }
    for entry in entries {
        let moved = replace_by_link(&backup, &entry);
        for (place, line) in [
            (&backup, "log verify"),
            (&backup, "log backup --to copy"),
            (&target, &backup.restore_line("")),
        ] {
            let (code, said) = place.run(line).await;
            assert_eq!(code, 1, "{line} with {entry:?}: {said}");
        }
        fs::remove_dir_all(backup.path("copy")).ok();
        fs::remove_file(&entry).unwrap();
        fs::rename(moved, entry).unwrap();
    }
    target.expect(&backup.restore_line(""), 0, &[]).await;
}

#[tokio::test]
async fn nothing_is_changed_through_a_link() {
    let source = source_with(&["backed up"], "").await;
    for entry in [
        "hubs",
        "hubs/chat",
        "hubs/chat/pages",
        "hubs/chat/meta",
        "high-water",
    ] {
        let place = place_with_a_page().await;
        replace_by_link(&place, &place.path("data").join(entry));
        let outside = || {
            let files = files_in(&place.path("outside"));
            Vec::from_iter(
                files
                    .into_iter()
                    .map(|file| (fs::read(&file).unwrap(), file)),
            )
        };
        let before = outside();
        for line in [
            "log repair --restored",
            &source.restore_line(" --replace"),
            "log remove --hub chat",
        ] {
            let (_, said) = place.run(line).await;
            assert!(outside() == before, "{line} with {entry}: {said}");
        }
    }
}

#[tokio::test]
async fn a_named_pipe_does_not_make_a_backup_wait() {
    let place = place_with_a_page().await;
    fs::remove_file(place.path("data/lock")).unwrap();
    let mut command = std::process::Command::new("mkfifo");
    command.arg(place.path("data/lock"));
    assert!(command.status().unwrap().success());
    place
        .expect("log backup --to copy", 1, &["named pipe"])
        .await;
}

#[tokio::test]
async fn a_link_to_another_control_socket_is_refused() {
    let (place, other) = (Place::on_disk(""), Place::on_disk(""));
    let _nodes = (place.start().await, other.start().await);
    fs::remove_file(place.path("data/control")).unwrap();
    symlink(other.path("data/control"), place.path("data/control")).unwrap();
    place
        .expect("log backup --to copy", 1, &["symbolic link"])
        .await;
}

#[tokio::test]
async fn the_directories_themselves_may_be_links() {
    let place = place_with_a_page().await;
    replace_by_link(&place, &place.path("data"));
    fs::create_dir(place.path("elsewhere")).unwrap();
    symlink(place.path("elsewhere"), place.path("copy")).unwrap();
    let node = place.start().await;
    place.expect("log backup --to copy", 0, &[]).await;
    node.stop().await;
    place
        .expect("log restore --from copy --replace", 0, &[])
        .await;
    place.expect("log repair --restored", 0, &[]).await;
    place.expect("log verify", 0, &["1 jobs"]).await;
}
