//! The greeting that `dev` prints when it is ready.

use std::fmt::Write as _;
use std::net::SocketAddr;
use std::path::PathBuf;

use console::style;
use oncewire::config::{Config, DEVELOPMENT_KEY, Durability, Scheme, Secret, Store};
use oncewire::edge::SELF_SIGNED_CERTIFICATE_FILE;
use url::Url;

use crate::access::{
    DEVELOPMENT_ADDRESS, DEVELOPMENT_HUB, connection_string, endpoint, parse_access_keys,
    url_for_all_groups,
};
use crate::failure::Failure;

/// Tells the user which rules `dev` gives every hub when it has no file, and how to get them with `serve`.
const RULES: &str = "
Here all groups of every hub have history and presence. For the same in the hub \"chat\", `serve --config` needs:

  [[hubs.chat.history]]
  groups = \"**\"
  messages_max = 1000
  [[hubs.chat.presence]]
  groups = \"**\"
";

/// Returns the greeting: the demo page's address, the connection string, a client URL, and commands to try.
pub fn format_greeting(
    addresses: &[(Scheme, SocketAddr)],
    config: &Config,
) -> Result<String, Failure> {
    let access_key = &Secret::new(DEVELOPMENT_KEY);
    let endpoint = endpoint(addresses, config)?;
    let base_url: Url = endpoint.parse()?;
    let client_url = url_for_all_groups(
        &parse_access_keys(access_key, None)?,
        &base_url,
        DEVELOPMENT_HUB,
        Some("dev"),
        false,
    )?;
    let demo_url = style(&base_url).cyan().bold();
    let mut greeting = format!(
        "demo page: {demo_url}\n{}\n",
        connection_string(&endpoint, access_key)
    );
    // Writing to a `String` cannot fail.
    let _ = writeln!(greeting, "client URL: {client_url}");
    if let Some(address) = config.admin_listen {
        let _ = writeln!(
            greeting,
            "admin page: {}",
            style(format!("http://{address}/admin/")).cyan()
        );
    }
    if base_url.scheme() == "http" {
        greeting.push_str(
            "\nFor plain http, Azure's JavaScript server SDK needs { allowInsecureConnection: true }. For https, add --tls.\n",
        );
    }
    if let Some(certificate) = certificate_path(config) {
        let certificate = certificate.display();
        let _ = write!(
            greeting,
            "\ncertificate: {certificate}\n\
             Clients that use https or wss must trust it:\n\
             \x20 Node:                NODE_EXTRA_CA_CERTS='{certificate}' node client.mjs\n\
             \x20 Python, clients:     SSL_CERT_FILE='{certificate}' python client.py\n\
             \x20 Python, server SDK:  REQUESTS_CA_BUNDLE='{certificate}' python server.py\n\
             \x20 browsers:            open {base_url} once and accept the warning, or import the file\n"
        );
    }
    if config.all_hubs_have_history_and_presence {
        greeting.push_str(RULES);
    }
    let program = command_name();
    // Use the plain HTTP listener, so that the commands need no certificate.
    let connect_flag = match addresses.iter().find(|(scheme, _)| *scheme == Scheme::Http) {
        Some((_, address)) if address.to_string() != DEVELOPMENT_ADDRESS => {
            format!(" --connect 'http://{address}'")
        }
        _ => String::new(),
    };
    let listen = style(format!("{program} listen lobby{connect_flag}")).bold();
    let numbers = "for n in $(seq 1000); do echo $n; sleep 0.5; done";
    let send = style(format!("{numbers} | {program} send lobby{connect_flag}")).bold();
    let kill = style(format!("kill -9 {}", std::process::id())).bold();
    let kill_effect = describe_kill_effect(config.store, config.hub(DEVELOPMENT_HUB).durability);
    let _ = write!(
        greeting,
        "\nOpen the demo page, or run each of these in its own terminal:\n\n{listen}\n{send}\n\n\
         Meanwhile, kill the gateway. It restarts by itself. {kill_effect}:\n\n{kill}\n"
    );
    Ok(greeting)
}

/// Returns the shell command for this program: `oncewire` if the `PATH` leads to this executable, or else the
/// executable's quoted path, as after `cargo run`.
fn command_name() -> String {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let installed_path = std::env::split_paths(&path)
        .find_map(|directory| directory.join("oncewire").canonicalize().ok());
    match std::env::current_exe() {
        Ok(current_exe) if installed_path.as_ref() != Some(&current_exe) => {
            format!(
                "'{}'",
                current_exe.display().to_string().replace('\'', r"'\''")
            )
        }
        _ => "oncewire".to_owned(),
    }
}

/// Describes what happens to sessions and messages when the gateway process is killed.
fn describe_kill_effect(store: Store, durability: Durability) -> &'static str {
    match (store, durability) {
        (Store::Memory, _) => "With --store memory everything is lost, and the clients report it",
        (Store::Disk, Durability::Memory) => {
            "With --durability memory everything is lost, and the clients report it"
        }
        (Store::Disk, Durability::Os | Durability::Sync) | (Store::Nats, _) => {
            "Nothing is lost, and nothing is duplicated"
        }
    }
}

/// Returns the path of the self-signed certificate that clients must trust, if it is stored on disk.
fn certificate_path(config: &Config) -> Option<PathBuf> {
    if !config.tls_self_signed || config.store != Store::Disk {
        return None;
    }
    let file = config.data_dir.join(SELF_SIGNED_CERTIFICATE_FILE);
    Some(std::path::absolute(&file).unwrap_or(file))
}
