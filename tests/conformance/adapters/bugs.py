"""Deliberate bugs, which python.test.js must catch. Each function puts one into the client."""

from oncewire_client._client.inbox import Inbox
from oncewire_client._client.outbox import Outbox


def take_unknown_for_not_executed():
    """Without a tombstone, the next session sends the unanswered messages again."""
    on_session_lost = Outbox.on_session_lost

    def assume_nothing_was_executed(self, tombstone):
        on_session_lost(self, tombstone or {"knownFrom": 1, "executed": []})

    Outbox.on_session_lost = assume_nothing_was_executed


def save_the_place_too_early():
    """A reader moves past a message when it takes it, and not when it is processed."""
    first = Inbox.first

    def take_first(self, name):
        entry = first(self, name)
        if entry:
            self.remove(entry)
        return entry

    Inbox.first = take_first
