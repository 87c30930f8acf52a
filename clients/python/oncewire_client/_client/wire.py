"""Client URLs, the frames that the client stores, and the errors in acks."""

import random
import re
from typing import Any
from urllib.parse import parse_qsl, unquote, urlencode, urlsplit

from .._errors import OutcomeUnknown, PayloadMismatch, Refused, Unauthorized
from .._message import Message, decode_data, encode_message, from_json, to_json
from .._tokens import read_claims

Frame = dict[str, Any]

# A request that gets one of these errors may succeed later.
TEMPORARY_ERRORS = ("TooManyRequests", "InternalServerError")
BACKOFF_SECONDS_MIN = 0.05
BACKOFF_SECONDS_MAX = 2.0
BAD_FRAME = "The socket was closed for a bad frame, which may have been this request."
DAMAGED = "The message is damaged in the store."


class ClientUrl:
    """What a client URL says. The token is only read here; the gateway checks it."""

    def __init__(self, text: object) -> None:
        if not isinstance(text, str) or not re.match(r"\s*(ws|http)s?://[^/?]", text):
            raise ValueError(
                "expected a client URL, such as ws://HOST/client/hubs/HUB?access_token=TOKEN"
            )
        parts = urlsplit(text.strip())
        scheme = parts.scheme.replace("http", "ws")
        self.endpoint = f"{scheme}://{parts.netloc}{parts.path}"
        query = parse_qsl(parts.query, keep_blank_values=True)
        self.token = dict(query).get("access_token")
        self._query = [pair for pair in query if pair[0] != "access_token"]

        claims = _lasting_claims(self.token)
        in_path = re.search(r"/hubs/([^/]+)/?$", parts.path)
        hub = unquote(in_path[1]) if in_path else dict(query).get("hub", "")
        self.owner = [hub.lower(), claims.get("sub")]
        self.rights = claims if claims.get("role") else self.token
        """Equal for tokens with the same rights. A token without roles equals only
        itself, because a `connect` handler may give it any rights.
        """
        self.refreshes = 0
        """The number of calls of `refresh_token` before this URL was asked for."""

    def with_parameters(self, **parameters: object) -> str:
        """Returns the URL without its token, and with the parameters that aren't None."""
        query = [pair for pair in self._query if pair[0] not in parameters]
        for name, value in parameters.items():
            if value is not None:
                query.append((name, str(value)))
        return f"{self.endpoint}?{urlencode(query)}"


def encode_publish(message: Message, latest: bool = False) -> bytes:
    """Returns a `sendToGroup` without an ack id. Raises TypeError or ValueError."""
    if isinstance(message.data, str):
        # This raises for half of a surrogate pair, which the gateway would replace.
        message.data.encode()
    frame = {"type": "sendToGroup", **encode_message(message)}
    if latest:
        frame["latest"] = True
    return to_json(frame)


def parse_message(frame: bytes | None, parsed: Frame | None = None) -> Frame | None:
    """Returns a stored message with its `data` decoded, or None if it is damaged.
    `parsed` is the frame's JSON, if the caller has that already.
    """
    try:
        fields: Frame = parsed or from_json(frame or b"")
        fields["data"] = decode_data(fields)
    except ValueError, TypeError, KeyError, RecursionError:
        return None
    return fields


def is_publish(frame: bytes) -> bool:
    """False if the frame is so damaged that the gateway would end the session for it."""
    fields = parse_message(frame)
    # `with_ack_id` replaces the last byte.
    if fields is None or not frame.endswith(b"}"):
        return False
    # `from_json` accepts the bytes of a lone surrogate, but the gateway does not.
    is_utf8 = frame.decode(errors="replace").encode() == frame
    return is_utf8 and fields.get("type") == "sendToGroup"


def with_ack_id(frame: bytes, ack_id: int) -> bytes:
    return b'%s,"ackId":%d}' % (frame.removesuffix(b"}"), ack_id)


def was_executed(ack_id: int, tombstone: Frame | None) -> bool:
    ranges = tombstone.get("executed", []) if tombstone else []
    return any(first <= ack_id <= last for first, last in ranges)


def error_of(name: str, message: str) -> Refused | OutcomeUnknown:
    """Returns the error for a failed ack, with the status that REST has for the cause."""
    body = {"code": name, "message": message}
    match name:
        case "AlreadyUsed" | "Unknown":
            return OutcomeUnknown(message)
        case "Forbidden":
            return Unauthorized(403, body)
        case "PayloadMismatch":
            return PayloadMismatch(409, body)
        case "Stale":
            return Refused(409, body)
    return Refused(400, body)


def backoff(failures: int) -> float:
    """Returns the seconds to wait. Jitter keeps a fleet from retrying all at once."""
    longest = BACKOFF_SECONDS_MIN * 2.0 ** min(failures, 16)
    return min(longest, BACKOFF_SECONDS_MAX) * random.uniform(0.5, 1)


def _lasting_claims(token: str | None) -> dict[str, Any]:
    if token is None:
        return {}
    claims = read_claims(token)
    if claims is None:
        # Without its claims, the URL would seem to name another user than the store's.
        raise ValueError("the URL's access_token is not a whole JWT")
    for name in ("iat", "nbf", "exp", "jti"):
        claims.pop(name, None)
    return claims
