//! Runs the fuzz targets on every file of their corpora.

use std::fs;
use std::path::{Path, PathBuf};

use oncewire_fuzz::TARGETS;

#[test]
fn every_file_of_every_corpus_passes() {
    for (name, target) in TARGETS {
        let folder = corpora().join(name);
        let mut files: Vec<PathBuf> = fs::read_dir(&folder)
            .unwrap()
            .map(|entry| entry.unwrap().path())
            .collect();
        files.sort();
        assert!(!files.is_empty(), "{} is empty", folder.display());
        for file in files {
            println!("{name} {}", file.display());
            target(&fs::read(&file).unwrap());
        }
    }
}

/// Corpora are minimised before they are committed: what every test run replays stays small.
#[test]
fn the_corpora_stay_small() {
    const FILES_MAX: usize = 300;
    const BYTES_MAX: u64 = 1_000_000;
    let sizes: Vec<u64> = TARGETS
        .iter()
        .flat_map(|(name, _)| fs::read_dir(corpora().join(name)).unwrap())
        .map(|entry| entry.unwrap().metadata().unwrap().len())
        .collect();
    let bytes: u64 = sizes.iter().sum();
    assert!(
        sizes.len() < FILES_MAX && bytes < BYTES_MAX,
        "{} files, {bytes} bytes",
        sizes.len()
    );
}

/// Every target has a libFuzzer entry point and a corpus.
#[test]
fn targets_and_corpora_agree() {
    let names = |folder: PathBuf| {
        let mut names: Vec<String> = fs::read_dir(folder)
            .unwrap()
            .map(|entry| {
                entry
                    .unwrap()
                    .path()
                    .file_stem()
                    .unwrap()
                    .to_str()
                    .unwrap()
                    .to_owned()
            })
            .collect();
        names.sort();
        names
    };
    let mut expected: Vec<&str> = TARGETS.iter().map(|(name, _)| *name).collect();
    expected.sort_unstable();
    assert_eq!(names(corpora()), expected);
    assert_eq!(
        names(Path::new(env!("CARGO_MANIFEST_DIR")).join("targets/fuzz_targets")),
        expected
    );
}

fn corpora() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("corpus")
}

/// Random bytes reach most of the features of levels 4 and 5, so those need no corpus. `ONCEWIRE_FULL_SIZE` runs
/// more.
#[test]
fn random_inputs_pass_the_hub_target_at_level_4() {
    run_random_inputs(240);
}

#[test]
fn random_inputs_pass_the_hub_target_at_level_5() {
    run_random_inputs(232);
}

/// The eight values of the first byte from `first_byte_min` on select a feature level.
#[allow(
    clippy::print_stdout,
    reason = "the output of a failed test names the seed"
)]
fn run_random_inputs(first_byte_min: u8) {
    let count = if std::env::var_os("ONCEWIRE_FULL_SIZE").is_some() {
        20_000
    } else {
        300
    };
    for seed in 0..count {
        let mut state: u64 = seed;
        let random_bytes = std::iter::repeat_with(|| {
            state = state
                .wrapping_mul(6_364_136_223_846_793_005)
                .wrapping_add(1_442_695_040_888_963_407);
            (state >> 56) as u8
        });
        let input: Vec<u8> = [first_byte_min + (seed % 8) as u8]
            .into_iter()
            .chain(random_bytes.take(800))
            .collect();
        println!("seed {seed}");
        oncewire_fuzz::hub(&input);
    }
}
