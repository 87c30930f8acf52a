"""A response of the REST API, and the error that it stands for."""

from collections.abc import Mapping
from typing import Any, NamedTuple

from .._errors import CODE_PREFIXES, Refused, error_class
from .._message import from_json

# Each response of the REST API has this header.
API_HEADER = "api-supported-versions"


class Response(NamedTuple):
    status: int
    reason: str
    headers: Mapping[str, str]
    """It ignores the case of a name."""
    content: bytes

    def json(self) -> Any:
        return from_json(self.content)


def is_success(status: int) -> bool:
    return 200 <= status < 300


def refusal(response: Response) -> Refused | None:
    """Returns None if the gateway has accepted the request. This alone decides whether
    the response is the gateway's: if it is not, the error has no `code`.
    """
    if is_success(response.status):
        if API_HEADER in response.headers:
            return None
        return Refused(response.status, {})
    try:
        body = response.json()
    except ValueError:
        body = None
    if not isinstance(body, dict):
        # The gateway sends no JSON for HEAD, or for a path outside its API.
        body = {
            "code": response.headers.get("x-ms-error-code"),
            "message": response.content.decode(errors="replace") or response.reason,
        }
    code = body.get("code")
    if not isinstance(code, str) or not code.startswith(CODE_PREFIXES):
        return Refused(response.status, {})
    return error_class(response.status, code)(response.status, body)
