//! Installs pinned versions of the other servers, each from a package registry.

use std::fs;
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result, ensure};

const CENTRIFUGO: &str = "github.com/centrifugal/centrifugo/v6@v6.9.1";
const NATS: &str = include_str!("../../../tests/tools/nats/module.txt").trim_ascii();
const REDIS: &str = include_str!("../../peers/redis.txt").trim_ascii();
const NPM_LOCK: &str = include_str!("../../peers/package-lock.json");
const NPM_FILES: [(&str, &str); 4] = [
    ("package.json", include_str!("../../peers/package.json")),
    ("package-lock.json", NPM_LOCK),
    ("socket-io.js", include_str!("../../peers/socket-io.js")),
    ("uwebsockets.js", include_str!("../../peers/uwebsockets.js")),
];

/// Installs Centrifugo with Go, and returns its path.
///
/// # Errors
/// Fails if the tool or its registry is not available. So do the other installers.
pub fn centrifugo(directory: &Path) -> Result<PathBuf> {
    let mut go = Command::new("go");
    go.args(["install", CENTRIFUGO]).env("GOBIN", directory);
    install_once(directory, "centrifugo", CENTRIFUGO, &mut [&mut go])?;
    Ok(directory.join("centrifugo"))
}

/// Installs the version of nats-server that the tests use with Go, and returns its path.
pub fn nats(directory: &Path) -> Result<PathBuf> {
    let mut go = Command::new("go");
    go.args(["install", NATS]).env("GOBIN", directory);
    install_once(directory, "nats", NATS, &mut [&mut go])?;
    Ok(directory.join("nats-server"))
}

/// Installs Redis from conda-forge with micromamba, and returns its path.
pub fn redis(directory: &Path) -> Result<PathBuf> {
    let environment = directory.join("redis");
    let mut micromamba = Command::new("micromamba");
    micromamba
        .args(["create", "--quiet", "--yes", "--prefix"])
        .arg(&environment);
    micromamba.args(["--channel", "conda-forge", REDIS]);
    install_once(directory, "redis", REDIS, &mut [&mut micromamba])?;
    Ok(environment.join("bin/redis-server"))
}

/// Installs Bun, Socket.IO and the scripts in `bench/peers` with npm, and returns the path of Bun.
pub fn npm_packages(directory: &Path) -> Result<PathBuf> {
    NPM_FILES
        .iter()
        .try_for_each(|(name, text)| fs::write(directory.join(name), text))?;
    let mut npm = Command::new("npm");
    npm.args(["ci", "--ignore-scripts", "--no-audit", "--no-fund"])
        .current_dir(directory);
    install_once(directory, "npm", NPM_LOCK, &mut [&mut npm])?;
    let architecture = std::env::consts::ARCH.replace("x86_64", "x64");
    Ok(directory.join(format!(
        "node_modules/@oven/bun-linux-{architecture}/bin/bun"
    )))
}

/// Returns the version of Centrifugo. A binary built by `go install` does not report it.
pub fn centrifugo_version() -> &'static str {
    CENTRIFUGO.rsplit("@v").next().unwrap_or_default()
}

/// Returns the version of Redis.
pub fn redis_version() -> &'static str {
    REDIS.rsplit('=').next().unwrap_or_default()
}

/// Runs a command to its end, and returns its trimmed standard output.
///
/// # Errors
/// Fails if the command fails.
pub fn output_of(command: &mut Command) -> Result<String> {
    let output = command
        .output()
        .with_context(|| format!("cannot run {:?}", command.get_program()))?;
    ensure!(
        output.status.success(),
        "{command:?} failed: {}",
        String::from_utf8_lossy(&output.stderr)
    );
    Ok(String::from_utf8(output.stdout)?.trim().to_owned())
}

/// Runs `commands`, unless they have succeeded before with the same `pin` (a version or a lock file).
fn install_once(
    directory: &Path,
    name: &str,
    pin: &str,
    commands: &mut [&mut Command],
) -> Result<()> {
    let record = directory.join(format!("{name}.installed"));
    if fs::read_to_string(&record).is_ok_and(|installed| installed == pin) {
        return Ok(());
    }
    writeln!(io::stderr(), "installing {name} in {}", directory.display())?;
    commands
        .iter_mut()
        .try_for_each(|command| output_of(command).map(drop))?;
    Ok(fs::write(record, pin)?)
}
