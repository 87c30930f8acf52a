//! The rules of the map that a compiler does not hold: who may import whom, how long a file may be, what must not
//! stand in code that users run.

#![allow(clippy::unwrap_used, reason = "a file that can't be read fails the test")]

#[path = "architecture/cycles.rs"]
mod cycles;

use std::fs;
use std::path::{Path, PathBuf};

/// Split a longer file by responsibility.
const FILE_LINES_MAX: usize = 1000;

/// What each room of the gateway may import of the others.
const GATEWAY_IMPORTS: &[(&str, &[&str])] = &[
    ("admin", &["auth", "config", "engine", "query", "store", "telemetry"]),
    ("auth", &["telemetry"]),
    ("config", &[]),
    ("demo", &["auth", "config", "edge", "engine", "telemetry"]),
    ("edge", &["admin", "auth", "config", "engine", "identity", "query", "reload", "telemetry"]),
    ("engine", &["config", "store", "telemetry", "traces"]),
    ("events", &["auth", "config", "engine", "http", "reload", "telemetry", "traces"]),
    (
        "gateway",
        &[
            "admin",
            "auth",
            "config",
            "demo",
            "edge",
            "engine",
            "events",
            "identity",
            "reload",
            "rest",
            "store",
            "telemetry",
        ],
    ),
    ("http", &[]),
    ("identity", &["auth", "config", "http", "telemetry"]),
    ("query", &[]),
    ("reload", &[]),
    ("rest", &["admin", "auth", "config", "engine", "identity", "query", "telemetry", "traces"]),
    ("store", &["config", "http", "telemetry"]),
    ("telemetry", &[]),
    ("traces", &["config", "http", "telemetry"]),
];

/// What each room of the protocol crate may import of the others.
const PROTOCOL_IMPORTS: &[(&str, &[&str])] = &[
    ("client", &["wire"]),
    ("cluster", &["log"]),
    ("driver", &["hub", "log", "session", "wire"]),
    ("filter", &[]),
    ("hub", &["filter", "log", "session", "wire"]),
    ("log", &["filter", "wire"]),
    ("session", &["filter", "log", "wire"]),
    ("wire", &[]),
];

/// Rooms of the protocol crate in which files need each other in a circle. None of the gateway's does.
const CYCLIC_PROTOCOL_MODULES: &[&str] = &["hub"];

/// The wall around the protocol crate: nothing that does I/O, waits, reads a clock or rolls dice.
const PROTOCOL_DEPENDENCIES: &[&str] = &[
    "base64",
    "bytes",
    "indexmap",
    "itoa",
    "memchr",
    "parking_lot",
    "prost",
    "serde",
    "serde_json",
    "slotmap",
    "thiserror",
    "winnow",
    "xxhash-rust",
];

fn root() -> PathBuf {
    PathBuf::from(env!("CARGO_MANIFEST_DIR"))
}

fn rust_files(dir: &str) -> Vec<(String, String)> {
    let mut files = Vec::new();
    collect(&root().join(dir), &mut files);
    files.sort();
    assert!(!files.is_empty(), "{dir} holds no Rust file");
    files
}

fn collect(dir: &Path, files: &mut Vec<(String, String)>) {
    for entry in fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            if !["target", "node_modules", ".venv"].iter().any(|skip| path.ends_with(skip)) {
                collect(&path, files);
            }
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            let name = path.strip_prefix(root()).unwrap().to_string_lossy().into_owned();
            files.push((name, fs::read_to_string(&path).unwrap()));
        }
    }
}

/// The part of a file that users run, by line: nothing of a test file, and of others what stands before their tests.
fn production_lines<'a>(file: &str, text: &'a str) -> impl Iterator<Item = (usize, &'a str)> {
    let is_test_file = ["tests.rs", "conformance.rs", "testing.rs"].iter().any(|end| file.ends_with(end))
        || file.contains("/tests/");
    let tests_start = text.find("#[cfg(test)]\nmod tests {");
    let end = if is_test_file { 0 } else { tests_start.unwrap_or(text.len()) };
    let lines = text[..end].lines().enumerate().map(|(number, line)| (number + 1, line));
    lines.filter(|(_, line)| !line.trim_start().starts_with("//"))
}

/// The room of a file below `src`: `src/edge/socket.rs` is in `edge`.
fn top_module(file: &str, source_root: &str) -> String {
    let rest = file.strip_prefix(source_root).unwrap();
    rest.split('/').next().unwrap().trim_end_matches(".rs").to_owned()
}

/// Rooms that a file names after `crate::`.
fn imported_modules(file: &str, text: &str) -> Vec<(usize, String)> {
    let mut modules = Vec::new();
    for (number, line) in production_lines(file, text) {
        for part in line.split("crate::").skip(1) {
            assert!(
                !part.starts_with('{'),
                "{file}:{number}: one `crate::` for each room, or this test sees none"
            );
            let top_module: String =
                part.chars().take_while(|c| c.is_ascii_alphanumeric() || *c == '_').collect();
            modules.push((number, top_module));
        }
    }
    modules
}

fn check_imports(source_root: &str, allowed: &[(&str, &[&str])]) {
    let mut violations = Vec::new();
    for (file, text) in rust_files(source_root) {
        let own = top_module(&file, source_root);
        // The command may use all rooms.
        if ["lib", "bin"].contains(&own.as_str()) {
            continue;
        }
        let Some((_, allowed_imports)) = allowed.iter().find(|(name, _)| *name == own) else {
            violations.push(format!("{file}: the room `{own}` is not on the map"));
            continue;
        };
        for (line, imported) in imported_modules(&file, &text) {
            let is_module = allowed.iter().any(|(name, _)| *name == imported);
            if is_module && imported != own && !allowed_imports.contains(&imported.as_str()) {
                violations.push(format!("{file}:{line}: `{own}` imports `{imported}`"));
            }
        }
    }
    assert!(violations.is_empty(), "{}", violations.join("\n"));
}

#[test]
fn imports_run_one_way() {
    check_imports("src/", GATEWAY_IMPORTS);
    check_imports("protocol/src/", PROTOCOL_IMPORTS);
}

#[test]
fn files_have_no_import_cycles() {
    for (source_root, known) in [("src/", &[][..]), ("protocol/src/", CYCLIC_PROTOCOL_MODULES)] {
        let mut cycles = cycles::modules_with_cycles(source_root);
        for top_module in known {
            assert!(
                cycles.remove(*top_module).is_some(),
                "`{top_module}` has no cycle any more: take it off the list"
            );
        }
        assert!(cycles.is_empty(), "{}", cycles.into_values().collect::<String>());
    }
}

#[test]
fn the_protocol_crate_uses_no_io_clock_or_randomness() {
    let manifest: toml::Table =
        fs::read_to_string(root().join("protocol/Cargo.toml")).unwrap().parse().unwrap();
    let dependencies: Vec<&str> =
        manifest["dependencies"].as_table().unwrap().keys().map(String::as_str).collect();
    assert_eq!(dependencies, PROTOCOL_DEPENDENCIES);
    let banned =
        ["std::net", "std::fs", "std::thread", "std::time::Instant", "SystemTime", "HashMap", "HashSet"];
    for (file, text) in rust_files("protocol/src") {
        for (number, line) in production_lines(&file, &text) {
            for word in banned {
                let reason = "the core is deterministic and does no I/O";
                assert!(!line.contains(word), "{file}:{number} uses {word}: {reason}");
            }
        }
    }
}

#[test]
fn the_checker_depends_on_no_oncewire_crate() {
    let manifest: toml::Table =
        fs::read_to_string(root().join("tests/checker/Cargo.toml")).unwrap().parse().unwrap();
    for section in ["dependencies", "dev-dependencies"] {
        let Some(dependencies) = manifest.get(section).and_then(toml::Value::as_table) else { continue };
        let own: Vec<_> = dependencies.keys().filter(|name| name.starts_with("oncewire")).collect();
        assert!(own.is_empty(), "{section}: {own:?}");
    }
}

#[test]
fn files_stay_short() {
    for dir in ["src", "protocol", "tests"] {
        for (file, text) in rust_files(dir) {
            let lines = text.lines().count();
            assert!(lines <= FILE_LINES_MAX, "{file} has {lines} lines");
        }
    }
}

#[test]
fn no_unwrap_and_no_leftovers_outside_tests() {
    let banned =
        [".unwrap()", ".expect(", "panic!(", "todo!(", "unimplemented!(", "dbg!(", "TODO", "FIXME", "XXX"];
    let mut violations = Vec::new();
    for dir in ["src", "protocol/src"] {
        for (file, text) in rust_files(dir) {
            for (number, line) in production_lines(&file, &text) {
                for word in banned.iter().filter(|word| line.contains(**word)) {
                    violations.push(format!("{file}:{number}: {word}"));
                }
            }
        }
    }
    assert!(violations.is_empty(), "{}", violations.join("\n"));
}
