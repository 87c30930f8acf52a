"""Writes the store of the Python client. `../write.js` runs it beside the client's package of a commit."""

import json
import sys
import time
from collections.abc import Callable

from oncewire_client import Client


def step(*values: object) -> None:
    print(json.dumps(values), flush=True)
    input()


def until(condition: Callable[[], object]) -> None:
    while not condition():
        time.sleep(0.02)


def main() -> None:
    job = json.loads(sys.argv[1])
    prefix, out = job["prefix"], f"{job['prefix']}.out"
    client = Client(job["url"], store=f"{job['directory']}/device.db")

    # A lost session leaves an unread gap in a group without history.
    client.group("plain").joined()
    lost = client.connection_id
    step("end", lost)
    until(lambda: client.is_connected and client.connection_id != lost)

    reader = client.group(f"{prefix}.in")
    reader.joined()
    step("publish", f"{prefix}.in", "1")
    reader.get().processed()
    step("publish", f"{prefix}.in", "unprocessed")
    reader.get()

    client.enqueue("forbidden", "refused")
    until(lambda: client.failed() and client.is_connected)
    client.publish(f"{prefix}.other", "The client has renewed its token.")

    step("loseResponses")
    client.enqueue(out, "executed")
    step("awaitMessage", out)
    step("goOffline")
    until(lambda: not client.is_connected)
    step("publish", f"{prefix}.in", "2")
    step("publish", f"{prefix}.late", "earlier")

    late = client.group(f"{prefix}.late", rewind=10)
    client.enqueue(out, "text é", message_id="device-1", metadata={"trace": "7"})
    client.enqueue(out, {"order": [7, None]})
    client.enqueue(out, b"\x00\xff")
    client.enqueue(out, "last")
    step("kill", {"connectionId": client.connection_id})
    late.close()


if __name__ == "__main__":
    main()
