"""The variable that shortens the waits of a test that waits in vain."""

import os
import re

VARIABLE = "ONCEWIRE_TEST_TIMEOUT_SECONDS"


def hang_timeout_seconds(default):
    """Returns the variable's value, or `default` if it is not set."""
    text = os.environ.get(VARIABLE)
    if text is None:
        return default
    if not re.fullmatch("[0-9]+", text) or int(text) == 0:
        raise ValueError(f"{VARIABLE} must be a positive integer, not {text!r}")
    return int(text)
