//! Writes the protocol's golden vectors and the core's stored records as seed inputs for the fuzz targets.
//!
//! `cargo run -p oncewire-fuzz --example seeds -- DIR` creates one directory for each target in DIR.

#![allow(
    clippy::unwrap_used,
    clippy::panic,
    reason = "a developer tool may panic on errors"
)]

use std::fs;
use std::path::{Path, PathBuf};

fn main() {
    let Some(dir) = std::env::args_os().nth(1).map(PathBuf::from) else {
        panic!("missing argument: the output directory");
    };
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../..");
    let golden =
        |name: &str| fs::read_to_string(root.join("protocol/tests/golden").join(name)).unwrap();
    write(
        &dir.join("json_upstream"),
        received(&golden("json-upstream.txt"), text),
    );
    write(
        &dir.join("json_upstream"),
        refused(&golden("json-upstream-refused.txt")),
    );
    write(
        &dir.join("json_downstream"),
        received(&golden("json-downstream.txt"), text),
    );
    write(
        &dir.join("protobuf_upstream"),
        received(&golden("protobuf-upstream.txt"), bytes),
    );
    write(
        &dir.join("protobuf_upstream"),
        refused(&golden("protobuf-upstream-refused.txt")),
    );
    write(
        &dir.join("protobuf_downstream"),
        received(&golden("protobuf-downstream.txt"), bytes),
    );
    write(
        &dir.join("raw"),
        [&b"\0text"[..], b"\x01\xff", b"\x02\xff"].map(<[u8]>::to_vec),
    );

    let fixtures = |name: &str| -> Vec<Vec<u8>> {
        let lines = fs::read_to_string(root.join("core/tests/fixtures").join(name)).unwrap();
        let value = |line: &str| bytes(line.split_once(' ').unwrap().1);
        lines.lines().map(value).collect()
    };
    let records = fixtures("records.txt");
    let entry = |record: &Vec<u8>| [&(record.len() as u16).to_be_bytes()[..], record].concat();
    write(
        &dir.join("log"),
        [[vec![3], records.iter().flat_map(entry).collect()].concat()],
    );
    // In the order in which the target numbers the kinds.
    let kinds = [
        "hub-parts.txt",
        "chunks.txt",
        "request-pages.txt",
        "history-pages.txt",
        "messages.txt",
    ];
    for (kind, file) in (0..).zip(kinds) {
        let parts = fixtures(file).into_iter();
        write(
            &dir.join("checkpoint"),
            parts.map(|part| [vec![kind], part].concat()),
        );
    }
    write(&dir.join("record"), records);
    write(&dir.join("page"), fixtures("pages.txt"));
    write(&dir.join("hub"), [Vec::new(), vec![u8::MAX; 6]]);
    write(
        &dir.join("filter"),
        [&b"userId in ('a',null) or not ('g' in groups)"[..]].map(<[u8]>::to_vec),
    );
}

/// Parses the lines that start with `> `.
fn received(vectors: &str, read: fn(&str) -> Vec<u8>) -> Vec<Vec<u8>> {
    vectors
        .lines()
        .filter_map(|line| line.strip_prefix("> "))
        .map(read)
        .collect()
}

/// Parses the refused frames, each of which follows a close code and a frame kind.
fn refused(vectors: &str) -> Vec<Vec<u8>> {
    let frames = vectors.lines().filter(|line| line.starts_with("100"));
    let frame = |line: &str| match line[5..].split_once(' ')? {
        ("text", content) => Some(text(content)),
        (_, content) => Some(bytes(content)),
    };
    frames.filter_map(frame).collect()
}

fn text(vector: &str) -> Vec<u8> {
    vector.as_bytes().to_vec()
}

/// Decodes hexadecimal digits, ignoring whitespace and `#` comments.
fn bytes(hexadecimal: &str) -> Vec<u8> {
    let digits: String = hexadecimal
        .lines()
        .flat_map(|line| line.split('#').next())
        .flat_map(str::split_whitespace)
        .collect();
    (0..digits.len() / 2)
        .map(|at| u8::from_str_radix(&digits[2 * at..2 * at + 2], 16).unwrap())
        .collect()
}

fn write(dir: &Path, inputs: impl IntoIterator<Item = Vec<u8>>) {
    fs::create_dir_all(dir).unwrap();
    let first = fs::read_dir(dir).unwrap().count();
    for (number, input) in inputs.into_iter().enumerate() {
        fs::write(dir.join(format!("seed-{:03}", first + number)), input).unwrap();
    }
}
