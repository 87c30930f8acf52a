//! The hash for names that different parties choose.

/// Returns the first 16 bytes of the BLAKE3 hash, little-endian. Use it wherever the texts of different parties share a
/// table: XXH3 is faster, but anybody can compute a text with a given XXH3.
pub(crate) fn strong_hash(bytes: &[u8]) -> u128 {
    let hash = blake3::hash(bytes);
    u128::from_le_bytes(std::array::from_fn(|index| hash.as_bytes()[index]))
}
