"""Client URLs, and the checks of a frame. The gateway ends a session that sends a
malformed frame, so the client refuses one before it is stored.
"""

import hashlib
import json
import random
import re
from collections.abc import Mapping
from typing import Any
from urllib.parse import parse_qsl, unquote, urlencode, urlsplit

import jwt

from .._errors import OutcomeUnknown, PayloadMismatch, Refused, Unauthorized
from .._message import Message, encode_message, to_json

Frame = dict[str, Any]

# A request that gets one of these errors may succeed later.
TEMPORARY_ERRORS = ("TooManyRequests", "InternalServerError")
BACKOFF_SECONDS_MIN = 0.05
BACKOFF_SECONDS_MAX = 2.0

GROUP_LENGTH_MAX = 1024
JSON_DEPTH_MAX = 63
METADATA_BYTES_MAX = 8192
METADATA_VALUE_LENGTH_MAX = 1024
METADATA_KEY = re.compile(r"[\w!#$%&'*+.^`|~-]{1,256}", re.ASCII)
REWIND = re.compile(r"\d{1,10}[smh]?|epoch|[0-9a-f]{16}(\.\d{1,20}){1,2}", re.ASCII)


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
        groups = claims.get("webpubsub.group") or []
        self.groups: list[str] = [groups] if isinstance(groups, str) else groups
        self.rights = digest(claims if claims.get("role") else self.token)
        """Equal for tokens with the same rights. A token without roles equals only
        itself, because a `connect` handler may give it any rights.
        """

    def with_parameters(self, **parameters: object) -> str:
        """Returns the URL without its token, and with the parameters that aren't None."""
        query = [pair for pair in self._query if pair[0] not in parameters]
        for name, value in parameters.items():
            if value is not None:
                query.append((name, str(value)))
        return f"{self.endpoint}?{urlencode(query)}"


def encode_publish(message: Message) -> bytes:
    """Returns a `sendToGroup` without an ack id. Raises TypeError or ValueError."""
    check_group(message.group)
    if message.data is None:
        raise ValueError("a client can't publish None")
    if isinstance(message.data, str):
        # This raises for half of a surrogate pair.
        message.data.encode()
    _check_depth(message.data, JSON_DEPTH_MAX)
    fields = encode_message(message)
    metadata = fields.get("metadata", {})
    check_metadata(metadata)
    for value in metadata.values():
        if not value.isascii() or len(value) > METADATA_VALUE_LENGTH_MAX:
            raise ValueError(
                f"a metadata value or message id may have {METADATA_VALUE_LENGTH_MAX} ASCII characters"
            )
    return to_json({"type": "sendToGroup", **fields})


def with_ack_id(frame: bytes, ack_id: int) -> bytes:
    return b'%s,"ackId":%d}' % (frame.removesuffix(b"}"), ack_id)


def check_group(name: str) -> None:
    if not isinstance(name, str):
        raise TypeError("a group's name must be a string")
    if not name.strip() or len(name.encode("utf-16-le")) > 2 * GROUP_LENGTH_MAX:
        raise ValueError(
            f"a group's name must not be blank, and may have {GROUP_LENGTH_MAX} characters"
        )


def check_metadata(metadata: Mapping[str, str]) -> None:
    size = 0
    for key, value in metadata.items():
        if not isinstance(key, str) or not isinstance(value, str):
            raise TypeError("the keys and values of metadata must be strings")
        if not METADATA_KEY.fullmatch(key):
            raise ValueError(f"the metadata key {key!r} is not a valid header name")
        size += len(key) + len(value.encode())
    if size > METADATA_BYTES_MAX:
        raise ValueError(f"metadata may have {METADATA_BYTES_MAX} bytes")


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


def digest(value: object) -> str:
    text = json.dumps(value, sort_keys=True)
    return hashlib.blake2b(text.encode(), digest_size=12).hexdigest()


def _lasting_claims(token: str | None) -> dict[str, Any]:
    if token is None:
        return {}
    try:
        claims = jwt.decode(token, options={"verify_signature": False})
    except jwt.InvalidTokenError:
        # Without its claims, the URL would seem to name another user than the store's.
        raise ValueError("the URL's access_token is not a whole JWT") from None
    for name in ("iat", "nbf", "exp", "jti"):
        claims.pop(name, None)
    return claims


def _check_depth(value: object, levels: int) -> None:
    if isinstance(value, dict):
        value = list(value.values())
    if not isinstance(value, list | tuple):
        return
    if levels == 0:
        raise ValueError(f"JSON may be nested {JSON_DEPTH_MAX} levels deep")
    for child in value:
        _check_depth(child, levels - 1)
