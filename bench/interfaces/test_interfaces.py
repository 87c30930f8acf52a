"""Keeps the benchmark working. It runs no peer, and asserts nothing about speed."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

HERE = Path(__file__).parent
ROOT = HERE.parent.parent
sys.path += [str(ROOT / "clients/python"), str(ROOT / "tests/tools/python")]

import runner
import servers
import system
from cases import CASES
from gateway_log import GatewayLog

GATEWAY = Path(os.environ.get("ONCEWIRE_BIN_DIR", ROOT / "target/debug"), "oncewire")
TINY = [f"--gateway={GATEWAY}", "--without-peers", "--rounds=1", "--scale=0.002"]


def test_each_case_has_a_row():
    command = [HERE / "run", *TINY, "--size=100", "--shape=unicode"]
    result = subprocess.run(command, capture_output=True, text=True, check=False)
    log = GatewayLog()
    log.add(result.stderr)
    log.check()
    assert result.returncode == 0, result.stdout + result.stderr
    rows = [line.split(" | ") for line in result.stdout.splitlines()[4:]]
    assert [row[0] for row in rows] == [f"| {case.name}" for case in CASES]
    assert {len(row) for row in rows} == {len(runner.COLUMNS)}


def test_json_has_each_measured_round():
    command = [HERE / "run", *TINY, "--size=100", "--only=^REST: publish$", "--json"]
    (row,) = json.loads(subprocess.check_output(command))["values"]
    assert (row["case"], row["bytes"]) == ("REST: publish", 100)
    assert [len(side["cpu_us"]) for side in row["sides"]] == [1]


def test_a_case_over_http_has_latency_and_requests():
    command = [HERE / "run", *TINY, "--size=100", "--only=Node over HTTP", "--json"]
    rows = json.loads(subprocess.check_output([*command, "--scale=0.05"]))["values"]
    assert len(rows) == 4
    for row in rows:
        (side,) = row["sides"]
        assert len(side["latency_us"]) == 1
        assert side["requests"][0] > 0


def test_the_page_can_tell_the_main_cases_apart_by_name():
    names = [case.name for case in CASES if case.main]
    assert len(names) == len(set(names))


def lose(server, count):
    system.PATIENCE_SECONDS = 0


def damage(server, count):
    server.hub.publish(servers.GROUP, {"text": "other words"})


@pytest.mark.parametrize(
    ("publish", "reason"), [(lose, "until all has arrived"), (damage, "other data")]
)
def test_a_row_fails_unless_its_messages_arrive(
    publish, reason, monkeypatch, tmp_path, capsys
):
    # This restores the patience after the test.
    monkeypatch.setattr(system, "PATIENCE_SECONDS", system.PATIENCE_SECONDS)
    monkeypatch.setattr(servers.Gateway, "publish", publish)
    arguments = ["run", *TINY, "--size=100", "--only=REST: publish$"]
    monkeypatch.setattr(sys, "argv", arguments)
    assert not runner.print_table(tmp_path, runner.parse_options())
    assert reason in capsys.readouterr().out
