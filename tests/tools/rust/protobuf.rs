//! Encodes protobuf messages by hand, field by field.

/// Encodes a length-delimited field: a string, bytes or an embedded message. `number` must be at most 15.
pub fn field(number: u8, content: &[u8]) -> Vec<u8> {
    let mut bytes = vec![number << 3 | 2];
    push_varint(content.len() as u64, &mut bytes);
    bytes.extend_from_slice(content);
    bytes
}

/// Encodes a varint field: an integer or a boolean.
pub fn integer(number: u8, value: u64) -> Vec<u8> {
    let mut bytes = vec![number << 3];
    push_varint(value, &mut bytes);
    bytes
}

/// Encodes an embedded message that consists of `fields`.
pub fn embedded(number: u8, fields: &[Vec<u8>]) -> Vec<u8> {
    field(number, &fields.concat())
}

/// Encodes a message's `from_user_id`, which is field 1004.
pub fn from_user_id(user: &str) -> Vec<u8> {
    let mut bytes = Vec::new();
    prost::encoding::string::encode(1004, &user.to_owned(), &mut bytes);
    bytes
}

fn push_varint(mut value: u64, bytes: &mut Vec<u8>) {
    while value > 0x7F {
        bytes.push(value as u8 | 0x80);
        value >>= 7;
    }
    bytes.push(value as u8);
}
