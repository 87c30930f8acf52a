//! Recognizes text that was meant to lead to a secret, and that anybody could guess if it became the secret itself.
//!
//! The rules must let random keys through: base64 can start with a slash, and a password can contain any character.

use std::io::ErrorKind;
use std::path::Path;

use super::error::BadSecret;

/// The beginnings and ends of the placeholders of shells, template engines and manuals.
const PLACEHOLDERS: [(&str, &str); 8] = [
    ("$(", ")"),
    ("${", "}"),
    ("{{", "}}"),
    ("((", "))"),
    ("#{", "}"),
    ("`", "`"),
    ("%", "%"),
    ("<", ">"),
];
/// The beginnings of references into secret managers.
const MANAGER_PREFIXES: [&str; 4] = ["op://", "vault:", "arn:aws:", "@Microsoft.KeyVault("];
/// Beginnings that only a path has. systemd replaces `%d` with the directory of credentials.
const PATH_PREFIXES: [&str; 5] = ["./", "../", "~/", "%d/", "C:\\"];

/// Returns `secret`, unless it is a placeholder or a reference that nothing has replaced.
pub(super) fn refuse_placeholder(secret: String) -> Result<String, BadSecret> {
    let text = unquoted(&secret);
    if is_placeholder(text) {
        return Err(BadSecret::Placeholder);
    }
    if looks_like_reference(text) {
        return Err(BadSecret::Misspelt);
    }
    Ok(secret)
}

/// Returns `secret`, unless it is a path. The file need not exist, because its volume may not be mounted.
pub(super) fn refuse_path(secret: String) -> Result<String, BadSecret> {
    let text = unquoted(&secret);
    if looks_like_path(text) || is_existing_path(text) {
        return Err(BadSecret::Path);
    }
    Ok(secret)
}

/// Removes the comment and the quotes that `docker run --env-file` leaves around a value.
fn unquoted(text: &str) -> &str {
    let (text, _comment) = text.split_once(" #").unwrap_or((text, ""));
    text.trim().trim_matches(['"', '\'']).trim()
}

fn is_placeholder(text: &str) -> bool {
    for (start, end) in PLACEHOLDERS {
        let Some((before, rest)) = text.split_once(start) else {
            continue;
        };
        if before.is_empty() && rest.ends_with(end) {
            return true;
        }
        // Within a longer text, a single character is too weak a sign.
        let name = rest.split_once(end).map_or("", |(name, _)| name.trim());
        let is_command = start == "$(" && name.contains(' ');
        if start.len() > 1 && (is_variable_name(name) || is_command) {
            return true;
        }
    }
    let first_part = text.split('/').next().unwrap_or_default();
    first_part.strip_prefix('$').is_some_and(is_variable_name)
        || MANAGER_PREFIXES.iter().any(|start| text.starts_with(start))
}

/// Returns true for a name such as `SECRET`, `access_key` or `env:ACCESS_KEY`, but not for `uperSecret1`.
fn is_variable_name(text: &str) -> bool {
    let is_name_char = |c: char| c.is_ascii_alphanumeric() || "_.:".contains(c);
    let is_upper_case = text.chars().all(|c| c.is_ascii_uppercase());
    text.len() >= 3 && text.chars().all(is_name_char) && (is_upper_case || text.contains('_'))
}

/// Returns true if `text` was probably meant as a reference, such as `{flie:/run/secrets/oncewire-access-key}`.
fn looks_like_reference(text: &str) -> bool {
    const STARTS: [&str; 4] = ["file:", "env:", "credential:", "${"];
    if STARTS.iter().any(|start| text.starts_with(start)) {
        return true;
    }
    let inner = text.strip_prefix('{').unwrap_or_default();
    let kind = inner.split_once(':').map_or("", |(kind, _)| kind.trim());
    kind.len() >= 3 && kind.bytes().all(|byte| byte.is_ascii_alphabetic())
}

fn looks_like_path(text: &str) -> bool {
    let is_path_char = |c: char| c.is_alphanumeric() || "/\\_-.~%: ".contains(c);
    if !text.chars().all(is_path_char) {
        return false;
    }
    if PATH_PREFIXES.iter().any(|start| text.starts_with(start)) {
        return true;
    }
    let Some(below_root) = text.strip_prefix('/') else {
        // The URL of a gateway is a secret too, and may have any path.
        let is_file_in_folder = text.contains('/') && Path::new(text).extension().is_some();
        return !text.contains("://") && (text.contains("secrets/") || is_file_in_folder);
    };
    // Base64 that has a slash has none of these characters.
    if text.contains(['_', '-', '.']) {
        return true;
    }
    let Some((top, _)) = below_root.split_once('/') else {
        return false;
    };
    let is_lower_case = !text.contains(char::is_uppercase);
    let is_below_directory = top.len() >= 3 && Path::new("/").join(top).is_dir();
    is_lower_case || is_below_directory || text.to_ascii_lowercase().contains("secret")
}

fn is_existing_path(text: &str) -> bool {
    let path = Path::new(text);
    match path.symlink_metadata() {
        // A container engine mounts a directory in place of a missing file. But a password is not a path
        // just because the working directory has a folder of that name.
        Ok(metadata) => !metadata.is_dir() || text.contains('/'),
        // In a working directory that we may not search, every relative path fails like this.
        Err(error) => error.kind() == ErrorKind::PermissionDenied && path.is_absolute(),
    }
}
