"""Keeps bench/deltas working. It runs no peer, and asserts nothing about speed."""

import json
import subprocess
import sys

import pytest
from test_interfaces import GATEWAY, ROOT, GatewayLog

# isort: split
# test_interfaces has put the Python client on the path.
import deltas
import system

TINY = [f"--gateway={GATEWAY}", "--without-peers", "--rounds=1", "--scale=0.04"]


def test_deltas_save_bytes_for_one_member_and_for_many():
    command = [ROOT / "bench/deltas", *TINY, "--only=10 %|random", "--members=3"]
    result = subprocess.run(
        [*command, "--json"], capture_output=True, text=True, check=False
    )
    log = GatewayLog()
    log.add(result.stderr)
    log.check()
    assert result.returncode == 0, result.stderr
    values = json.loads(result.stdout)["values"]
    single, noise, crowd = (
        {name: mode["bytes"][0] for name, mode in row["gateway"].items()}
        for row in values["rows"]
    )
    assert 0 < single["deltas"] < single["compression"] < single["whole"]
    assert 0 < crowd["deltas"] < single["whole"] < crowd["whole"]
    assert min(noise.values()) > 20_000
    assert values["tables"].count("| 300 rows, 10 % |") == 4


def test_a_wrong_value_fails_the_run(monkeypatch):
    send = deltas.FeedGateway.send
    monkeypatch.setattr(deltas.FeedGateway, "send", lambda self, _: send(self, {}))
    monkeypatch.setattr(sys, "argv", ["deltas", *TINY, "--only=match"])
    with pytest.raises(system.Failed, match="other data"):
        deltas.main()
