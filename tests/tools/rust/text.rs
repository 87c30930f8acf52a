//! Text in the encodings in which users save it.

/// Returns `text` after a byte order mark in UTF-8, in UTF-16 as Windows PowerShell writes it, and in big-endian UTF-16.
pub fn marked_encodings(text: &str) -> [Vec<u8>; 3] {
    let marked = format!("\u{feff}{text}");
    let little_endian = marked.encode_utf16().flat_map(u16::to_le_bytes).collect();
    let big_endian = marked.encode_utf16().flat_map(u16::to_be_bytes).collect();
    [marked.into_bytes(), little_endian, big_endian]
}
