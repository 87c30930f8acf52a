"""What both clients say about a client URL that may be too long for a proxy."""

import inspect
import warnings

# By default, nginx refuses a longer request line.
URL_BYTES_MAX = 8 * 1024


def describe_long_url(length: int) -> str:
    return (
        f"The client URL has {length} bytes, and proxies such as nginx refuse more than"
        f" {URL_BYTES_MAX}. Put fewer roles and groups into the token: use a wildcard"
        " role, or grant only the groups that the client has open"
    )


def warn_of_long_url(length: int) -> None:
    """The warning points at the application's line, which has called this package."""
    level = 1
    frame = inspect.currentframe()
    while frame and frame.f_globals.get("__name__", "").startswith("oncewire_client."):
        frame = frame.f_back
        level += 1
    warnings.warn(describe_long_url(length), RuntimeWarning, stacklevel=level)
