//! Signs access tokens with HS256. The gateway's `token` command can't make those for the REST API.

use std::time::{SystemTime, UNIX_EPOCH};

use serde_json::{Value, json};

use crate::gateway::ACCESS_KEY;

/// The `Host` of all requests with these tokens, so that a token is valid at every gateway.
pub const HOST: &str = "localhost";

/// Returns a token for `path` with these claims, valid for a day.
pub fn sign(path: &str, mut claims: Value) -> String {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    claims["aud"] = format!("http://{HOST}{path}").into();
    claims["exp"] = (now.as_secs() + 86_400).into();
    let parts = [json!({"typ": "JWT", "alg": "HS256"}), claims];
    let input = parts.map(|part| base64url(part.to_string().as_bytes())).join(".");
    let keyed = |pad: u8, data: &[u8]| {
        let key = ACCESS_KEY.bytes().chain(std::iter::repeat(0)).take(64);
        sha256(key.map(|byte| byte ^ pad).chain(data.iter().copied()).collect())
    };
    format!("{input}.{}", base64url(&keyed(0x5c, &keyed(0x36, input.as_bytes()))))
}

fn base64url(bytes: &[u8]) -> String {
    const DIGITS: &[u8] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-_";
    let digits = |chunk: &[u8]| {
        let bits =
            chunk.iter().fold(0, |bits, byte| bits << 8 | usize::from(*byte)) << (8 * (3 - chunk.len()));
        (0..=chunk.len()).map(move |index| char::from(DIGITS[(bits >> (18 - 6 * index)) & 63]))
    };
    bytes.chunks(3).flat_map(digits).collect()
}

/// SHA-256 as in FIPS 180-4.
fn sha256(mut data: Vec<u8>) -> Vec<u8> {
    let primes =
        || (2_u32..).filter(|number| (2..*number).all(|divisor| number % divisor != 0)).map(f64::from);
    let fraction = |root: f64| (root.fract() * 2_f64.powi(32)) as u32;
    let constants: Vec<_> = primes().take(64).map(f64::cbrt).map(fraction).collect();
    let mut hash = [0; 8];
    hash.iter_mut().zip(primes()).for_each(|(word, prime)| *word = fraction(prime.sqrt()));
    let bits = 8 * data.len() as u64;
    data.push(0x80);
    data.resize((data.len() + 8).next_multiple_of(64) - 8, 0);
    data.extend(bits.to_be_bytes());
    let sum = |words: &[u32]| words.iter().fold(0_u32, |sum, word| sum.wrapping_add(*word));
    let mix = |word: u32, first, second| word.rotate_right(first) ^ word.rotate_right(second);
    for block in data.chunks(64) {
        let mut w: Vec<_> = block.as_chunks().0.iter().map(|word| u32::from_be_bytes(*word)).collect();
        for t in 16..64 {
            let (x, y) = (w[t - 15], w[t - 2]);
            w.push(sum(&[w[t - 16], mix(x, 7, 18) ^ (x >> 3), w[t - 7], mix(y, 17, 19) ^ (y >> 10)]));
        }
        let state = w.iter().zip(&constants).fold(hash, |[a, b, c, d, e, f, g, h], (word, constant)| {
            let t1 = sum(&[h, mix(e, 6, 11) ^ e.rotate_right(25), (e & f) ^ (!e & g), *constant, *word]);
            let t2 = sum(&[mix(a, 2, 13) ^ a.rotate_right(22), (a & b) ^ (a & c) ^ (b & c)]);
            [sum(&[t1, t2]), a, b, c, sum(&[d, t1]), e, f, g]
        });
        hash = std::array::from_fn(|index| sum(&[hash[index], state[index]]));
    }
    hash.into_iter().flat_map(u32::to_be_bytes).collect()
}
