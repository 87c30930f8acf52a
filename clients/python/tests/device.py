"""What the tests of `Client` share: a user with a store, behind a relay."""

import contextlib

from oncewire_client import Client, OncewireError
from relay import Relay
from support import PATIENCE_SECONDS, until

JOIN = "webpubsub.joinLeaveGroup"
SEND = "webpubsub.sendToGroup"


class Device:
    def __init__(self, gateway, admin, store):
        self.relay = Relay(gateway)
        self.store = store
        self.claims = {"user": "ada", "roles": [JOIN, SEND]}
        self._admin = admin
        self._clients = []

    def url(self):
        return self._admin.client_url(endpoint=self.relay.endpoint, **self.claims)

    def start(self, get_url=None, **options):
        options = {"store": self.store, "retry_seconds": PATIENCE_SECONDS} | options
        self._clients.append(Client(get_url or self.url, **options))
        return self._clients[-1]

    def connect(self, get_url=None, **options):
        client = self.start(get_url, **options)
        until(lambda: client.is_connected)
        # This waits for the commit of the session.
        client.failed()
        return client

    def has_stored(self, count):
        """Waits until the client has acknowledged this sequence id."""
        acks = lambda: self.relay.seen("sequenceAck")
        until(lambda: any(ack["sequenceId"] >= count for ack in acks()))

    @contextlib.contextmanager
    def lost_session(self):
        """Ends the session, and keeps the device offline during the block."""
        self.relay.go_offline()
        self._admin.request("DELETE", f"connections/{self._clients[-1].connection_id}")
        yield
        self.relay.heal()

    def close(self):
        for client in self._clients:
            with contextlib.suppress(OncewireError):
                client.close()
        self.relay.close()


def read(reader, count):
    return [reader.get(PATIENCE_SECONDS).data for _ in range(count)]


def joined(reader):
    reader.joined(PATIENCE_SECONDS)
    return reader
