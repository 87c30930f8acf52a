//! The helpers that the wire types need for their stored encoding. `oncewire-core` has the others.

use minicbor::decode::Error;
use minicbor::encode::{self, Write};
use minicbor::{Decode, Decoder, Encoder};

/// The result of encoding a value into `W`.
pub type EncodeResult<W> = Result<(), encode::Error<<W as Write>::Error>>;

/// Returns the error for a well-formed value that is not allowed in `field`. It never contains the
/// value, which may be private.
pub fn invalid(field: &str) -> Error {
    Error::message(format_args!("invalid {field}"))
}

/// Decodes an optional field whose type contains an enum. Without this, the derived code takes an
/// unknown variant for `None`.
pub fn strict<'b, C, T: Decode<'b, C>>(d: &mut Decoder<'b>, ctx: &mut C) -> Result<T, Error> {
    match d.decode_with(ctx) {
        Err(error) if error.is_unknown_variant() => Err(Error::message(error)),
        result => result,
    }
}

/// Stores `$type` as the string that its method `as_str` returns. `$parse` reverses that, and
/// `$field` names the value in errors. Without a `$field`, parsing can't fail.
#[doc(hidden)]
#[macro_export]
macro_rules! stored_as_text {
    ($type:ty, $parse:expr) => {
        $crate::cbor::stored_as_text!($type, |text| Ok::<_, ()>($parse(text)), "");
    };
    ($type:ty, $parse:expr, $field:literal) => {
        impl<C> minicbor::Encode<C> for $type {
            fn encode<W: minicbor::encode::Write>(
                &self,
                e: &mut minicbor::Encoder<W>,
                _: &mut C,
            ) -> $crate::cbor::EncodeResult<W> {
                e.str(self.as_str())?.ok()
            }
        }

        impl<'b, C> minicbor::Decode<'b, C> for $type {
            fn decode(
                d: &mut minicbor::Decoder<'b>,
                _: &mut C,
            ) -> Result<Self, minicbor::decode::Error> {
                let parsed = d.str().map($parse)?;
                parsed.map_err(|_| $crate::cbor::invalid($field))
            }
        }
    };
}
pub use stored_as_text;

/// For `skip_if` on a flag that is usually false.
pub fn is_false(flag: &bool) -> bool {
    !flag
}

/// Stores `Bytes` as a byte string. Decoding copies them, so that a message that stays in memory
/// does not keep the whole stored buffer alive.
pub mod bytes {
    use ::bytes::Bytes;

    use super::{Decoder, EncodeResult, Encoder, Error, Write};

    pub fn encode<C, W: Write>(bytes: &Bytes, e: &mut Encoder<W>, _: &mut C) -> EncodeResult<W> {
        e.bytes(bytes)?.ok()
    }

    pub fn decode<C>(d: &mut Decoder<'_>, _: &mut C) -> Result<Bytes, Error> {
        d.bytes().map(Bytes::copy_from_slice)
    }
}
