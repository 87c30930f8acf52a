"""`Client` opens each store in `tests/upgrade/clients`, with the data of the gateway that it was written with.

The writer there, `writers/python.py`, says what a store holds.
"""

import json
import re
import shutil
import subprocess

import pytest
from device import JOIN, SEND, joined, read
from oncewire_client import Client, Hub
from oncewire_client._hub import rest
from support import BINARY, PATIENCE_SECONDS, REPOSITORY

ROOT = REPOSITORY / "tests/upgrade/clients"
RELEASES = sorted(path.parent.name for path in ROOT.glob("*/notes.json"))
assert RELEASES


def start_gateway(run, release, notes, data):
    """Returns the connection string."""
    data.mkdir(mode=0o700)
    archive = ROOT / release / "gateway.tar.gz"
    subprocess.run(["tar", "-xozf", archive, "-C", data], check=True)
    gateway = run(
        *(BINARY, "serve", "--config", ROOT / "settings.toml", "--data-dir", data),
        *("--listen", "127.0.0.1:0", "--access-key", notes["accessKey"]),
        "--print-connection-string",
        ONCEWIRE_TEST_CLOCK_SECONDS=str(notes["openAtSeconds"]),
    )
    gateway.printed("connection string: ")
    return re.search(r"Endpoint=\S+", "\n".join(gateway.lines))[0]


@pytest.mark.parametrize("is_resumed", [True, False], ids=["resumed", "ended"])
@pytest.mark.parametrize("release", RELEASES)
def test_a_released_store_opens_whole(run, tmp_path, monkeypatch, release, is_resumed):
    notes = json.loads((ROOT / release / "notes.json").read_text())
    prefix = notes["python"]["device"]["prefix"]
    session = notes["python"]["device"]["connectionId"]
    connection_string = start_gateway(run, release, notes, tmp_path / "data")
    with Hub("chat", connection_string, retry_seconds=PATIENCE_SECONDS) as hub:
        url = hub.client_url(user="ann", roles=[JOIN, SEND])
        if not is_resumed:
            # The gateway would refuse a request identity that is dated far from its own clock.
            monkeypatch.setattr(rest, "request_identity", lambda *_: {})
            hub.close_connection(session)
    store = shutil.copytree(ROOT / release / "python/device", tmp_path / "store")

    with (
        Client(url, retry_seconds=PATIENCE_SECONDS) as observer,
        Client(
            url, store=store / "device.db", retry_seconds=PATIENCE_SECONDS
        ) as client,
    ):
        [failed] = client.failed()
        assert (failed.group, failed.data) == ("forbidden", "refused")
        assert failed.error.code == "Forbidden"

        client.publish(f"{prefix}.out", "end")
        assert (client.connection_id == session) is is_resumed
        assert len(client.failed()) == 1
        out = observer.group(f"{prefix}.out", rewind=100)
        published = [out.get(PATIENCE_SECONDS)]
        while published[-1].data != "end":
            published.append(out.get(PATIENCE_SECONDS))
        assert [message.data for message in published] == [
            *("executed", "text é", {"order": [7, None]}, b"\x00\xff", "last", "end")
        ]
        assert published[1].message_id == "device-1"
        assert published[1].metadata["trace"] == "7"

        # The group without history has the stored gap, and another if the session has ended.
        for group, expected, has_gap in [
            (f"{prefix}.in", ["unprocessed", "2", "end"], False),
            (f"{prefix}.late", ["earlier", "end"], False),
            ("plain", ["end"], True),
        ]:
            reader = joined(client.group(group))
            observer.publish(group, "end")
            assert read(reader, len(expected)) == expected
            assert (reader.gaps > 0) is has_gap
