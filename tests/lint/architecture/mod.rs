//! Structural rules that the compiler does not enforce: the direction of imports, the length of files, and the
//! boundaries inside the core.

mod cycles;

use std::fs;
use std::path::{Path, PathBuf};

/// Split a longer file by responsibility.
const FILE_LINES_MAX: usize = 1000;

/// For each top-level module of the gateway, the other modules that it may import.
const GATEWAY_IMPORTS: &[(&str, &[&str])] = &[
    (
        "admin",
        &[
            "auth",
            "config",
            "engine",
            "http",
            "no_links",
            "query",
            "reload",
            "rest",
            "store",
            "telemetry",
        ],
    ),
    ("any_case", &[]),
    ("auth", &["telemetry"]),
    ("config", &["text"]),
    ("crypto", &[]),
    ("demo", &["auth", "config", "edge", "engine", "telemetry"]),
    (
        "edge",
        &[
            "auth",
            "config",
            "crypto",
            "engine",
            "identity",
            "no_links",
            "pem",
            "query",
            "reload",
            "telemetry",
        ],
    ),
    ("engine", &["config", "store", "telemetry", "traces"]),
    (
        "events",
        &[
            "any_case",
            "auth",
            "config",
            "engine",
            "http",
            "reload",
            "telemetry",
            "text",
            "traces",
        ],
    ),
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
    ("http", &["crypto", "pem"]),
    ("identity", &["auth", "config", "http", "telemetry", "text"]),
    ("idle_memory", &[]),
    ("no_links", &[]),
    ("pem", &["text"]),
    ("query", &[]),
    ("reload", &[]),
    (
        "rest",
        &[
            "any_case",
            "auth",
            "config",
            "engine",
            "http",
            "identity",
            "query",
            "telemetry",
            "text",
            "traces",
        ],
    ),
    (
        "store",
        &[
            "config",
            "crypto",
            "http",
            "idle_memory",
            "no_links",
            "pem",
            "telemetry",
            "text",
        ],
    ),
    ("telemetry", &[]),
    ("text", &[]),
    ("traces", &["config", "http", "telemetry"]),
];

/// The same for the core.
const CORE_IMPORTS: &[(&str, &[&str])] = &[
    ("cbor", &[]),
    ("cluster", &["log"]),
    ("driver", &["hub", "log", "session", "wire"]),
    ("filter", &[]),
    ("hub", &["cbor", "filter", "log", "session", "wire"]),
    ("log", &["cbor", "filter", "wire"]),
    ("session", &["filter", "log", "wire"]),
    ("wire", &[]),
];

/// The same for the protocol crate, which the core and the Rust client have in common.
const PROTOCOL_IMPORTS: &[(&str, &[&str])] =
    &[("cbor", &[]), ("client", &["wire"]), ("wire", &["cbor"])];

/// Directories whose modules import each other in one direction: the source root, the directory in it, and its
/// modules from the lowest to the highest. See [`cycles::order_violations`].
const MODULE_ORDERS: &[(&str, &str, &[&str])] = &[
    (
        "core/src/",
        "hub",
        &[
            "base",
            // The state includes that of each feature, and a feature's hooks get a view of the state.
            "state features input output",
            "apply",
            "sessions",
            "requests",
            "sockets",
            "ownership",
            "commands",
            "dispatch",
            "machine",
            "checkpoint",
            "inspect",
            "repair",
            "export",
            "mod",
            "tests",
        ],
    ),
    (
        "src/",
        "edge",
        &[
            "unsupported",
            "refusal",
            "query",
            "proxy",
            "origin",
            "write_size",
            "tls",
            "admission",
            "socket",
            "sse",
            "http_socket",
            "listener",
            "shared",
            "upgrade",
            "routes",
            "mod",
        ],
    ),
];

/// The files that may have an `impl Hub`. Other code gets an `ApplyContext` or a `LiveContext` instead.
const HUB_IMPL_FILES: &[&str] = &[
    "core/src/hub/checkpoint/mod.rs",
    "core/src/hub/inspect/list.rs",
    "core/src/hub/inspect/query.rs",
    "core/src/hub/machine.rs",
];

/// The core's dependencies. None may do I/O, block, read a clock or generate random numbers.
const CORE_DEPENDENCIES: &[&str] = &[
    "blake3",
    "bytes",
    "indexmap",
    "itoa",
    "memchr",
    "minicbor",
    "oncewire-protocol",
    "parking_lot",
    "serde_json",
    "sha2",
    "siphasher",
    "slotmap",
    "thiserror",
    "winnow",
    "xxhash-rust",
];

/// The same for the protocol crate.
const PROTOCOL_DEPENDENCIES: &[&str] = &[
    "base64",
    "bytes",
    "itoa",
    "memchr",
    "minicbor",
    "prost",
    "serde",
    "serde_json",
    "thiserror",
];

fn root() -> PathBuf {
    PathBuf::from(env!("CARGO_MANIFEST_DIR"))
}

fn rust_files(dir: &str) -> Vec<(String, String)> {
    let mut files = Vec::new();
    collect(&root().join(dir), &mut files);
    files.sort();
    assert!(!files.is_empty(), "{dir} contains no Rust file");
    files
}

fn collect(dir: &Path, files: &mut Vec<(String, String)>) {
    for entry in fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            if !["target", "node_modules", ".venv"]
                .iter()
                .any(|skip| path.ends_with(skip))
            {
                collect(&path, files);
            }
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            let name = path
                .strip_prefix(root())
                .unwrap()
                .to_string_lossy()
                .into_owned();
            files.push((name, fs::read_to_string(&path).unwrap()));
        }
    }
}

/// Returns a file's numbered lines of production code, without tests and comments.
fn production_lines<'a>(file: &str, text: &'a str) -> impl Iterator<Item = (usize, &'a str)> {
    let is_test_file = ["tests.rs", "conformance.rs", "testing.rs", "fixtures.rs"]
        .iter()
        .any(|end| file.ends_with(end))
        || file.contains("/tests/");
    let tests_start = text.find("#[cfg(test)]\nmod tests {");
    let end = if is_test_file {
        0
    } else {
        tests_start.unwrap_or(text.len())
    };
    let lines = text[..end]
        .lines()
        .enumerate()
        .map(|(number, line)| (number + 1, line));
    lines.filter(|(_, line)| !line.trim_start().starts_with("//"))
}

/// Returns the top-level module of a file: `src/edge/socket/mod.rs` is in `edge`.
fn top_module(file: &str, source_root: &str) -> String {
    let rest = file.strip_prefix(source_root).unwrap();
    rest.split('/')
        .next()
        .unwrap()
        .trim_end_matches(".rs")
        .to_owned()
}

/// Returns the top-level modules that a file names after `crate::`, each with its line number.
fn imported_modules(file: &str, text: &str) -> Vec<(usize, String)> {
    let mut modules = Vec::new();
    for (number, line) in production_lines(file, text) {
        for part in line.split("crate::").skip(1) {
            assert!(
                !part.starts_with('{'),
                "{file}:{number}: write a separate `crate::` path for each top-level module"
            );
            let top_module: String = part
                .chars()
                .take_while(|c| c.is_ascii_alphanumeric() || *c == '_')
                .collect();
            modules.push((number, top_module));
        }
    }
    modules
}

fn check_imports(source_root: &str, allowed: &[(&str, &[&str])]) {
    let mut violations = Vec::new();
    for (file, text) in rust_files(source_root) {
        let own = top_module(&file, source_root);
        // The crate root and the executable may import every module.
        if ["lib", "bin"].contains(&own.as_str()) {
            continue;
        }
        let Some((_, allowed_imports)) = allowed.iter().find(|(name, _)| *name == own) else {
            violations.push(format!(
                "{file}: module `{own}` is missing from the table of imports"
            ));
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
    check_imports("core/src/", CORE_IMPORTS);
    check_imports("protocol/src/", PROTOCOL_IMPORTS);
}

#[test]
fn modules_import_only_those_below_them() {
    for (source_root, directory, order) in MODULE_ORDERS {
        let violations = cycles::order_violations(source_root, directory, order);
        assert!(violations.is_empty(), "{}", violations.join("\n"));
    }
}

#[test]
fn files_have_no_import_cycles() {
    for source_root in ["src/", "core/src/", "protocol/src/", "clients/rust/src/"] {
        let cycles = cycles::modules_with_cycles(source_root);
        assert!(
            cycles.is_empty(),
            "{}",
            cycles.into_values().collect::<String>()
        );
    }
}

#[test]
fn only_the_listed_files_implement_hub() {
    let mut files = rust_files("core/src");
    files.retain(|(file, text)| {
        production_lines(file, text)
            .any(|(_, line)| line.starts_with("impl") && names_word(line, "Hub"))
    });
    let files: Vec<&str> = files.iter().map(|(file, _)| file.as_str()).collect();
    assert_eq!(
        files, HUB_IMPL_FILES,
        "add a feature in core/src/hub/features instead"
    );
}

#[test]
fn the_apply_side_and_the_features_see_only_their_context() {
    for (dir, banned) in [
        (
            "core/src/hub/apply",
            &["Hub", "HubConfig", "LiveContext"][..],
        ),
        ("core/src/hub/features", &["Hub"]),
    ] {
        for (file, text) in rust_files(dir) {
            for (number, line) in production_lines(&file, &text) {
                for word in banned {
                    assert!(!names_word(line, word), "{file}:{number} uses {word}");
                }
            }
        }
    }
}

/// Outside `features`, only the checks of requests, the queries, the repair and the export may name a feature. All code
/// reads the hub's rules.
#[test]
fn the_hub_reaches_features_through_hooks_and_routes() {
    let list = fs::read_to_string(root().join("core/src/hub/features/mod.rs")).unwrap();
    let (_, list) = list.split_once("\nfeatures! {\n").unwrap();
    let mut patterns = Vec::new();
    for line in list.lines() {
        if let Some((feature, _)) = line.trim().split_once(" {")
            && feature != "rules"
        {
            patterns.extend([
                format!("{feature}::"),
                format!("features::{feature}"),
                format!("features.{feature}"),
                format!("state.{feature}"),
                format!("state().{feature}"),
            ]);
        }
    }

    let mut files = rust_files("core/src/hub");
    files.retain(|(file, text)| {
        let mut lines = production_lines(file, text);
        !file.contains("/features/")
            && lines.any(|(_, line)| patterns.iter().any(|pattern| line.contains(pattern)))
    });
    let files: Vec<&str> = files.iter().map(|(file, _)| file.as_str()).collect();
    assert_eq!(
        files,
        [
            "core/src/hub/commands.rs",
            "core/src/hub/export.rs",
            "core/src/hub/inspect/query.rs",
            "core/src/hub/repair/definitions.rs",
            "core/src/hub/repair/mod.rs",
            "core/src/hub/repair/verdicts.rs",
            "core/src/hub/requests/validation.rs",
        ],
        "use a hook, or add a route in core/src/hub/features/routes.rs"
    );
}

/// The hooks of `State` get no context, and the files that implement them must not need one either.
#[test]
fn hub_wide_state_sees_neither_sessions_nor_settings() {
    for (file, text) in rust_files("core/src/hub/features") {
        if !file.ends_with("/state.rs") {
            continue;
        }
        for (number, line) in production_lines(&file, &text) {
            for word in ["ApplyContext", "LiveContext", "HubConfig", "SessionTable"] {
                assert!(!names_word(line, word), "{file}:{number} uses {word}");
            }
        }
    }
}

/// Returns true if `word` is a whole identifier in `line`.
fn names_word(line: &str, word: &str) -> bool {
    line.split(|c: char| !c.is_alphanumeric() && c != '_')
        .any(|identifier| identifier == word)
}

/// Returns the names of the dependencies of the package in `dir`, sorted.
fn dependencies(dir: &str) -> Vec<String> {
    let text = fs::read_to_string(root().join(dir).join("Cargo.toml")).unwrap();
    let manifest: toml::Table = text.parse().unwrap();
    let table = manifest["dependencies"].as_table().unwrap();
    table.keys().cloned().collect()
}

#[test]
fn the_core_and_the_protocol_use_no_io_clock_or_randomness() {
    assert_eq!(dependencies("core"), CORE_DEPENDENCIES);
    assert_eq!(dependencies("protocol"), PROTOCOL_DEPENDENCIES);
    let banned = [
        "std::net",
        "std::fs",
        "std::thread",
        "std::time::Instant",
        "SystemTime",
        "HashMap",
        "HashSet",
    ];
    for (file, text) in ["core/src", "protocol/src"]
        .into_iter()
        .flat_map(rust_files)
    {
        for (number, line) in production_lines(&file, &text) {
            for word in banned {
                let reason = "the core is deterministic and does no I/O";
                assert!(
                    !line.contains(word),
                    "{file}:{number} uses {word}: {reason}"
                );
            }
        }
    }
}

#[test]
fn the_rust_client_does_not_depend_on_the_servers_core() {
    let mut own = dependencies("clients/rust");
    own.retain(|name| name.starts_with("oncewire"));
    assert_eq!(own, ["oncewire-protocol"]);
}

#[test]
fn the_checker_depends_on_no_oncewire_crate() {
    let manifest: toml::Table = fs::read_to_string(root().join("tests/tools/checker/Cargo.toml"))
        .unwrap()
        .parse()
        .unwrap();
    for section in ["dependencies", "dev-dependencies"] {
        let Some(dependencies) = manifest.get(section).and_then(toml::Value::as_table) else {
            continue;
        };
        let own: Vec<_> = dependencies
            .keys()
            .filter(|name| name.starts_with("oncewire"))
            .collect();
        assert!(own.is_empty(), "{section}: {own:?}");
    }
}

#[test]
fn files_stay_short() {
    for dir in ["src", "core", "protocol", "clients/rust", "tests"] {
        for (file, text) in rust_files(dir)
            .into_iter()
            .filter(|(file, _)| !file.ends_with("/generated.rs"))
        {
            let lines = text.lines().count();
            assert!(lines <= FILE_LINES_MAX, "{file} has {lines} lines");
        }
    }
}

#[test]
fn the_source_has_no_todo_markers() {
    for (file, text) in ["src", "core/src", "protocol/src", "clients/rust/src"]
        .into_iter()
        .flat_map(rust_files)
    {
        for (line, number) in text.lines().zip(1..) {
            for marker in ["TODO", "FIXME", "XXX"] {
                assert!(!line.contains(marker), "{file}:{number} contains {marker}");
            }
        }
    }
}
