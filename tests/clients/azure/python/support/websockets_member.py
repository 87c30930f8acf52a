"""A reliable session on the `websockets` package, with its default offer of compression, for the JavaScript tests.

The arguments are its URL and its group. Each line of input is a list of payloads to publish. Each line of output is an
event: `session`, `payload` for a message, or `published` when a list is acknowledged.
"""

import json
import sys

from websockets.exceptions import ConnectionClosed
from websockets.sync.client import connect

SUBPROTOCOL = "json.reliable.webpubsub.azure.v1"


def say(**event) -> None:
    print(json.dumps(event), flush=True)


class Session:
    def __init__(self, url: str, group: str):
        self._url = url
        self._group = group
        self._resume_query = ""
        self._ack_id = 0
        self._sequence_id = 0
        # The requests without an ack, by ack id.
        self._requests: dict[int, dict] = {}
        self._socket = self._connect()
        self._handle(json.loads(self._socket.recv()))

    def publish(self, payloads: list[dict]) -> None:
        """Returns once it has the ack and its own copy of each."""
        for payload in payloads:
            [(data_type, data)] = payload.items()
            self._ack_id += 1
            self._requests[self._ack_id] = {
                "type": "sendToGroup",
                "group": self._group,
                "ackId": self._ack_id,
                "dataType": data_type,
                "data": data,
            }
        while True:
            try:
                return self._exchange()
            except ConnectionClosed as closed:
                assert closed.rcvd is None and closed.sent is None, closed
                self._socket = self._connect()

    def _connect(self):
        # A binary message at the gateway's limit is larger in JSON, and a busy machine may answer late.
        return connect(
            self._url + self._resume_query,
            subprotocols=[SUBPROTOCOL],
            max_size=None,
            max_queue=None,
            open_timeout=None,
            ping_interval=None,
            proxy=None,
        )

    def _exchange(self) -> None:
        for request in self._requests.values():
            self._send(request)
        while self._requests or self._sequence_id < self._ack_id:
            self._handle(json.loads(self._socket.recv()))

    def _send(self, frame: dict) -> None:
        self._socket.send(json.dumps(frame, ensure_ascii=False))

    def _handle(self, frame: dict) -> None:
        if frame["type"] == "ack":
            assert frame["success"] or frame["error"]["name"] == "Duplicate", frame
            self._requests.pop(frame["ackId"], None)
        elif frame["type"] == "message":
            if frame["sequenceId"] > self._sequence_id:
                self._sequence_id = frame["sequenceId"]
                say(payload={frame["dataType"]: frame["data"]})
            self._send({"type": "sequenceAck", "sequenceId": self._sequence_id})
        else:
            assert frame["event"] == "connected", frame
            self._resume_query = (
                f"&awps_connection_id={frame['connectionId']}"
                f"&awps_reconnection_token={frame['reconnectionToken']}"
            )
            say(session=frame["connectionId"])


def main() -> None:
    session = Session(*sys.argv[1:])
    for line in sys.stdin.buffer:
        session.publish(json.loads(line))
        say(published=True)


if __name__ == "__main__":
    main()
