//! Parses the commands of `oncewire client`.

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use oncewire_protocol::wire::{
    AckId, DecodeError, Encoding, EventName, FrameKind, GroupName, Metadata, NameError, Payload,
    PayloadKind, Upstream, decode_upstream,
};

/// The output of the `help` command.
pub const HELP: &str = r#"join GROUP             join a group; put a name with spaces in "quotes"
leave GROUP            leave a group
send GROUP TEXT        send text to a group
json GROUP JSON        send JSON
binary GROUP BASE64    send bytes
event NAME TEXT        send an event to the hub's event handler
{"type": ...}          send a request of the JSON subprotocol
frames                 show or hide the frames on the wire
drop                   drop the connection, and watch the session resume
connect                open a new session after one was lost
quit                   end the session; Ctrl-D does the same"#;

/// A parsed line of input. [`HELP`] describes the commands.
pub enum Command {
    /// A request to send to the gateway, such as a join or a publish.
    Request(Upstream),
    ToggleFrames,
    DropSocket,
    Connect,
    Help,
    Quit,
}

/// The data type of a message.
#[derive(Debug, Clone, Copy, clap::ValueEnum)]
pub enum DataType {
    Text,
    Json,
    Binary,
}

/// An error from parsing a command.
#[derive(Debug, thiserror::Error)]
pub enum ParseError {
    #[error("unknown command; help lists the commands")]
    UnknownCommand,
    #[error("a name is missing, as in: join lobby")]
    MissingName,
    #[error("give one name; put a name with spaces in \"quotes\"")]
    ExpectedOneName,
    #[error(transparent)]
    InvalidName(#[from] NameError),
    /// The message data is malformed. The field names the expected format: JSON or base64.
    #[error("the data is not valid {0}")]
    InvalidData(&'static str),
    #[error("the request is invalid: {0}")]
    InvalidRequest(#[from] DecodeError),
}

/// Parses a non-blank line.
///
/// `next_ack_id` supplies the ack id for `join`, `leave`, `send`, `json`, `binary` and `event`. A line that
/// starts with `{` is a complete request in JSON, which has an ack id only if the user has written one.
///
/// # Errors
/// Fails if the line is not a valid command.
pub fn parse(line: &str, next_ack_id: impl FnOnce() -> AckId) -> Result<Command, ParseError> {
    if line.trim_start().starts_with('{') {
        let frame = Bytes::from(line.to_owned());
        return Ok(Command::Request(decode_upstream(
            Encoding::Json,
            FrameKind::Text,
            &frame,
        )?));
    }
    let (verb, arguments) = split_word(line)?;
    let parse_group = || match split_word(arguments)? {
        (name, "") => Ok(GroupName::new(name)?),
        _ => Err(ParseError::ExpectedOneName),
    };
    let parse_publish = |data_type, ack_id| -> Result<Upstream, ParseError> {
        let (group, data) = split_word(arguments)?;
        let group = GroupName::new(group)?;
        let payload = parse_payload(data_type, data)?;
        let metadata = Metadata::default();
        Ok(Upstream::SendToGroup {
            group,
            payload,
            metadata,
            ack_id: Some(ack_id),
            no_echo: false,
            ttl_seconds: 0,
        })
    };
    let request = match verb {
        "join" => Upstream::JoinGroup {
            group: parse_group()?,
            ack_id: Some(next_ack_id()),
            rewind: None,
        },
        "leave" => Upstream::LeaveGroup {
            group: parse_group()?,
            ack_id: Some(next_ack_id()),
        },
        "send" => parse_publish(DataType::Text, next_ack_id())?,
        "json" => parse_publish(DataType::Json, next_ack_id())?,
        "binary" => parse_publish(DataType::Binary, next_ack_id())?,
        "event" => {
            let (name, data) = split_word(arguments)?;
            let event = EventName::new(name)?;
            let payload = parse_payload(DataType::Text, data)?;
            Upstream::Event {
                event,
                payload,
                metadata: Metadata::default(),
                ack_id: Some(next_ack_id()),
            }
        }
        "frames" => return Ok(Command::ToggleFrames),
        "drop" => return Ok(Command::DropSocket),
        "connect" => return Ok(Command::Connect),
        "help" | "?" => return Ok(Command::Help),
        "quit" | "exit" => return Ok(Command::Quit),
        _ => return Err(ParseError::UnknownCommand),
    };
    Ok(Command::Request(request))
}

/// Converts the message data that the user has entered to a payload. Binary data is entered as base64.
///
/// # Errors
/// Fails if `data` is not valid for `data_type`.
pub fn parse_payload(data_type: DataType, data: &str) -> Result<Payload, ParseError> {
    match data_type {
        DataType::Text => Ok(Payload {
            kind: PayloadKind::Text,
            bytes: data.to_owned().into(),
        }),
        DataType::Json => {
            Payload::json(data.trim().to_owned().into()).ok_or(ParseError::InvalidData("JSON"))
        }
        DataType::Binary => {
            let bytes = BASE64_STANDARD
                .decode(data.trim())
                .map_err(|_| ParseError::InvalidData("base64"))?;
            Ok(Payload {
                kind: PayloadKind::Binary,
                bytes: bytes.into(),
            })
        }
    }
}

/// Splits `text` into its first word, which may be quoted, and the rest. The quotes are removed. Fails if the
/// word is empty or its closing quote is missing.
fn split_word(text: &str) -> Result<(&str, &str), ParseError> {
    let text = text.trim_start();
    let (word, remainder) = match text.strip_prefix('"') {
        Some(quoted) => quoted.split_once('"').ok_or(ParseError::ExpectedOneName)?,
        None => text.split_once(char::is_whitespace).unwrap_or((text, "")),
    };
    if word.is_empty() {
        Err(ParseError::MissingName)
    } else {
        Ok((word, remainder.trim_start()))
    }
}
