//! The introduction, examples and version text of the top-level command.

use std::env::consts::{ARCH, OS};
use std::sync::LazyLock;

use oncewire::rest::API_SUPPORTED_VERSIONS;
use oncewire::store::{DIRECTORY_VERSION, NATS_LAYOUT_VERSION, NATS_VERSION_MIN};
use oncewire_core::log::{CHECKPOINT_VERSION, RECORD_VERSION};

/// The text that `oncewire` prints when run without arguments.
pub const FIRST_STEPS: &str = "\
Oncewire is a self-hosted gateway for Azure Web PubSub clients.

Start here, with each command in its own terminal:

  oncewire dev                 run a gateway, with a demo at http://127.0.0.1:7080
  oncewire listen lobby        print the messages of the group \"lobby\"
  oncewire send lobby hello    send a message to that group

For production, see `oncewire serve --help`. For all commands, see `oncewire --help`.";

/// The end of `--help`: examples and exit codes.
pub const EXAMPLES: &str = "\
Examples:
  oncewire dev
      Try it on this machine.
  oncewire send lobby hello
      Send a message to the group \"lobby\" of that gateway.
  [ -f access-key ] || (umask 077 && openssl rand -base64 48 > access-key)
  oncewire serve --access-key '{file:access-key}' --listen 0.0.0.0:7080 \\
    --public-url https://chat.example.com
      Make a key once, and run in production, behind a proxy that handles TLS.

Exit codes:
  0  success
  1  failure while running
  2  invalid usage or configuration
  3  the cluster declared this gateway gone; restart it";

/// The output of `--version`: the build, and the format and API versions that matter for an upgrade.
pub static LONG_VERSION: LazyLock<String> = LazyLock::new(|| {
    let version = env!("CARGO_PKG_VERSION");
    let commit = option_env!("ONCEWIRE_COMMIT")
        .map(|commit| format!(", commit {commit}"))
        .unwrap_or_default();
    let profile = if cfg!(debug_assertions) {
        "debug"
    } else {
        "release"
    };
    format!(
        "{version}\n\
         build:          {ARCH}-{OS}, {profile}{commit}\n\
         stored formats: data directory {DIRECTORY_VERSION}, NATS layout {NATS_LAYOUT_VERSION}, \
         records {RECORD_VERSION}, checkpoints {CHECKPOINT_VERSION}\n\
         REST API:       {API_SUPPORTED_VERSIONS}\n\
         NATS server:    {NATS_VERSION_MIN} or later, for a cluster"
    )
});
