//! Checks that a payload is JSON that clients can parse.

use serde::de::IgnoredAny;

use crate::wire::limits::JSON_DEPTH_MAX;

/// Returns true if `text` may be published as JSON. It must pass `is_document` and must not be `null`,
/// because the official JavaScript client drops a message with that payload on arrival.
pub(in crate::wire) fn is_payload(text: &[u8]) -> bool {
    is_document(text) && text.trim_ascii() != b"null"
}

/// Returns true if `text` is valid JSON and shallow enough to be embedded in a message.
fn is_document(text: &[u8]) -> bool {
    let Ok(text) = std::str::from_utf8(text) else {
        return false;
    };
    // The enclosing message object adds one level.
    serde_json::from_str::<IgnoredAny>(text).is_ok()
        && !exceeds_depth(text.as_bytes(), JSON_DEPTH_MAX - 1)
}

/// Returns true if arrays and objects are nested more than `depth_max` levels deep. The result is unspecified
/// for invalid JSON.
pub(super) fn exceeds_depth(text: &[u8], depth_max: usize) -> bool {
    if memchr::memchr2_iter(b'[', b'{', text)
        .nth(depth_max)
        .is_none()
    {
        return false;
    }
    let mut depth = 0_usize;
    let mut in_string = false;
    let mut escaped = false;
    for &byte in text {
        if in_string {
            in_string = escaped || byte != b'"';
            escaped = byte == b'\\' && !escaped;
        } else if matches!(byte, b'[' | b'{') {
            depth += 1;
            if depth > depth_max {
                return true;
            }
        } else if matches!(byte, b']' | b'}') {
            depth = depth.saturating_sub(1);
        } else {
            in_string = byte == b'"';
        }
    }
    false
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn depth_counts_brackets_outside_strings_only() {
        let nested = |depth: usize| format!("{}1{}", "[".repeat(depth), "]".repeat(depth));
        assert!(!exceeds_depth(nested(128).as_bytes(), 128));
        assert!(exceeds_depth(nested(129).as_bytes(), 128));
        let siblings = format!("[{}]", "[{}],".repeat(500));
        assert!(!exceeds_depth(siblings.as_bytes(), 3));
        assert!(exceeds_depth(siblings.as_bytes(), 2));
        let in_string = format!(r#"["\"{}\\",[1]]"#, "[".repeat(500));
        assert!(!exceeds_depth(in_string.as_bytes(), 2));
        assert!(exceeds_depth(in_string.as_bytes(), 1));
    }

    #[test]
    fn a_payload_must_be_non_null_json_within_the_depth_limit() {
        for good in ["1", " [ null ] ", "\"\\ud800\"", "{\"a\":1,\"a\":2}"] {
            assert!(is_payload(good.as_bytes()), "{good}");
        }
        for bad in [
            "", "null", "\tnull\n", "nul", "1 2", "{a:1}", "[1,]", "\"\n\"",
        ] {
            assert!(!is_payload(bad.as_bytes()), "{bad}");
        }
        assert!(!is_payload(b"\"\xff\""));
        let nested = |depth: usize| format!("{}1{}", "[".repeat(depth), "]".repeat(depth));
        assert!(is_payload(nested(JSON_DEPTH_MAX - 1).as_bytes()));
        assert!(!is_payload(nested(JSON_DEPTH_MAX).as_bytes()));
        assert!(!is_payload(nested(1_000_000).as_bytes()));
    }
}
