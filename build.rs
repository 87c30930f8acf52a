//! Stops a build for Windows with advice, instead of hundreds of errors about Unix sockets and signals.

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    if std::env::var_os("CARGO_CFG_UNIX").is_none() {
        println!(
            "cargo::error=Oncewire does not run on Windows. Use WSL, or the container: docs/operations/containers.md"
        );
    }
}
