"""Lets the threads of the synchronous client take turns only at safe moments; `publisher.py` describes its races."""

import sys
import threading
import types

from azure.messaging.webpubsubclient import _client


class Thread(threading.Thread):
    """Counts as ended as soon as its function returns.

    Python lets other threads run before it marks a thread as ended. The client would then take a failed attempt to
    connect for one that is still under way, and make no further attempt.
    """

    _has_returned = False

    def run(self):
        try:
            super().run()
        finally:
            self._has_returned = True

    def is_alive(self):
        return not self._has_returned and super().is_alive()


def take_turns_only_at_waits():
    """Applies to all clients of this process. Their frames and retries stay the same."""
    # With this interval, in seconds, no thread is interrupted.
    sys.setswitchinterval(5)
    _client.threading = types.SimpleNamespace(**vars(threading) | {"Thread": Thread})
