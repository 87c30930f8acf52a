"""A gateway's output. A panic in it fails the test, and so does an ERROR that the test has not declared."""

import contextlib
import os
import re

PANIC = "panicked at"
# In text and in JSON. The timestamp tells it from the errors of other programs that share the gateway's output.
ERROR = re.compile(r'\dZ +ERROR |"level":"ERROR"')
COLOUR = re.compile(r"\x1b\[[\d;]*m")

PRINTED_LINES_MAX = 200


class GatewayLog:
    def __init__(self):
        self._lines = []
        self._allowed_errors = []

    def add(self, text):
        """Takes one or more whole lines."""
        self._lines.extend(COLOUR.sub("", text).splitlines())

    def allow_error(self, pattern):
        """Allows the ERRORs that match, earlier ones too. It does not demand one, and never allows a panic."""
        self._allowed_errors.append(pattern)

    def check(self):
        """Fails if there has been a panic or an undeclared ERROR."""
        faults = [line for line in self._lines if self._is_fault(line)]
        if faults:
            heading = "the gateway logged a panic or an undeclared ERROR:"
            report = [heading, *faults[:PRINTED_LINES_MAX], str(self)]
            raise AssertionError("\n".join(report))

    def __str__(self):
        heading = "the log of the gateway ends with:"
        return "\n".join([heading, *self._lines[-PRINTED_LINES_MAX:]])

    def _is_fault(self, line):
        if PANIC in line:
            return True
        if not ERROR.search(line):
            return False
        return not any(re.search(pattern, line) for pattern in self._allowed_errors)


@contextlib.contextmanager
def checked(gateway):
    """Yields a gateway of the package `oncewire`. Then it stops it, and checks and prints its log."""
    log = GatewayLog()
    # `gateway.log` has only the last MiB, and `stop` closes the file.
    with open(os.dup(gateway._log_file.fileno()), errors="replace") as file:
        try:
            yield gateway
        finally:
            gateway.stop()
            file.seek(0)
            log.add(file.read())
            log.check()
            # pytest shows this only if the test has failed.
            print(log)
