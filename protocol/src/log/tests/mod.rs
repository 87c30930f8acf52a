//! Checks stored values against the files in `protocol/tests/fixtures`.
//!
//! Each line of a file is a name and a value's bytes in hexadecimal. With `REGENERATE=1`, the tests
//! write the files anew. Within a released format version, lines may only be added.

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
    let mut lines = String::new();
    for (name, value) in values {
        let bytes = encode(value);
        assert_eq!(&decode(bytes.clone()).expect(name), value, "{name}");
        check_damage(name, &bytes, |bytes| {
            decode(bytes).ok().as_ref().map(&encode)
        });
        lines += &format!("{name} {bytes:x}\n");
    }
    let path = Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("tests/fixtures")
        .join(file);
    if std::env::var_os("REGENERATE").is_some() {
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(&path, &lines).unwrap();
    }
    let stored = fs::read_to_string(path).unwrap();
    for (line, stored_line) in lines.lines().zip(stored.lines()) {
        assert_eq!(line, stored_line, "the stored format has changed");
    }
    assert_eq!(lines.lines().count(), stored.lines().count(), "{file}");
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
