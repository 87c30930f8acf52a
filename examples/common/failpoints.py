"""Lets a demo kill or freeze a process at an exact point. Leave this out of your own
code.
"""

import os
import signal


def failpoint(point, subject):
    """Sends SIGKILL to this process if FAILPOINT is `SIGKILL:point:subject`. SIGSTOP
    works in the same way.
    """
    name, _, where = os.environ.get("FAILPOINT", "").partition(":")
    if where == f"{point}:{subject}":
        del os.environ["FAILPOINT"]
        # Sent to the process, the signal could let this thread run on for a moment.
        signal.raise_signal(signal.Signals[name])
