"""The workers in examples/ get malformed jobs. examples.test.js runs their demos."""

import shutil
import sqlite3
import sys
from contextlib import closing

import pytest
from malformed import publish_malformed
from oncewire_client import Hub
from support import REPOSITORY, until


@pytest.fixture
def start(run, gateway, tmp_path):
    """Runs a program of examples/ in an empty folder."""

    def start(file, *arguments):
        for source in (file, "common/failpoints.py"):
            shutil.copy(REPOSITORY / "examples" / source, tmp_path)
        name = file.rpartition("/")[2]
        connect = gateway.connection_string
        return run(sys.executable, name, *arguments, ONCEWIRE_CONNECT=connect)

    return start


def test_the_ledger_sets_malformed_entries_aside(start, gateway, tmp_path):
    with Hub("bank", gateway.connection_string) as hub:
        hub.put_subscription("balances", ["ledger"], outstanding_max=1)
        publish_malformed(hub, "ledger", {"id": "a", "account": "ada", "amount": 0})
        hub.publish("ledger", {"id": "last", "account": "ada", "amount": 5})
    consumer = start("sqlite-ledger/consumer.py")

    def has_applied_the_last():
        # A failed job would hold up all later entries.
        output = "\n".join(consumer.lines)
        assert "Traceback" not in output
        return "last, attempt" in output

    until(has_applied_the_last)
    with closing(sqlite3.connect(tmp_path / "ledger.db")) as database:
        query = "SELECT account, amount FROM balances WHERE amount != 0"
        assert database.execute(query).fetchall() == [("ada", 5)]


def test_an_agent_goes_on_after_malformed_tasks(start, gateway):
    with Hub("fleet", gateway.connection_string) as hub:
        hub.put_subscription("writer", ["tasks"], outstanding_max=1, deliveries_max=1)
        publish_malformed(hub, "tasks", {"id": "a", "kind": "blog"})
        hub.publish("tasks", {"id": "last", "kind": "blog"})
        start("agent-fleet/agent.py", "writer").printed("last, attempt 1: wrote")
