//! Message payloads and metadata, independent of the encoding.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use minicbor::{Decode, Decoder, Encode, Encoder, decode, encode};

use super::allocation_bytes;
use super::limits::{METADATA_BYTES_MAX, METADATA_KEY_BYTES_MAX, METADATA_VALUE_BYTES_MAX};
use crate::cbor;

/// The data type of a payload.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Encode, Decode)]
#[cbor(index_only)]
pub enum PayloadKind {
    /// UTF-8 text.
    #[n(0)]
    Text,
    /// JSON text, kept verbatim from the publisher.
    #[n(1)]
    Json,
    /// Arbitrary bytes.
    #[n(2)]
    Binary,
    /// A serialised `google.protobuf.Any`. The bytes may be invalid, because those from a JSON client are not
    /// checked.
    #[n(3)]
    Any,
}

/// The content of a message and its data type. `Debug` shows the size, never the content.
#[derive(Clone, PartialEq, Eq, Encode, Decode)]
pub struct Payload {
    /// The data type of `bytes`.
    #[n(0)]
    pub kind: PayloadKind,
    /// The content: valid UTF-8 for `Text`, and valid JSON other than `null` for `Json`.
    #[cbor(n(1), with = "cbor::bytes")]
    pub bytes: Bytes,
}

impl Payload {
    /// Creates a JSON payload from the application's text, kept verbatim. Returns `None` if the text is not
    /// JSON, is `null`, or is nested too deeply for a message.
    pub fn json(text: Bytes) -> Option<Self> {
        super::json::is_payload(&text).then_some(Self {
            kind: PayloadKind::Json,
            bytes: text,
        })
    }

    /// Creates a text payload from the application's bytes. Returns `None` if they are not UTF-8.
    pub fn text(text: Bytes) -> Option<Self> {
        std::str::from_utf8(&text).ok()?;
        Some(Self {
            kind: PayloadKind::Text,
            bytes: text,
        })
    }

    /// Returns the size of this payload plus that of the keys and values of `metadata`, in bytes.
    pub fn content_bytes(&self, metadata: &Metadata) -> usize {
        self.bytes.len() + metadata.bytes()
    }

    /// Returns the payload of a message that was published with metadata only.
    pub const fn empty_text() -> Self {
        Self {
            kind: PayloadKind::Text,
            bytes: Bytes::new(),
        }
    }
}

impl std::fmt::Debug for Payload {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Payload({:?}, {} bytes)", self.kind, self.bytes.len())
    }
}

/// Payloads up to this many bytes are copied out of their frame.
const COPY_BYTES_MAX: usize = 4096;

/// Returns true if a payload should share its frame's buffer instead of being copied. Payloads that are
/// small, or less than half of the frame, are copied, so that a queued message does not keep a much larger
/// buffer alive.
pub(super) fn should_share_frame(payload_bytes: usize, frame_bytes: usize) -> bool {
    payload_bytes > COPY_BYTES_MAX && payload_bytes >= frame_bytes / 2
}

/// Keeps a payload from holding on to a larger buffer, by copying it. A payload of at most `COPY_BYTES_MAX` bytes
/// is returned as it is, because the decoders have already copied it out of its frame.
#[inline]
pub fn unshare(bytes: Bytes) -> Bytes {
    if bytes.len() > COPY_BYTES_MAX {
        Bytes::copy_from_slice(&bytes)
    } else {
        bytes
    }
}

/// The reason why metadata is invalid.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum MetadataError {
    /// A key is empty, too long, or has a character that an HTTP header name may not have.
    #[error(
        "a metadata key must be a valid HTTP header name of up to {METADATA_KEY_BYTES_MAX} ASCII characters"
    )]
    Key,
    /// A value is too long or not ASCII.
    #[error(
        "a metadata value or message id must be up to {METADATA_VALUE_BYTES_MAX} ASCII characters"
    )]
    Value,
    /// A key occurs twice.
    #[error("duplicate metadata key")]
    DuplicateKey,
    /// The total size of the keys and values exceeds the limit.
    #[error("the metadata is too large")]
    TooLarge,
}

/// A flat map of strings sent with a payload. Keys are case-sensitive. Entries are sorted by key, so that a
/// resent request with the same entries in another order has the same hash, and is recognised as a duplicate.
///
/// The entries are packed into one block that all clones share. In a map of `String`s, even an entry with a
/// two-letter key would take about 70 bytes.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Metadata(Option<Arc<PackedEntries>>);

/// The entries of a `Metadata`. `text` has each key followed by its value, without separators. `ends` has the
/// byte index in `text` at which each key and each value ends.
#[derive(PartialEq, Eq)]
struct PackedEntries {
    text: Box<str>,
    ends: Box<[u16]>,
}

const _: () = assert!(
    METADATA_BYTES_MAX <= u16::MAX as usize,
    "end offsets must fit in a u16"
);

impl Metadata {
    /// Validates `entries` and builds the metadata.
    ///
    /// # Errors
    ///
    /// Fails if a key or value is invalid, a key occurs twice, or the total size exceeds the limit.
    pub fn new<K: AsRef<str>, V: AsRef<str>>(
        entries: impl IntoIterator<Item = (K, V)>,
    ) -> Result<Self, MetadataError> {
        MetadataBuilder::default().build_with(entries)
    }

    /// Returns the stand-in for a join's invalid metadata, so that the join can be refused without ending the
    /// session. It has an empty key, which no other metadata can have.
    pub fn invalid() -> Self {
        Self(Some(Arc::new(PackedEntries {
            text: "".into(),
            ends: [0, 0].into(),
        })))
    }

    /// Returns true if this is [`Metadata::invalid`].
    pub fn is_invalid(&self) -> bool {
        self.iter().any(|(key, _)| key.is_empty())
    }

    /// Returns true if there are no entries.
    pub fn is_empty(&self) -> bool {
        self.0.is_none()
    }

    /// Returns the number of entries.
    pub fn len(&self) -> usize {
        self.0.as_ref().map_or(0, |block| block.ends.len() / 2)
    }

    /// Iterates over the entries, sorted by key.
    pub fn iter(&self) -> impl Iterator<Item = (&str, &str)> {
        let (text, ends): (&str, &[u16]) = self
            .0
            .as_ref()
            .map_or(("", &[]), |block| (&block.text, &block.ends));
        let mut start = 0;
        let mut next_part = move |end: u16| {
            let end = usize::from(end);
            let part = text.get(start..end).unwrap_or_default();
            start = end;
            part
        };
        let (pairs, _) = ends.as_chunks();
        pairs
            .iter()
            .map(move |&[key_end, value_end]| (next_part(key_end), next_part(value_end)))
    }

    /// Returns the value of the first key, in key order, that equals `key` apart from ASCII case.
    pub fn get_ignoring_case(&self, key: &str) -> Option<&str> {
        let (_, value) = self.entry_ignoring_case(key)?;
        Some(value)
    }

    /// Like `get_ignoring_case`, but also returns the key as the metadata spells it.
    pub fn entry_ignoring_case(&self, key: &str) -> Option<(&str, &str)> {
        // The exact comparison is several times faster, and usually succeeds.
        let is_match = |candidate: &str| candidate == key || candidate.eq_ignore_ascii_case(key);
        self.iter().find(|(candidate, _)| is_match(candidate))
    }

    /// Returns the total length of the keys and values, in bytes.
    pub fn bytes(&self) -> usize {
        self.0.as_ref().map_or(0, |block| block.text.len())
    }

    /// Returns the memory of the block that all clones share, in bytes.
    pub fn memory_bytes(&self) -> usize {
        let block_bytes = |block: &Arc<PackedEntries>| {
            allocation_bytes(size_of::<PackedEntries>())
                + allocation_bytes(block.text.len())
                + allocation_bytes(size_of_val::<[u16]>(&block.ends))
        };
        self.0.as_ref().map_or(0, block_bytes)
    }
}

impl<C> Encode<C> for Metadata {
    fn encode<W: encode::Write>(&self, e: &mut Encoder<W>, _: &mut C) -> cbor::EncodeResult<W> {
        e.map(self.len() as u64)?;
        for (key, value) in self.iter() {
            e.str(key)?.str(value)?;
        }
        Ok(())
    }
}

impl<'b, C> Decode<'b, C> for Metadata {
    fn decode(d: &mut Decoder<'b>, _: &mut C) -> Result<Self, decode::Error> {
        // Stored metadata may be a member's, whose rules are the wider ones.
        let mut builder = MetadataBuilder::for_member();
        for entry in d.map_iter()? {
            let (key, value) = entry?;
            builder
                .insert(key, value)
                .map_err(|_| cbor::invalid("metadata"))?;
        }
        Ok(builder.build())
    }
}

/// Builds [`Metadata`] from entries in any order.
#[derive(Default)]
pub struct MetadataBuilder {
    /// Each key followed by its value, in the order of their insertion.
    text: String,
    /// Sorted by key.
    entries: Vec<EntrySpan>,
    allows_any_value: bool,
}

/// The byte indexes of an entry in `MetadataBuilder::text`.
#[derive(Clone, Copy)]
struct EntrySpan {
    start: u16,
    key_end: u16,
    end: u16,
}

impl EntrySpan {
    fn key(self) -> Range<usize> {
        self.start.into()..self.key_end.into()
    }

    fn value(self) -> Range<usize> {
        self.key_end.into()..self.end.into()
    }
}

impl MetadataBuilder {
    /// Returns a builder for a member's metadata, whose values may be any text, such as a person's name. Those of
    /// a message must fit into HTTP headers.
    pub fn for_member() -> Self {
        Self {
            allows_any_value: true,
            ..Self::default()
        }
    }

    /// Adds `entries`, and builds the metadata.
    ///
    /// # Errors
    ///
    /// Fails if `insert` does for an entry.
    pub fn build_with<K: AsRef<str>, V: AsRef<str>>(
        mut self,
        entries: impl IntoIterator<Item = (K, V)>,
    ) -> Result<Metadata, MetadataError> {
        for (key, value) in entries {
            self.insert(key.as_ref(), value.as_ref())?;
        }
        Ok(self.build())
    }

    /// Validates and adds one entry.
    ///
    /// # Errors
    ///
    /// Fails if the key or value is invalid, the key is already present, or the total size would exceed the
    /// limit.
    pub fn insert(&mut self, key: &str, value: &str) -> Result<(), MetadataError> {
        if key.is_empty() || key.len() > METADATA_KEY_BYTES_MAX || !key.bytes().all(is_token_byte) {
            return Err(MetadataError::Key);
        }
        let fits_header = value.len() <= METADATA_VALUE_BYTES_MAX && value.is_ascii();
        if !fits_header && !self.allows_any_value {
            return Err(MetadataError::Value);
        }
        let start = self.text.len();
        let end = start + key.len() + value.len();
        if end > METADATA_BYTES_MAX {
            return Err(MetadataError::TooLarge);
        }
        let compare = |entry: &EntrySpan| self.text[entry.key()].cmp(key);
        let Err(index) = self.entries.binary_search_by(compare) else {
            return Err(MetadataError::DuplicateKey);
        };
        self.text.reserve(end - start);
        self.text.push_str(key);
        self.text.push_str(value);
        // The casts are lossless, because the length is within its limit.
        let entry = EntrySpan {
            start: start as u16,
            key_end: (start + key.len()) as u16,
            end: end as u16,
        };
        self.entries.insert(index, entry);
        Ok(())
    }

    /// Packs the entries into `Metadata`.
    pub fn build(self) -> Metadata {
        if self.entries.is_empty() {
            return Metadata::default();
        }
        let mut text = String::with_capacity(self.text.len());
        let mut ends = Vec::with_capacity(2 * self.entries.len());
        for entry in self.entries {
            for part in [entry.key(), entry.value()] {
                text.push_str(&self.text[part]);
                // The cast is lossless: `insert` limits the length.
                ends.push(text.len() as u16);
            }
        }
        Metadata(Some(Arc::new(PackedEntries {
            text: text.into(),
            ends: ends.into(),
        })))
    }
}

/// Returns true if an HTTP header name may have this byte.
fn is_token_byte(byte: u8) -> bool {
    match byte {
        // The usual bytes need no search.
        b'a'..=b'z' | b'-' | b'A'..=b'Z' | b'0'..=b'9' => true,
        _ => b"!#$%&'*+.^_`|~".contains(&byte),
    }
}

impl std::fmt::Debug for Metadata {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Metadata({} entries)", self.len())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn metadata(entries: &[(&str, &str)]) -> Result<Metadata, MetadataError> {
        Metadata::new(entries.iter().copied())
    }

    #[test]
    fn only_a_large_slice_is_copied() {
        let buffer = Bytes::from(vec![0; 20_000]);
        let is_shared = |len| unshare(buffer.slice(..len)).as_ptr() == buffer.as_ptr();
        assert_eq!([4_096, 4_097].map(is_shared), [true, false]);
    }

    #[test]
    fn keys_are_http_tokens_of_256_bytes_at_most() {
        assert!(metadata(&[("!#$%&'*+-.^_`|~09azAZ", "")]).is_ok());
        for bad in ["", " ", "a b", "a:b", "a\"", "(", "é", "a\n", "/", "@", "{"] {
            assert_eq!(metadata(&[(bad, "v")]), Err(MetadataError::Key), "{bad:?}");
        }
        assert!(metadata(&[(&"k".repeat(METADATA_KEY_BYTES_MAX), "v")]).is_ok());
        assert_eq!(
            metadata(&[(&"k".repeat(METADATA_KEY_BYTES_MAX + 1), "v")]),
            Err(MetadataError::Key)
        );
    }

    #[test]
    fn values_are_ascii_of_1024_bytes_at_most() {
        assert!(metadata(&[("k", "\u{0}\n\u{7f}")]).is_ok());
        assert_eq!(metadata(&[("k", "\u{80}")]), Err(MetadataError::Value));
        assert!(metadata(&[("k", &"v".repeat(METADATA_VALUE_BYTES_MAX))]).is_ok());
        assert_eq!(
            metadata(&[("k", &"v".repeat(METADATA_VALUE_BYTES_MAX + 1))]),
            Err(MetadataError::Value)
        );
    }

    #[test]
    fn the_total_size_is_8192_bytes_at_most() {
        let full = METADATA_VALUE_BYTES_MAX;
        let mut metadata = MetadataBuilder::default();
        for key in ["a", "b", "c", "d", "e", "f", "g"] {
            assert_eq!(metadata.insert(key, &"v".repeat(full)), Ok(()));
        }
        let remaining_bytes = METADATA_BYTES_MAX - 7 * (1 + full);
        assert_eq!(
            metadata.insert("h", &"v".repeat(remaining_bytes)),
            Err(MetadataError::TooLarge)
        );
        assert_eq!(
            metadata.insert("h", &"v".repeat(remaining_bytes - 1)),
            Ok(())
        );
        let metadata = metadata.build();
        assert_eq!((metadata.bytes(), metadata.len()), (METADATA_BYTES_MAX, 8));
    }

    #[test]
    fn four_thousand_short_keys_use_less_than_32_kib() {
        let keys: Vec<_> = (0..4096_usize)
            .map(|n| format!("{}{}", tchar(n / 64), tchar(n % 64)))
            .collect();
        let metadata = Metadata::new(keys.iter().map(|key| (key, ""))).unwrap();
        assert_eq!(
            (metadata.len(), metadata.bytes()),
            (4096, METADATA_BYTES_MAX)
        );
        assert!(metadata.memory_bytes() < 32 * 1024);
        let copy = metadata.clone();
        assert!(Arc::ptr_eq(
            metadata.0.as_ref().unwrap(),
            copy.0.as_ref().unwrap()
        ));
        let mut sorted = keys;
        sorted.sort();
        assert!(copy.iter().eq(sorted.iter().map(|key| (key.as_str(), ""))));
    }

    fn tchar(n: usize) -> char {
        let letters = "!#ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789";
        letters.chars().nth(n).unwrap()
    }

    #[test]
    fn keys_are_unique_and_case_sensitive() {
        assert!(metadata(&[("k", "1"), ("K", "1")]).is_ok());
        assert_eq!(
            metadata(&[("k", "1"), ("l", "1"), ("k", "1")]),
            Err(MetadataError::DuplicateKey)
        );
    }

    #[test]
    fn a_lookup_that_ignores_case_finds_the_first_key_in_order() {
        let entries = metadata(&[("id", "lower"), ("ID", "upper"), ("ids", "other")]).unwrap();
        assert_eq!(entries.get_ignoring_case("id"), Some("upper"));
        assert_eq!(entries.get_ignoring_case("i"), None);
        assert_eq!(Metadata::default().get_ignoring_case("id"), None);
    }

    #[test]
    fn the_order_of_entries_makes_no_difference() {
        let sorted = metadata(&[("a", "1"), ("b", "2")]).unwrap();
        assert_eq!(metadata(&[("b", "2"), ("a", "1")]), Ok(sorted.clone()));
        assert_eq!(sorted.iter().collect::<Vec<_>>(), [("a", "1"), ("b", "2")]);
    }
}
