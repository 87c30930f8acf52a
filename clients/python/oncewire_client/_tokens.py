"""JSON Web Tokens (RFC 7519). The package signs them with HS256, and never verifies one."""

import base64
import hmac
import json
import re
from collections.abc import Mapping
from typing import Any

HEADER = {"alg": "HS256", "typ": "JWT"}
TOKEN = re.compile(r"[\w=-]+\.([\w=-]+)\.[\w=-]*", re.ASCII)


def sign_token(claims: Mapping[str, Any], key: str) -> str:
    content = f"{_encode_json(HEADER)}.{_encode_json(claims)}"
    signature = hmac.digest(key.encode(), content.encode(), "sha256")
    return f"{content}.{_encode(signature)}"


def read_claims(token: str) -> dict[str, Any] | None:
    """Returns None if `token` is not a whole JWT."""
    match = TOKEN.fullmatch(token)
    if match is None:
        return None
    try:
        # The decoder needs the padding that a JWT omits, and ignores any excess.
        claims = json.loads(base64.urlsafe_b64decode(match[1] + "=="))
    except ValueError, RecursionError:
        return None
    return claims if isinstance(claims, dict) else None


def _encode_json(value: Mapping[str, Any]) -> str:
    return _encode(json.dumps(value, separators=(",", ":")).encode())


def _encode(content: bytes) -> str:
    return base64.urlsafe_b64encode(content).decode().rstrip("=")
