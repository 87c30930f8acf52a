//! Helpers for the stored encoding, which `minicbor` derives. The module [`log`](crate::log) gives
//! the rules for stored types.

use minicbor::decode::Error;
use minicbor::encode::Write;
use minicbor::{Decode, Decoder, Encode, Encoder};
pub use oncewire_protocol::cbor::{EncodeResult, bytes, invalid, is_false, stored_as_text, strict};

/// Appends the encoding of `value` to `out`.
pub fn append(value: &impl Encode<()>, out: &mut Vec<u8>) {
    let result = minicbor::encode(value, out);
    assert!(result.is_ok(), "writing to a vector can't fail");
}

/// Returns the encoding of `value`.
pub fn to_vec(value: &impl Encode<()>) -> Vec<u8> {
    let mut out = Vec::new();
    append(value, &mut out);
    out
}

/// Decodes a value that fills `bytes` completely.
pub fn decode_all<'b, T: Decode<'b, ()>>(bytes: &'b [u8]) -> Result<T, Error> {
    let mut decoder = Decoder::new(bytes);
    let value = decoder.decode()?;
    if decoder.position() < bytes.len() {
        return Err(Error::message("bytes follow the value"));
    }
    Ok(value)
}

/// Like [`is_false`], for a list.
pub fn is_empty<T>(list: &[T]) -> bool {
    list.is_empty()
}

/// Stores a `u128` as a string of 16 bytes, big-endian.
pub mod wide {
    use super::{Decoder, EncodeResult, Encoder, Error, Write, invalid};

    pub fn encode<C, W: Write>(number: &u128, e: &mut Encoder<W>, _: &mut C) -> EncodeResult<W> {
        e.bytes(&number.to_be_bytes())?.ok()
    }

    pub fn decode<C>(d: &mut Decoder<'_>, _: &mut C) -> Result<u128, Error> {
        let bytes = d.bytes()?.try_into();
        bytes
            .map(u128::from_be_bytes)
            .map_err(|_| invalid("128-bit number"))
    }
}

/// Stores an `Arc` as its content.
pub mod shared {
    use std::sync::Arc;

    use super::{Decode, Decoder, Encode, EncodeResult, Encoder, Error, Write};

    pub fn encode<C, T: Encode<C>, W: Write>(
        value: &Arc<T>,
        e: &mut Encoder<W>,
        ctx: &mut C,
    ) -> EncodeResult<W> {
        T::encode(value, e, ctx)
    }

    pub fn decode<'b, C, T: Decode<'b, C>>(
        d: &mut Decoder<'b>,
        ctx: &mut C,
    ) -> Result<Arc<T>, Error> {
        T::decode(d, ctx).map(Arc::new)
    }
}

/// Stores a long list compactly. Each element is a row of numbers, and each number is stored as its
/// wrapping difference from the one in the row before. Sequence ids, offsets and ack ids mostly
/// change in small steps, so most differences take one byte. All rows form one flat array.
pub mod deltas {
    use super::{Decoder, EncodeResult, Encoder, Error, Write, invalid};

    /// A list element that consists of `N` numbers.
    pub trait Row<const N: usize>: Sized {
        fn to_row(&self) -> [u64; N];

        /// Returns `None` if a number is out of range.
        fn from_row(row: [u64; N]) -> Option<Self>;
    }

    pub fn encode<C, T: Row<N>, W: Write, const N: usize>(
        list: &[T],
        e: &mut Encoder<W>,
        _: &mut C,
    ) -> EncodeResult<W> {
        e.array((list.len() * N) as u64)?;
        let mut previous = [0; N];
        for element in list {
            let row = element.to_row();
            for (number, previous) in row.iter().zip(previous) {
                e.i64(number.wrapping_sub(previous).cast_signed())?;
            }
            previous = row;
        }
        Ok(())
    }

    pub fn decode<C, T: Row<N>, const N: usize>(
        d: &mut Decoder<'_>,
        _: &mut C,
    ) -> Result<Vec<T>, Error> {
        let rows = match d.array()? {
            Some(numbers) if numbers % N as u64 == 0 => numbers / N as u64,
            _ => return Err(invalid("list of differences")),
        };
        // Reserves nothing, because `rows` may be damaged.
        let mut list = Vec::new();
        let mut row = [0_u64; N];
        for _ in 0..rows {
            for number in &mut row {
                *number = number.wrapping_add_signed(d.i64()?);
            }
            let element = T::from_row(row).ok_or_else(|| invalid("list of differences"))?;
            list.push(element);
        }
        Ok(list)
    }
}
