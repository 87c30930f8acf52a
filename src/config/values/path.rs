//! Recognizes paths that no shell has expanded or unquoted, as happens in env files, unit files and TOML.

use std::path::Path;

/// The quotation marks of keyboards and of word processors.
pub const QUOTES: [char; 6] = ['"', '\'', '“', '”', '‘', '’'];

/// The reason that a path was refused. Taken literally, it would name another file than the user means.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum BadPath {
    /// The path is empty.
    #[error("the path is empty")]
    Empty,
    /// The path starts with `~` or `$`, or contains `${` or `$(`.
    #[error("the path has a ~ or a variable that no shell has expanded: write the full path")]
    Unexpanded,
    /// The path starts or ends with a quotation mark.
    #[error("the path includes quotes: remove them")]
    Quoted,
    /// The path starts or ends with white space, or contains a control character.
    #[error(
        "the path has a control character, or a space at one end: remove it, and check the file that sets the \
         path for Windows line endings (CRLF)"
    )]
    Invisible,
}

/// Checks a path that a user has written.
///
/// # Errors
/// Fails if the path has a part that was probably not meant literally.
pub fn check_path(path: &Path) -> Result<(), BadPath> {
    let text = path.to_string_lossy();
    if text.is_empty() {
        return Err(BadPath::Empty);
    }
    if text.trim() != text || text.contains(char::is_control) {
        return Err(BadPath::Invisible);
    }
    if text.starts_with(QUOTES) || text.ends_with(QUOTES) {
        return Err(BadPath::Quoted);
    }
    if text.starts_with(['~', '$']) || ["${", "$(", "/$"].iter().any(|sign| text.contains(sign)) {
        return Err(BadPath::Unexpanded);
    }
    Ok(())
}
