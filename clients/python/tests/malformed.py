"""Messages that a sample does not expect, as tests/tools/js/malformed.js makes them."""

import json

from support import PATIENCE_SECONDS, REPOSITORY
from websockets.sync.client import connect

LIST = (REPOSITORY / "tests/tools/malformed.txt").read_text()
VALUES = [*LIST.splitlines(), json.dumps("x" * 50_000)]
HOLE = "@hole"


def fill(template, text):
    return json.dumps(template).replace(f'"{HOLE}"', text)


def malformed(valid):
    """Returns each message's data type, and its data as JSON text."""
    # The gateway takes a whole message of `null` for missing data.
    texts = [value for value in VALUES if value != "null"]
    for field in valid:
        texts.append(json.dumps({key: valid[key] for key in valid if key != field}))
        texts += [fill(valid | {field: HOLE}, value) for value in VALUES]
    others = [
        ("binary", '"/w=="'),
        ("text", '""'),
        ("text", r'"\ud800"'),
        ("text", '"hello"'),
    ]
    return [("json", text) for text in texts] + others


def publish_malformed(hub, group, valid, **claims):
    """Publishes a stream, and then the malformed variants of the dict `valid`."""
    hub.stream(group, ["a"], stream_id="malformed")
    url = hub.client_url(roles=[f"webpubsub.sendToGroup.{group}"], **claims)
    with connect(url, subprotocols=["json.webpubsub.azure.v1"], proxy=None) as socket:
        socket.recv(PATIENCE_SECONDS)  # The `connected` frame.
        for ack_id, (data_type, data) in enumerate(malformed(valid), 1):
            frame = {"type": "sendToGroup", "group": group, "ackId": ack_id}
            socket.send(fill(frame | {"dataType": data_type, "data": HOLE}, data))
            ack = json.loads(socket.recv(PATIENCE_SECONDS))
            assert ack["success"], ack
