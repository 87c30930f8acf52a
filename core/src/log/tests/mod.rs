//! Checks stored values against the files in `core/tests/fixtures`.
//!
//! Each line of a file is a name and a value's bytes in hexadecimal. With `REGENERATE=1`, the tests
//! add the lines of new names. They never change or remove a line, because users have stored such bytes.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::fs;
use std::path::Path;

use bytes::Bytes;

/// Checks that `file` has exactly the encodings of `values`, and that each decodes to its value.
pub fn check<T: Debug + PartialEq, E: Debug>(
    file: &str,
    values: &[(&str, T)],
    encode: impl Fn(&T) -> Bytes,
    decode: impl Fn(Bytes) -> Result<T, E>,
) {
    let mut encodings = Vec::new();
    for (name, value) in values {
        let bytes = encode(value);
        assert_eq!(&decode(bytes.clone()).expect(name), value, "{name}");
        check_damage(name, &bytes, |bytes| {
            decode(bytes).ok().as_ref().map(&encode)
        });
        encodings.push((*name, format!("{bytes:x}")));
    }
    let path = Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("tests/fixtures")
        .join(file);
    if std::env::var_os("REGENERATE").is_some() {
        let stored = fs::read_to_string(&path).unwrap_or_default();
        fs::write(&path, with_new_lines(&stored, &encodings)).unwrap();
    }
    let stored = fs::read_to_string(path).unwrap();
    let mut lines = parse(&stored);
    for (name, encoding) in &encodings {
        let Some(stored) = lines.remove(name) else {
            panic!("{file} lacks {name}: add it with REGENERATE=1");
        };
        assert_eq!(encoding, stored, "the stored format of {name} has changed");
    }
    assert!(lines.is_empty(), "{file}: no value for {:?}", lines.keys());
}

/// Returns the encodings in a file, by name.
fn parse(text: &str) -> BTreeMap<&str, &str> {
    text.lines()
        .map(|line| line.split_once(' ').unwrap())
        .collect()
}

/// Returns the text of a file, followed by a line for each name that it lacks.
fn with_new_lines(stored: &str, encodings: &[(&str, String)]) -> String {
    let known = parse(stored);
    let mut text = stored.to_owned();
    for (name, encoding) in encodings {
        if !known.contains_key(name) {
            text += &format!("{name} {encoding}\n");
        }
    }
    text
}

#[test]
fn regenerating_only_adds_lines() {
    let encodings = [("new", "03".to_owned()), ("changed", "04".to_owned())];
    assert_eq!(
        with_new_lines("changed 01\ndropped 02\n", &encodings),
        "changed 01\ndropped 02\nnew 03\n"
    );
}

/// Checks that a truncated or extended value is refused, and that no unknown variant is dropped
/// silently. `recode` decodes a value, and encodes it again.
fn check_damage(name: &str, bytes: &Bytes, recode: impl Fn(Bytes) -> Option<Bytes>) {
    /// The CBOR of -24, which is the number of no variant.
    const UNKNOWN_VARIANT: u8 = 0x37;
    /// Lower bytes are small numbers in CBOR.
    const SMALL_NUMBERS_END: u8 = 24;

    for at in 0..bytes.len() {
        // The lists of chunks are long runs of zeros.
        if bytes[..at].ends_with(&[0; 16]) && bytes[at] == 0 {
            continue;
        }
        assert_eq!(recode(bytes.slice(..at)), None, "{name} cut at {at}");
        if bytes[at] < SMALL_NUMBERS_END {
            let mut changed = bytes.to_vec();
            changed[at] = UNKNOWN_VARIANT;
            if let Some(recoded) = recode(changed.clone().into()) {
                assert_eq!(recoded, changed, "{name} changed at {at}");
            }
        }
    }
    assert_eq!(
        recode([bytes, &[0][..]].concat().into()),
        None,
        "{name} extended"
    );
}

/// Returns `bytes` with the only occurrence of `old` replaced by `new`.
pub fn replace(bytes: &[u8], old: &[u8], new: &[u8]) -> Bytes {
    let starts: Vec<_> = (0..bytes.len())
        .filter(|at| bytes[*at..].starts_with(old))
        .collect();
    let [start] = starts[..] else {
        panic!("{old:x?} occurs at {starts:?} in {bytes:x?}");
    };
    [&bytes[..start], new, &bytes[start + old.len()..]]
        .concat()
        .into()
}
