//! Fixed protocol limits. Limits that an operator can change are in the gateway's configuration.

/// The maximum length of a group name, in UTF-16 code units.
pub const GROUP_NAME_UTF16_MAX: usize = 1024;
/// The maximum total length of one session's group names, in bytes. They stay in memory with the session.
pub const GROUP_NAMES_BYTES_MAX: usize = 1024 * 1024;
/// The maximum length of the name of an event that a client sends to the event handler, in characters (all
/// ASCII).
pub const EVENT_NAME_CHARS_MAX: usize = 128;
/// The maximum length of a hub name, in characters (all ASCII).
pub const HUB_NAME_CHARS_MAX: usize = 128;
/// The maximum time-to-live of a message, in seconds.
pub const TTL_SECONDS_MAX: u32 = 300;
/// The maximum length of a metadata key, in bytes.
pub const METADATA_KEY_BYTES_MAX: usize = 256;
/// The maximum length of a metadata value, in bytes.
pub const METADATA_VALUE_BYTES_MAX: usize = 1024;
/// The maximum payload of a frame sent to a client, in bytes. Larger messages are fragmented, because Netty,
/// which the Java client uses, closes the connection on a larger frame.
pub const FRAME_PAYLOAD_BYTES_MAX: usize = 65_536;
/// The maximum total length of a message's metadata keys and values, in bytes.
pub const METADATA_BYTES_MAX: usize = 8192;
/// The maximum length of an invocation id or stream id, in bytes. A longer id is a decoding error. Responses
/// echo the id, so this limits their size.
pub const CLIENT_OPERATION_ID_BYTES_MAX: usize = 1024;
/// The maximum length of a new stream's id, in bytes. A start request with a longer id is refused. Above
/// `CLIENT_OPERATION_ID_BYTES_MAX`, it is a decoding error instead, which ends the session.
pub const STREAM_ID_BYTES_MAX: usize = 256;
/// The maximum total length of the keys and values in a join's metadata, in bytes.
pub const MEMBER_METADATA_BYTES_MAX: usize = 1024;
/// The maximum number of streams that one session may have open.
pub const OPEN_STREAMS_MAX: usize = 64;
/// The maximum number of parts of a stream that the application writes. The hub keeps a hash of each.
pub const STREAM_PARTS_MAX: u64 = 1_000_000;
/// The maximum number of a stream's parts that share a record, and so a revision.
pub const STREAM_RECORD_PARTS_MAX: usize = 1_024;
/// The maximum total payload of the parts that share a record, in bytes. A larger part gets a record of its own.
pub const STREAM_RECORD_BYTES_MAX: usize = 256 << 10;
/// The maximum payload of a message into which history joins the text parts of a stream, in bytes.
pub const JOINED_BYTES_MAX: usize = 1 << 20;
/// The idle timeouts that a stream may have, in milliseconds.
pub const STREAM_IDLE_MS_RANGE: std::ops::RangeInclusive<u32> = 1_000..=3_600_000;
/// The idle timeout of a stream whose start request does not set one, in milliseconds.
pub const STREAM_IDLE_MS_DEFAULT: u32 = 300_000;
/// The maximum length of the message, and of the code, of the error with which a publisher ends a stream, in
/// bytes. Longer texts are truncated.
pub const STREAM_ERROR_BYTES_MAX: usize = 1024;
/// The longest time for which a cancel may wait for its stream to open, in seconds: a day.
pub const CANCEL_PENDING_SECONDS_MAX: u32 = 86_400;
/// The maximum number of messages in a transaction.
pub const TRANSACTION_MESSAGES_MAX: usize = 100;
/// The maximum number of deliveries that a transaction settles.
pub const TRANSACTION_SETTLEMENTS_MAX: usize = 100;
/// The maximum length of the reason in a settlement, in bytes.
pub const REASON_BYTES_MAX: usize = 1024;
/// The maximum length of a worker's name, in bytes.
pub const WORKER_NAME_BYTES_MAX: usize = 128;
/// The number of leases that a worker may hold at once if its `subscribe` request does not say.
pub const CREDIT_DEFAULT: u32 = 1;
/// The maximum number of ranges of ack ids in a tombstone.
pub const TOMBSTONE_RANGES_MAX: usize = 16;
/// A tombstone covers only ack ids below this one.
pub const TOMBSTONE_ACK_ID_END: u64 = 1 << 52;
/// The default for the configurable maximum size of a client's message, in bytes, over all its frames.
pub const WEBSOCKET_MESSAGE_BYTES_MAX: usize = 1024 * 1024;
/// The maximum nesting depth of a JSON message, including the message object itself. The gateway could handle
/// any depth, but clients receive payloads verbatim and their parsers could not. That of .NET fails above 64.
pub const JSON_DEPTH_MAX: usize = 64;
/// The maximum length of a close reason, in bytes (RFC 6455: 125 minus 2 for the code).
pub const CLOSE_REASON_BYTES_MAX: usize = 123;
/// The maximum number of permission entries, each of which allows or denies one named group, per session and
/// permission. Also the maximum number of subscriptions that a session's roles can name.
pub const PERMISSION_LITERALS_MAX: usize = 1000;
/// The maximum number of wildcard patterns for group names, such as `room-*`, per session and permission.
pub const PERMISSION_PATTERNS_MAX: usize = 10;
/// The maximum length of a wildcard pattern, in characters.
pub const PATTERN_CHARS_MAX: usize = 1024;
/// The maximum number of asterisks in a wildcard pattern. `**` counts as two.
pub const PATTERN_ASTERISKS_MAX: usize = 5;

/// The maximum size of the keys and values of a member's group state, in bytes.
pub const GROUP_STATE_BYTES_MAX: usize = 1024;

/// The most bases that one socket has for the deltas of `latest` messages. A slot's number is one byte.
pub const DELTA_SLOTS_MAX: usize = 256;
/// The largest total size of one socket's bases, in bytes.
pub const DELTA_BASES_BYTES_MAX: usize = 4 << 20;
