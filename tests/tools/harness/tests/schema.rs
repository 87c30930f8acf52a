//! Checks that the generated protobuf code in the protocol crate matches the schema in `protocol/proto`.
//!
//! The code is committed, so that building the gateway needs no generator. To update it, run
//! `REGENERATE=1 cargo test -p oncewire-harness --test schema`. The test is here because the generator is slow
//! to build, and the tests of the protocol crate should not wait for it.

use std::fs;
use std::path::Path;

#[test]
fn generated_wire_messages_are_current() {
    let package = "azure.webpubsub";
    let protocol = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../protocol");
    let descriptors = protox::compile(["webpubsub.proto"], [protocol.join("proto")]).unwrap();
    let out = std::env::temp_dir().join(format!("{package}-{}", std::process::id()));
    fs::create_dir_all(&out).unwrap();
    let mut config = prost_build::Config::new();
    config
        .bytes(["."])
        .btree_map(["."])
        .out_dir(&out)
        .compile_fds(descriptors)
        .unwrap();
    let generated = fs::read_to_string(out.join(format!("{package}.rs"))).unwrap();
    fs::remove_dir_all(out).unwrap();
    let committed = protocol.join("src/wire/protobuf/generated.rs");
    // Writing the same text would make Cargo compile every crate again.
    if fs::read_to_string(&committed).unwrap() == generated {
        return;
    }
    assert!(
        std::env::var_os("REGENERATE").is_some(),
        "run this test with REGENERATE=1"
    );
    fs::write(committed, generated).unwrap();
}
