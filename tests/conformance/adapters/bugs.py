"""Deliberate bugs, which python.test.js and reference/bugs.test.js must catch. Each function puts one into the client."""

import json

from oncewire_client._client import link
from oncewire_client._client.inbox import DIRECT, Inbox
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


def forget_the_ack_ids():
    """After a restart, the unanswered messages get new ack ids."""
    initialize = Outbox.__init__

    def start_without_a_window(self, *arguments):
        initialize(self, *arguments)
        self.window.clear()

    Outbox.__init__ = start_without_a_window


def end_the_session_at_a_stop():
    """A client with a store closes its socket with 1000."""
    link.CLOSE_TO_RESUME = link.CLOSE_NORMAL


def omit_the_direct_gap():
    """The reader of direct messages is not told that the stored session has ended."""
    add_gap = Inbox.add_gap

    def add_only_for_groups(self, name, *arguments):
        if name != DIRECT:
            add_gap(self, name, *arguments)

    Inbox.add_gap = add_only_for_groups


def report_the_gap_at_once():
    """A gap overtakes the messages that wait for a slow reader."""

    def report(_self, name, reason):
        group = {"group": name} if name != DIRECT else {}
        print(json.dumps({"event": "gap", "reason": reason, **group}), flush=True)

    Inbox.add_gap = report


def keep_the_tombstone():
    """A lost session's messages are sent again while its tombstone is there."""

    async def skip(self, _url):
        if self._session.state.predecessor:
            self._session.state.predecessor = None
            self._engine.request_step()

    link.Link._forget_predecessor = skip
