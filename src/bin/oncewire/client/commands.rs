//! Parses the commands of `oncewire client`.

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use oncewire_protocol::wire::{
    AckId, DecodeError, Encoding, EventName, FrameKind, GroupName, Metadata, NameError, Payload, PayloadKind,
    Upstream, decode_upstream,
};

use crate::cli::client::DataType;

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

/// A parsed line of input. [`HELP`] describes each command.
pub enum Command {
    Request(Upstream),
    Frames,
    Drop,
    Connect,
    Help,
    Quit,
}

/// An error from parsing a command.
#[derive(Debug, thiserror::Error)]
pub enum BadInput {
    #[error("unknown command; help lists the commands")]
    Unknown,
    #[error("a name is missing, as in: join lobby")]
    NoName,
    #[error("give one name; put a name with spaces in \"quotes\"")]
    NotOneName,
    #[error(transparent)]
    Name(#[from] NameError),
    #[error("the data is not valid {0}")]
    Data(&'static str),
    #[error("the request is invalid: {0}")]
    Request(#[from] DecodeError),
}

/// Parses a non-blank line. Calls `ack_id` if the command needs an ack id.
///
/// # Errors
/// Fails if the line is not a valid command.
pub fn parse(line: &str, ack_id: impl FnOnce() -> AckId) -> Result<Command, BadInput> {
    if line.trim_start().starts_with('{') {
        let frame = Bytes::from(line.to_owned());
        return Ok(Command::Request(decode_upstream(Encoding::Json, FrameKind::Text, &frame)?));
    }
    let (verb, rest) = word(line)?;
    let only_group = || match word(rest)? {
        (name, "") => Ok(GroupName::new(name)?),
        _ => Err(BadInput::NotOneName),
    };
    let to_group = |data_type, ack_id| {
        let (group, data) = word(rest)?;
        publish(GroupName::new(group)?, data_type, data, ack_id)
    };
    Ok(match verb {
        "join" => Command::Request(Upstream::JoinGroup { group: only_group()?, ack_id: Some(ack_id()) }),
        "leave" => Command::Request(Upstream::LeaveGroup { group: only_group()?, ack_id: Some(ack_id()) }),
        "send" => Command::Request(to_group(DataType::Text, ack_id())?),
        "json" => Command::Request(to_group(DataType::Json, ack_id())?),
        "binary" => Command::Request(to_group(DataType::Binary, ack_id())?),
        "event" => {
            let (name, data) = word(rest)?;
            let (event, payload) = (EventName::new(name)?, payload(DataType::Text, data)?);
            Command::Request(Upstream::Event {
                event,
                payload,
                metadata: Metadata::default(),
                ack_id: Some(ack_id()),
            })
        }
        "frames" => Command::Frames,
        "drop" => Command::Drop,
        "connect" => Command::Connect,
        "help" | "?" => Command::Help,
        "quit" | "exit" => Command::Quit,
        _ => return Err(BadInput::Unknown),
    })
}

/// Builds a request that sends `data` to a group.
///
/// # Errors
/// Fails if `data` is not valid for `data_type`.
pub fn publish(
    group: GroupName,
    data_type: DataType,
    data: &str,
    ack_id: AckId,
) -> Result<Upstream, BadInput> {
    let (payload, metadata) = (payload(data_type, data)?, Metadata::default());
    Ok(Upstream::SendToGroup {
        group,
        payload,
        metadata,
        ack_id: Some(ack_id),
        no_echo: false,
        ttl_seconds: 0,
    })
}

fn payload(data_type: DataType, data: &str) -> Result<Payload, BadInput> {
    match data_type {
        DataType::Text => Ok(Payload { kind: PayloadKind::Text, bytes: data.to_owned().into() }),
        DataType::Json => Payload::json(data.trim().to_owned().into()).ok_or(BadInput::Data("JSON")),
        DataType::Binary => {
            let bytes = BASE64_STANDARD.decode(data.trim()).map_err(|_| BadInput::Data("base64"))?;
            Ok(Payload { kind: PayloadKind::Binary, bytes: bytes.into() })
        }
    }
}

/// Splits `text` into its first word, which may be quoted, and the rest.
fn word(text: &str) -> Result<(&str, &str), BadInput> {
    let text = text.trim_start();
    let (word, rest) = match text.strip_prefix('"') {
        Some(quoted) => quoted.split_once('"').ok_or(BadInput::NotOneName)?,
        None => text.split_once(char::is_whitespace).unwrap_or((text, "")),
    };
    if word.is_empty() { Err(BadInput::NoName) } else { Ok((word, rest.trim_start())) }
}
