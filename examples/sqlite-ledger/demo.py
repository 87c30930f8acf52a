"""Kills the consumer at each point between a delivery and its ack, and checks the
balances after each.
"""

import collections
import contextlib
import shutil
import signal
import sqlite3

from oncewire_client import Hub, Message
from sandbox import (
    STEP_SECONDS_MAX,
    Sandbox,
    expect,
    wait_for_failpoint,
    wait_until_idle,
)

SETTINGS = {
    "outstanding_max": 1,
    "ack_wait_seconds": 2,
    "backoff_seconds": [1],
    # A ledger must not go on without an entry, so it tries for as long as it can.
    "deliveries_max": 100,
}
KILLS = {
    "before-write": "before it writes anything",
    "between-writes": "after it has written the balance, but not the watermark",
    "before-commit": "after both writes, before the commit",
    "before-ack": "after the commit, before the ack",
    "after-ack": "after the ack",
}


def connect():
    hub = Hub("bank", sandbox.connection_string)
    hub.put_subscription("balances", ["ledger"], **SETTINGS)
    return hub


def transfer(number):
    """Publishes a debit and a credit in one transaction. They share a serial number,
    and differ in their part.
    """
    # With powers of ten, each digit of a balance shows how often one transfer was
    # applied.
    amount = 10 ** (number - 1)
    entries = [
        {"id": f"debit-{number}", "account": "ada", "amount": -amount},
        {"id": f"credit-{number}", "account": "bob", "amount": amount},
    ]
    hub.transaction([Message("ledger", entry) for entry in entries])
    return {entry["account"]: entry["amount"] for entry in entries}


def fail_at(number, signal_name, point):
    """Publishes a transfer, and returns the consumer that has failed at its debit."""
    expected.update(transfer(number))
    consumer = sandbox.start(
        "consumer.py", failpoint=f"{signal_name}:{point}:debit-{number}"
    )
    wait_for_failpoint(consumer)
    return consumer


def finish(consumer):
    """Lets the consumer take all that is left, and ends it."""
    wait_until_idle(hub, "balances")
    consumer.kill()
    consumer.wait()
    check_balances()


def check_balances():
    with contextlib.closing(
        sqlite3.connect(sandbox.directory / "ledger.db", timeout=60)
    ) as database:
        balances = dict(
            database.execute("SELECT account, amount FROM balances ORDER BY account")
        )
    print(
        "  balances:",
        ", ".join(f"{account} {amount}" for account, amount in balances.items()),
        end="\n\n",
    )
    expect("the balances", balances, dict(expected))


def kill_gateway():
    sandbox.gateway.kill()
    sandbox.gateway.wait()
    print("  *** kill -9 of the gateway ***")


with Sandbox() as sandbox:
    hub = connect()
    expected = collections.Counter()

    for number, (point, description) in enumerate(KILLS.items(), 1):
        print(f"{number}. The consumer is killed {description}.")
        fail_at(number, "SIGKILL", point)
        finish(sandbox.start("consumer.py"))

    print(
        "6. The consumer and the gateway are both killed after the commit, before the ack."
    )
    fail_at(6, "SIGKILL", "before-ack")
    kill_gateway()
    sandbox.start_gateway()
    hub = connect()
    finish(sandbox.start("consumer.py"))

    print("7. The consumer freezes with a message in hand, is replaced, and wakes up.")
    frozen = fail_at(7, "SIGSTOP", "before-write")
    finish(sandbox.start("consumer.py"))
    print("8. The woken consumer carries on.")
    frozen.send_signal(signal.SIGCONT)
    expected.update(transfer(8))
    finish(frozen)

    print("9. The gateway's data is wiped, so its messages have a new epoch.")
    kill_gateway()
    shutil.rmtree(sandbox.directory / "data")
    sandbox.start_gateway()
    hub = connect()
    transfer(9)
    expect(
        "the consumer's exit status",
        sandbox.start("consumer.py").wait(STEP_SECONDS_MAX),
        1,
    )
    expect(
        "the entries that were completed",
        hub.get_subscription("balances")["completed"],
        0,
    )
    check_balances()

    print("Each entry was applied exactly once.")
