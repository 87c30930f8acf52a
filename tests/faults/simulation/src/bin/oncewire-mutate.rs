//! Checks that the simulation and the tests of the core catch deliberate bugs. A bug that is missed means
//! that no simulated world reaches it, or that the checker does not look for it.
//!
//! Each bug is a patch in `mutations/`. The text above its diff describes the bug and says what must catch
//! it:
//! - `Caught within N worlds.`: the simulation of one gateway, with seeds from 0.
//! - `Caught within N clusters.`: the simulation of a cluster.
//! - `Caught by the audit within N worlds.`: the same as the first, but only an audit that does not balance
//!   counts.
//! - `The worlds lose sessions.`: in addition to one of those, selects the seeds with publishers.
//! - `Caught by the test NAME.`: a test of the core, alone or in addition.
//!
//! To add one, change the code, save `git diff` there, write that text above it, and revert the change. If a
//! patch no longer applies, make the same bug in the new code.
//!
//! The patches are applied to a copy of the sources in the target directory, and built there.

#![allow(
    clippy::print_stdout,
    reason = "the report is the output of this program"
)]

use std::collections::BTreeSet;
use std::env;
use std::ffi::OsString;
use std::fs::{self, File};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};

use anyhow::{Context as _, Result, bail, ensure};
use clap::Parser;
use serde_json::Value;

/// From this many worlds on, optimising the simulation saves more time than it takes.
const OPTIMISED_WORLDS_MIN: u64 = 200;

/// Checks that every mutation applies and compiles, and that the chosen ones are caught
#[derive(Parser)]
struct Arguments {
    /// The mutations to run, by file name without `.patch`
    names: Vec<String>,
    /// Run all mutations
    #[arg(long, conflicts_with = "names")]
    all: bool,
}

impl Arguments {
    fn choose<'a>(&self, mutations: &'a [Mutation]) -> Result<Vec<&'a Mutation>> {
        if self.all {
            return Ok(mutations.iter().collect());
        }
        let find = |name: &String| {
            let mutation = mutations.iter().find(|mutation| mutation.name == *name);
            mutation.with_context(|| format!("there is no mutation {name}"))
        };
        self.names.iter().map(find).collect()
    }
}

fn main() -> Result<()> {
    let arguments = Arguments::parse();
    let mutations = Mutation::all()?;
    let copy = SourceCopy::lock()?;
    let chosen = arguments.choose(&mutations)?;
    let mut failed = BTreeSet::new();
    for mutation in &mutations {
        if let Err(error) = copy.apply(mutation) {
            println!("{:32} DOES NOT APPLY: {error:#}", mutation.name);
            failed.insert(&mutation.name);
        }
        copy.refresh()?;
    }
    ensure!(failed.is_empty(), "these mutations failed: {failed:?}");
    copy.check_all(&mutations)?;
    for mutation in &chosen {
        let report = copy.catch(mutation).unwrap_or_else(|error| {
            failed.insert(&mutation.name);
            format!("NOT CAUGHT: {error:#}")
        });
        println!("{:32} {report}", mutation.name);
    }
    ensure!(failed.is_empty(), "these mutations failed: {failed:?}");
    println!(
        "{} mutations compile; run and caught: {}",
        mutations.len(),
        chosen.len()
    );
    Ok(())
}

/// A deliberate bug.
struct Mutation {
    name: String,
    patch: PathBuf,
    files: Vec<String>,
    /// The number of simulated worlds within which it must be caught.
    worlds: Option<u64>,
    is_cluster: bool,
    loses_sessions: bool,
    /// True if the delivery audit alone must catch it.
    is_audit_only: bool,
    /// A test of the core that catches it.
    test: Option<String>,
}

impl Mutation {
    /// Reads all mutations, sorted by name.
    fn all() -> Result<Vec<Self>> {
        let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("mutations");
        let mut patches = paths_in(&dir)?;
        patches.sort();
        ensure!(
            !patches.is_empty(),
            "there is no patch in {}",
            dir.display()
        );
        patches
            .into_iter()
            .map(|path| Self::read(&path).with_context(|| path.display().to_string()))
            .collect()
    }

    fn read(patch: &Path) -> Result<Self> {
        let text = fs::read_to_string(patch)?;
        let (head, diff) = text.split_once("\n--- ").context("there is no diff")?;
        let value = |before: &str, after: &str| {
            head.lines()
                .find_map(|line| line.strip_prefix(before)?.strip_suffix(after))
                .map(str::to_owned)
        };
        let clusters = value("Caught within ", " clusters.");
        let audited = value("Caught by the audit within ", " worlds.");
        Ok(Self {
            is_cluster: clusters.is_some(),
            loses_sessions: head.lines().any(|line| line == "The worlds lose sessions."),
            is_audit_only: audited.is_some(),
            name: patch
                .file_stem()
                .context("the patch has no name")?
                .to_string_lossy()
                .into_owned(),
            patch: patch.to_owned(),
            files: diff
                .lines()
                .filter_map(|line| Some(line.strip_prefix("+++ b/")?.to_owned()))
                .collect(),
            worlds: value("Caught within ", " worlds.")
                .or(clusters)
                .or(audited)
                .map(|worlds| worlds.parse())
                .transpose()?,
            test: value("Caught by the test ", "."),
        })
    }
}

/// A copy of the sources, locked against other runs.
struct SourceCopy {
    tree: PathBuf,
    target: PathBuf,
    /// What is copied, relative to the repository.
    sources: Vec<PathBuf>,
    _lock: File,
}

impl SourceCopy {
    fn lock() -> Result<Self> {
        let dir = env::var_os("CARGO_TARGET_DIR")
            .map_or(root().join("target"), PathBuf::from)
            .join("tmp/mutations");
        fs::create_dir_all(&dir)?;
        let dir = dir.canonicalize()?;
        let lock = File::create(dir.join("lock"))?;
        lock.lock()?;
        let copy = Self {
            tree: dir.join("tree"),
            target: dir.join("target"),
            sources: sources()?,
            _lock: lock,
        };
        copy.refresh()?;
        Ok(copy)
    }

    /// Resets the copy. Unchanged files keep their times, so that cargo does not build them again.
    fn refresh(&self) -> Result<()> {
        let root = root();
        fs::create_dir_all(&self.tree)?;
        for source in &self.sources {
            mirror(&root.join(source), &self.tree.join(source))?;
        }
        Ok(())
    }

    /// Applies the patch to the copy.
    fn apply(&self, mutation: &Mutation) -> Result<()> {
        let mut git = Command::new("git");
        git.args(["apply", "--whitespace=nowarn"])
            .arg(&mutation.patch);
        // The copy may lie in a repository, relative to which git would read the paths.
        git.env(
            "GIT_CEILING_DIRECTORIES",
            self.tree.parent().unwrap_or(&self.tree),
        );
        for name in ["GIT_DIR", "GIT_WORK_TREE", "GIT_INDEX_FILE"] {
            git.env_remove(name);
        }
        let output = match git.current_dir(&self.tree).output() {
            Err(error) if error.kind() == ErrorKind::NotFound => {
                let mut patch = Command::new("patch");
                patch.args([
                    "-p1",
                    "--batch",
                    "--forward",
                    "--fuzz=0",
                    "--no-backup-if-mismatch",
                    "-i",
                ]);
                patch
                    .arg(&mutation.patch)
                    .current_dir(&self.tree)
                    .output()
                    .context("git or patch is needed")?
            }
            output => output?,
        };
        ensure!(output.status.success(), "{}", text(&output));
        ensure!(!mutation.files.is_empty(), "the patch changes nothing");
        for file in &mutation.files {
            let [before, after] = [root(), self.tree.clone()].map(|dir| fs::read(dir.join(file)));
            ensure!(before? != after?, "{file} is still the same");
        }
        Ok(())
    }

    /// Checks that every mutation compiles. To take seconds, each round applies all that don't overlap.
    fn check_all(&self, mutations: &[Mutation]) -> Result<()> {
        let mut unchecked: Vec<&Mutation> = mutations.iter().collect();
        while let Some(first) = unchecked.pop() {
            self.refresh()?;
            self.apply(first)?;
            unchecked.retain(|mutation| self.apply(mutation).is_err());
            let mut check = self.cargo("check", "dev");
            let check = check.args(["--package", "oncewire-simulation"]).output()?;
            ensure!(
                check.status.success(),
                "a mutation does not compile: {}",
                text(&check)
            );
        }
        Ok(())
    }

    /// Applies the patch, and returns how the bug was caught. The patch stays applied.
    fn catch(&self, mutation: &Mutation) -> Result<String> {
        self.refresh()?;
        self.apply(mutation)?;
        let caught = match (mutation.worlds, &mutation.test) {
            (Some(worlds), _) => self.simulate(worlds, mutation)?,
            (None, test) => test.clone().context("the patch has no \"Caught\" line")?,
        };
        if let Some(name) = &mutation.test {
            let mut test = self.cargo("test", "dev");
            test.args([
                "-p",
                "oncewire-core",
                "--lib",
                "--",
                "--include-ignored",
                name,
            ]);
            test.env("PROPTEST_RNG_SEED", "1")
                .env("PROPTEST_MAX_SHRINK_ITERS", "0");
            let test = test
                .env("PROPTEST_DISABLE_FAILURE_PERSISTENCE", "true")
                .output()?;
            ensure!(
                String::from_utf8_lossy(&test.stdout)
                    .contains("test result: FAILED. 0 passed; 1 failed;"),
                "{name} did not fail: {}",
                text(&test)
            );
        }
        Ok(caught)
    }

    /// Runs worlds until one fails, and returns the failure.
    fn simulate(&self, worlds: u64, mutation: &Mutation) -> Result<String> {
        let (profile, directory) = if worlds >= OPTIMISED_WORLDS_MIN {
            ("sim", "sim")
        } else {
            ("dev", "debug")
        };
        let build = self
            .cargo("build", profile)
            .args(["--package", "oncewire-simulation"])
            .args(["--bin", "oncewire-simulate"])
            .output()?;
        ensure!(
            build.status.success(),
            "the mutated code does not build: {}",
            text(&build)
        );
        let mut simulate = Command::new(self.target.join(directory).join("oncewire-simulate"));
        simulate.args(mutation.is_cluster.then_some("--cluster"));
        simulate.args(mutation.loses_sessions.then_some("--lost-sessions"));
        simulate.args(mutation.is_audit_only.then_some("--audit-only"));
        let run = simulate.arg("--seeds").arg(worlds.to_string()).output()?;
        let out = String::from_utf8_lossy(&run.stdout);
        let failure = out.lines().find(|line| line.starts_with("seed "));
        Ok(match (run.status.code(), failure) {
            (Some(1), Some(failure)) => failure.chars().take(120).collect(),
            (Some(0), _) => bail!("{worlds} worlds passed"),
            _ => bail!("the simulation ended with {}: {}", run.status, text(&run)),
        })
    }

    fn cargo(&self, command: &str, profile: &str) -> Command {
        let mut cargo = cargo();
        cargo
            .args([
                command,
                "--profile",
                profile,
                "--locked",
                "--quiet",
                "--target-dir",
            ])
            .arg(&self.target);
        cargo.env("CARGO_INCREMENTAL", "1");
        cargo.current_dir(&self.tree);
        cargo
    }
}

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../../..")
}

fn cargo() -> Command {
    Command::new(env::var_os("CARGO").unwrap_or(OsString::from("cargo")))
}

/// Returns what cargo needs to load the workspace: the root package's sources, and each member's directory.
fn sources() -> Result<Vec<PathBuf>> {
    let root = root().canonicalize()?;
    let output = cargo()
        .args(["metadata", "--no-deps", "--format-version", "1"])
        .current_dir(&root)
        .output()?;
    ensure!(output.status.success(), "{}", text(&output));
    let metadata: Value = serde_json::from_slice(&output.stdout)?;
    let packages = metadata["packages"].as_array();
    let mut sources = Vec::from(["Cargo.toml", "Cargo.lock", "src"].map(PathBuf::from));
    for package in packages.context("cargo lists no packages")? {
        let manifest = package["manifest_path"].as_str();
        let mut directory = PathBuf::from(manifest.context("a package has no manifest")?);
        directory.pop();
        if directory != root {
            sources.push(directory.strip_prefix(&root)?.to_owned());
        }
    }
    Ok(sources)
}

fn paths_in(dir: &Path) -> Result<Vec<PathBuf>> {
    Ok(fs::read_dir(dir)?
        .map(|entry| Ok(entry?.path()))
        .collect::<Result<_, std::io::Error>>()?)
}

/// Copies a file or a directory, without build output.
fn mirror(from: &Path, to: &Path) -> Result<()> {
    if !from.is_dir() {
        let bytes = fs::read(from)?;
        if fs::read(to).ok().as_ref() != Some(&bytes) {
            fs::write(to, bytes)?;
        }
        return Ok(());
    }
    fs::create_dir_all(to)?;
    let is_source = |name: &OsString| name != "target" && name != "node_modules";
    let names: BTreeSet<OsString> = paths_in(from)?
        .iter()
        .filter_map(|path| path.file_name().map(OsString::from))
        .filter(is_source)
        .collect();
    for path in paths_in(to)? {
        if !path.file_name().is_some_and(|name| names.contains(name)) {
            if path.is_dir() {
                fs::remove_dir_all(path)
            } else {
                fs::remove_file(path)
            }?;
        }
    }
    names
        .iter()
        .try_for_each(|name| mirror(&from.join(name), &to.join(name)))
}

fn text(output: &Output) -> String {
    [&output.stdout, &output.stderr]
        .map(|bytes| String::from_utf8_lossy(bytes).trim().to_owned())
        .join("\n")
}
