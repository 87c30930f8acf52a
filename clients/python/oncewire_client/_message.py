"""Messages, and their JSON form."""

import base64
import json
import re
from collections.abc import Iterable, Mapping
from dataclasses import KW_ONLY, dataclass
from datetime import date, time
from decimal import Decimal
from typing import Any
from uuid import UUID

MESSAGE_ID_KEY = "oncewire-message-id"
BINARY = (bytes, bytearray, memoryview)


@dataclass(frozen=True)
class Message:
    """A message that you pass to `Hub.publish_many`, `Hub.transaction` or
    `Job.complete`.

    Give it exactly one of the targets `group`, `user`, `connection_id` and `all`.
    The methods that send a single message, such as `Hub.publish`, take the fields as
    arguments instead.

    ```python
    from oncewire_client import Message

    order = Message("orders", {"id": 17}, message_id="order-17")
    hub.transaction([order, Message(user="ada", data="Thank you")])
    ```
    """

    group: str | None = None
    """The name of the group (channel) whose members get the message."""
    data: Any = None
    """The content. A `str` is sent as text, `bytes` as binary data, and anything else
    as JSON. The gateway refuses `None`.

    In JSON, a `UUID` or `Decimal` becomes a string, and a `datetime`, `date` or `time`
    becomes an ISO 8601 string. For other values that JSON lacks, the call that sends
    the message raises `TypeError` or `ValueError`.
    """
    _: KW_ONLY
    user: str | None = None
    """The user whose sessions get the message, as with `Hub.send_to_user`."""
    connection_id: str | None = None
    """The session that gets the message, as with `Hub.send_to_connection`."""
    all: bool = False
    """If true, all sessions get the message, as with `Hub.send_to_all`."""
    message_id: str | None = None
    """An id that prevents duplicates (an idempotency key). It must be ASCII text, and
    must not be empty.

    The hub publishes a message with this id only once within the gateway's setting
    `message_id_window_seconds`, which is 300 seconds by default. If you use the id for
    different content in that time, you get `PayloadMismatch`.
    """
    metadata: Mapping[str, str] | None = None
    """Your own keys and values, which receivers get with the message. Both must be
    strings.
    """
    ttl_seconds: int | None = None
    """The message's time to live (TTL), at most 300 seconds. A member that has not
    received the message by then never gets it. By default, the message has no time
    limit of its own.
    """


def stream_texts(entries: Iterable[Mapping[str, Any]]) -> dict[str, str]:
    """Joins the parts of each stream in a group's history into one text.

    `entries` is the list `value` from `Hub.history`, or the messages from
    `Hub.history_after`. The result maps each stream's id to its text.

    A stream that is still open, or that was cancelled, has the text that was written so
    far. A stream that has failed, or that lacks a part, is left out. If a job has
    written its stream in several attempts, the result has only the latest attempt.

    ```python
    from oncewire_client import stream_texts

    history = hub.history("answers")
    for stream_id, text in stream_texts(history["value"]).items():
        print(stream_id, text)
    ```
    """
    texts: dict[str, list[str]] = {}
    writers: dict[str, tuple[str | None, int | None]] = {}
    next_numbers: dict[str, int] = {}
    for entry in entries:
        stream = entry.get("stream")
        if stream is None:
            continue
        stream_id = stream["streamId"]
        number = stream["streamSequenceId"]
        writer = (entry.get("fromUserId"), stream.get("lease"))
        if number == 1:
            next_numbers[stream_id] = 1
            texts[stream_id] = []
            writers[stream_id] = writer
        # Another user or lease can have a stream with this id at the same time.
        if writer != writers.get(stream_id):
            continue
        follows_directly = number == next_numbers.get(stream_id)
        next_numbers[stream_id] = number + stream.get("parts", 1)
        has_failed = "error" in stream and stream["error"]["name"] != "Cancelled"
        if has_failed or not follows_directly:
            texts.pop(stream_id, None)
        elif stream_id in texts and entry["dataType"] == "text":
            texts[stream_id].append(entry["data"])
    return {stream_id: "".join(parts) for stream_id, parts in texts.items()}


@dataclass(frozen=True)
class JsonText:
    """Data that `to_json` has already written."""

    content: bytes


def encode_message(message: Message) -> dict[str, Any]:
    return {**encode_envelope(message), **encode_data(message.data)}


def encode_target(message: Message) -> dict[str, Any]:
    """The gateway refuses a message with no target, or with several."""
    target: dict[str, Any] = {}
    if message.user is not None:
        target["user"] = message.user
    if message.connection_id is not None:
        target["connection"] = message.connection_id
    if message.all:
        target["all"] = message.all
    if message.group is not None or not target:
        target["group"] = message.group
    return target


def encode_envelope(message: Message) -> dict[str, Any]:
    """Returns the fields of a message without its data."""
    if not isinstance(message, Message):
        raise TypeError(f"expected a Message, not {type(message).__name__}")
    fields = encode_target(message)
    if metadata := _metadata(message.message_id, message.metadata):
        fields["metadata"] = metadata
    if message.ttl_seconds is not None:
        fields["ttlSeconds"] = message.ttl_seconds
    return fields


def encode_send(
    data: Any, message_id: str | None, metadata: Mapping[str, str] | None
) -> tuple[bytes, dict[str, str]]:
    """Returns the body and the headers for `:send`, which tells whether the message is
    a duplicate. A transaction does not.
    """
    headers = {}
    for key, value in _metadata(message_id, metadata).items():
        is_safe = (
            re.fullmatch(r"[a-z0-9_.-]+", key)
            and re.fullmatch(r"[ -~]*", value)
            and value == value.strip()
        )
        # The gateway keeps only the text after a header's last comma, except in an id.
        if not is_safe or ("," in value and key != MESSAGE_ID_KEY):
            raise ValueError(
                f"metadata {key!r} needs a lowercase ASCII key, and an ASCII value without commas or outer spaces"
            )
        headers[f"x-webpubsub-metadata-{key}"] = value
    if isinstance(data, str):
        return data.encode(), {
            **headers,
            "content-type": "text/plain; charset=utf-8",
        }
    if isinstance(data, BINARY):
        return bytes(data), {
            **headers,
            "content-type": "application/octet-stream",
        }
    if isinstance(data, JsonText):
        return data.content, headers
    return to_json(data), headers


def encode_data(data: Any) -> dict[str, Any]:
    if isinstance(data, str):
        return {"dataType": "text", "data": data}
    if isinstance(data, BINARY):
        return {"dataType": "binary", "data": base64.b64encode(data).decode()}
    return {"dataType": "json", "data": data}


def decode_data(message: Mapping[str, Any]) -> Any:
    if message["dataType"] in ("binary", "protobuf"):
        return base64.b64decode(message["data"])
    return message.get("data")


def to_json(value: Any) -> bytes:
    """Writes a UUID or Decimal as a string, and a date or time in ISO 8601. Raises
    TypeError or ValueError for anything else that JSON can't express.
    """
    try:
        text = _ENCODER.encode(value)
    except TypeError:
        # The encoder's `default` hook would not be called for the keys of a dict.
        text = _ENCODER.encode(_with_strings(value))
    # A page can send half of a surrogate pair, which has no UTF-8. This error handler
    # writes it as JSON's escape.
    return text.encode(errors="backslashreplace")


def _with_strings(value: Any) -> Any:
    if isinstance(value, dict):
        return {_with_strings(key): _with_strings(item) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [_with_strings(item) for item in value]
    if isinstance(value, date | time):
        return value.isoformat()
    if isinstance(value, UUID | Decimal):
        return str(value)
    return value


def from_json(content: bytes) -> Any:
    """Parses a response that has other people's messages, none of which may make it
    fail.
    """
    text = content.decode(errors="surrogatepass")
    try:
        value, end = _DECODER.raw_decode(text)
        if end == len(text):
            return value
    except ValueError:
        pass
    # This is slower, but it also takes huge integers, and white space around the value.
    return json.loads(text, parse_int=_parse_integer)


def _parse_integer(digits: str) -> int | float:
    """Python refuses an integer with thousands of digits. Such a one becomes infinite,
    as in JavaScript.
    """
    try:
        return int(digits)
    except ValueError:
        return float(digits)


# Building a decoder takes longer than parsing a small message.
_DECODER = json.JSONDecoder()
_ENCODER = json.JSONEncoder(ensure_ascii=False, allow_nan=False, separators=(",", ":"))


def _metadata(
    message_id: str | None, given: Mapping[str, str] | None
) -> dict[str, str]:
    metadata = dict(given or {})
    if message_id is not None:
        # The gateway would take an empty id for none, and publish the message each
        # time.
        if not isinstance(message_id, str) or not message_id:
            raise ValueError("message_id must be a string that is not empty")
        metadata[MESSAGE_ID_KEY] = message_id
    return metadata
