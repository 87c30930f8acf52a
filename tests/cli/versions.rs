//! Data directories and backups of a version that this build does not read.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use super::{KEY, oncewire_in, run_to_completion, serve_once};

const REFUSAL: &str = "format version 11 is unknown; this build reads version 13. The data is unchanged: to read it, \
                       build Oncewire from commit 37477e2b";

/// Returns each file and folder below `directory`, with the content of the files.
fn contents(directory: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut entries = BTreeMap::new();
    for entry in fs::read_dir(directory).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            entries.append(&mut contents(&path));
            entries.insert(path, Vec::new());
        } else {
            entries.insert(path.clone(), fs::read(path).unwrap());
        }
    }
    entries
}

/// Creates a directory with the last version from before the first released commit. It lacks the lock file, as a copy may.
fn write_old_directory(path: &Path) {
    fs::create_dir_all(path.join("hubs/chat")).unwrap();
    fs::write(path.join("format"), "11\n11\n").unwrap();
    fs::write(path.join("hubs/chat/meta"), "checkpoints").unwrap();
    fs::write(path.join("hubs/chat/meta.tmp"), "unfinished").unwrap();
}

#[test]
fn every_command_refuses_an_earlier_directory_or_backup_and_leaves_it_unchanged() {
    let directory = tempfile::tempdir().unwrap();
    let root = directory.path();
    serve_once(root);
    write_old_directory(&root.join("old"));
    let before = contents(&root.join("old"));
    let serve = format!("serve --access-key {KEY} --listen 127.0.0.1:0");
    for command in [
        &format!("{serve} --data-dir old"),
        &format!("{serve} --data-dir old --tls-self-signed --tls-listen 127.0.0.1:0"),
        "dev --listen 127.0.0.1:0 --data-dir old",
        "log inspect --data-dir old",
        "log verify --data-dir old",
        "log audit --data-dir old",
        "log repair --data-dir old",
        "log repair --data-dir old --restored",
        "log remove --data-dir old --hub chat",
        "log backup --data-dir old --to backup",
        "log restore --data-dir new --from old",
        "log restore --data-dir old --from data --replace",
    ] {
        let arguments = Vec::from_iter(command.split(' '));
        let (code, _, error) = run_to_completion(&mut oncewire_in(root, &arguments));
        assert_ne!(code, 0, "{command}");
        assert!(error.contains(REFUSAL), "{command}: {error}");
        assert_eq!(contents(&root.join("old")), before, "{command}");
    }
}

#[test]
fn dev_names_a_folder_of_an_earlier_version_but_never_says_to_delete_it() {
    for (name, flags) in [(".oncewire", &[][..]), ("mine", &["--data-dir", "mine"])] {
        let directory = tempfile::tempdir().unwrap();
        let root = directory.path().canonicalize().unwrap();
        let folder = root.join(name);
        write_old_directory(&folder);
        let before = contents(&folder);
        let mut dev = oncewire_in(&root, &["dev", "--listen", "127.0.0.1:0"]);
        let (code, _, error) = run_to_completion(dev.args(flags));
        assert_eq!(code, 2, "{error}");
        let advice = format!("{}, choose a new folder with --data-dir", folder.display());
        assert!(error.contains(&advice), "{error}");
        assert!(!error.contains("delete"), "{error}");
        assert_eq!(contents(&folder), before);
    }
}
