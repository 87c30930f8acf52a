use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use tungstenite::protocol::{Role, WebSocketConfig};
use tungstenite::{Error, WebSocket};

use super::*;

const SETTINGS: ParserSettings = ParserSettings {
    message_bytes_max: 300,
    has_compression: false,
};

/// The messages up to the first close frame, and the error if there is one before that.
type Outcome = (Vec<Message>, Option<ParseError>);

fn frame(first_byte: u8, mask: [u8; 4], payload: &[u8]) -> Vec<u8> {
    let mut bytes = vec![first_byte];
    if payload.len() < 126 {
        bytes.push(0x80 | payload.len() as u8);
    } else {
        bytes.push(0xFE);
        bytes.extend((payload.len() as u16).to_be_bytes());
    }
    bytes.extend(mask);
    let keys = mask.iter().cycle();
    bytes.extend(payload.iter().zip(keys).map(|(byte, key)| byte ^ key));
    bytes
}

fn parse(bytes: &[u8], read_bytes: usize) -> Outcome {
    let mut messages = Vec::new();
    let mut parser = Parser::new(SETTINGS);
    for read in bytes.chunks(read_bytes) {
        parser.feed(read);
        loop {
            match parser.read() {
                Ok(None) => break,
                Ok(Some(parsed)) => messages.push(parsed.into_message(0).unwrap()),
                Err(error) => return (messages, Some(error)),
            }
            if messages.last().is_some_and(Message::is_close) {
                return (messages, None);
            }
        }
        if parser.is_at_boundary() {
            parser = Parser::new(SETTINGS);
        }
    }
    (messages, None)
}

fn parse_with_tungstenite(bytes: &[u8]) -> Outcome {
    let config = WebSocketConfig::default()
        .read_buffer_size(512)
        .max_message_size(Some(SETTINGS.message_bytes_max));
    // The stream is at its end, and takes the pongs.
    let stream = std::io::empty();
    let mut socket =
        WebSocket::from_partially_read(stream, bytes.to_vec(), Role::Server, Some(config));
    let mut messages = Vec::new();
    loop {
        let error = match socket.read() {
            // tungstenite substitutes this for a close frame with a forbidden code.
            Ok(Message::Close(Some(frame))) if frame.reason == "Protocol violation" => {
                Some(ParseError::BrokenFraming)
            }
            Ok(message @ Message::Close(_)) => {
                messages.push(message);
                None
            }
            Ok(message) => {
                messages.push(message);
                continue;
            }
            Err(Error::Protocol(
                tungstenite::error::ProtocolError::ResetWithoutClosingHandshake,
            )) => None,
            Err(Error::Capacity(_)) => Some(ParseError::TooLarge),
            Err(Error::Utf8(_)) => Some(ParseError::NotUtf8),
            Err(_) => Some(ParseError::BrokenFraming),
        };
        return (messages, error);
    }
}

/// Returns a few frames, of which most are valid.
fn random_frames(random: &mut StdRng) -> Vec<u8> {
    let payloads: [&[u8]; 11] = [
        b"",
        b"a",
        b"\xE2\x82",
        b"\xAC, and more than a word",
        b"\x03\xE8reason",
        b"\x03\xED",
        b"\x0F\xA0\xFF",
        &[b'x'; 49],
        &[b'x'; 125],
        &[b'x'; 126],
        &[b'x'; 300],
    ];
    let mut bytes = Vec::new();
    let mut is_in_message = false;
    for _ in 0..6 {
        let valid: &[u8] = match is_in_message {
            true => &[0x00, 0x00, 0x80, 0x80, 0x89, 0x8A],
            false => &[0x01, 0x02, 0x02, 0x81, 0x82, 0x88, 0x89],
        };
        let mut first_byte = *valid.choose(random).unwrap();
        if random.random_ratio(1, 10) {
            first_byte ^= 1 << random.random_range(0..8);
        }
        if first_byte & 0x08 == 0 {
            is_in_message = first_byte & 0x80 == 0;
        }
        let payload = payloads.choose(random).unwrap();
        bytes.extend(frame(first_byte, random.random(), payload));
    }
    bytes
}

#[test]
fn frames_mean_the_same_as_to_tungstenite_however_they_are_split() {
    for seed in 0..20_000 {
        let mut random = StdRng::seed_from_u64(seed);
        let bytes = random_frames(&mut random);
        let expected = parse_with_tungstenite(&bytes);
        for read_bytes in [random.random_range(1..40), bytes.len()] {
            assert_eq!(parse(&bytes, read_bytes), expected, "seed {seed}");
        }
    }
}

#[test]
fn an_unmasked_frame_and_an_excessive_length_are_refused_at_their_header() {
    assert_eq!(parse(b"\x81\x01", 1).1, Some(ParseError::BrokenFraming));
    let endless = [&[0x81][..], &[0xFF; 13]].concat();
    assert_eq!(parse(&endless, 1).1, Some(ParseError::TooLarge));
}

#[test]
fn a_message_holds_at_most_twice_what_has_arrived_and_no_more_than_its_limit() {
    for first_byte in [0x82, 0x02] {
        let bytes = frame(first_byte, [1, 2, 3, 4], &[0; 300]);
        let (header, payload) = bytes.split_at(8);
        let mut parser = Parser::new(SETTINGS);
        parser.feed(header);
        for (arrived, byte) in payload.iter().enumerate() {
            assert!(parser.read().unwrap().is_none());
            assert!(parser.held_bytes() <= (2 * arrived).min(300));
            parser.feed(&[*byte]);
        }
    }
}
