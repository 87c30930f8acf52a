"""Commits and rolls back orders, kills the relay at each step, and checks what was
published after each.
"""

import contextlib
import os
import signal
import socket
import subprocess
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import psycopg
from oncewire_client import Hub
from postgres import empty_schema
from psycopg.types.json import Jsonb
from sandbox import STEP_SECONDS_MAX, Sandbox, expect, wait_for_failpoint, wait_until

KILLS = {
    "before-send": "after it has claimed a batch",
    "before-delete": "after it has published the batch",
    "after-delete": "after it has deleted the batch",
}


def place_order(connection, name, note=""):
    """This is all that the application does. Both rows are in the caller's transaction."""
    connection.execute("INSERT INTO orders (name) VALUES (%s)", [name])
    connection.execute(
        "INSERT INTO outbox (group_name, data) VALUES ('orders', %s)",
        [Jsonb({"order": name, "note": note})],
    )


def commit_orders(*names, note=""):
    with database.transaction():
        for name in names:
            place_order(database, name, note)


def free_port():
    """The gateway needs a fixed port, so that a running relay finds it after a restart."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        return listener.getsockname()[1]


def start_relay(failpoint="", **options):
    return sandbox.start("relay.py", failpoint=failpoint, **options)


def fail_at(signal_name, point):
    relay = start_relay(f"{signal_name}:{point}:batch")
    wait_for_failpoint(relay)
    return relay


def stop(relay):
    expect("the relay's exit status before it is stopped", relay.poll(), None)
    relay.kill()
    relay.wait()


def kill_gateway():
    sandbox.gateway.kill()
    sandbox.gateway.wait()
    print("  *** kill -9 of the gateway ***")


def take_published():
    """Returns the orders that were published since the last call, once the outbox is
    empty.
    """
    wait_until(
        "an empty outbox",
        lambda: not database.execute("SELECT 1 FROM outbox LIMIT 1").fetchone(),
    )
    names = [
        message["data"]["order"]
        for message in hub.subscription_messages("observer", "waiting")
    ]
    expect(
        "the messages that came after the listing",
        hub.purge("observer", "waiting") - len(names),
        0,
    )
    return names


def expect_published(*expected):
    names = take_published()
    print("  published:", ", ".join(names) or "nothing")
    expect("the published orders", names, list(expected))


def let_time_pass(interval):
    """Backdates the batch. In oncewire.toml, the gateway remembers it for a day."""
    database.execute(
        "UPDATE outbox SET first_sent = first_sent - %s::interval", [interval]
    )


def rollback():
    print("One transaction commits, one rolls back, and another commits.")
    commit_orders("tea", "milk")
    with database.transaction(force_rollback=True):
        place_order(database, "caviar")
    commit_orders("bread")
    relay = start_relay()
    expect_published("tea", "milk", "bread")
    stop(relay)


def late_commit():
    print("A transaction takes the lower id, and commits last.")
    polled = {}

    def poll_above_last_id():
        polled.update(
            database.execute(
                "SELECT id, name FROM orders WHERE id > %s", [max(polled, default=0)]
            )
        )

    with psycopg.connect(url) as slow:
        place_order(slow, "slow")
        commit_orders("quick")
        poll_above_last_id()
        relay = start_relay()
        expect_published("quick")
    poll_above_last_id()
    expect_published("slow")
    stop(relay)
    lost = [name for name in ("quick", "slow") if name not in polled.values()]
    print("  polling for `id > last` has lost:", ", ".join(lost))
    expect("the orders that polling loses", lost, ["slow"])


def killed_relays():
    for point, description in KILLS.items():
        print(f"The relay is killed {description}.")
        commit_orders(f"{point}-1", f"{point}-2")
        fail_at("SIGKILL", point)
        commit_orders(f"{point}-3")
        relay = start_relay()
        expect_published(f"{point}-1", f"{point}-2", f"{point}-3")
        stop(relay)


def killed_gateway():
    print(
        "The relay and the gateway are killed after a publish. The next relay starts while the gateway is down."
    )
    commit_orders("eggs")
    fail_at("SIGKILL", "before-delete")
    kill_gateway()
    commit_orders("flour")
    relay = start_relay("SIGSTOP:before-send:batch")
    wait_for_failpoint(relay)
    relay.send_signal(signal.SIGCONT)
    sandbox.start_gateway()
    expect_published("eggs", "flour")
    stop(relay)


def frozen_relay():
    print(
        "A relay freezes with a batch in hand. Another takes over, and the first wakes up."
    )
    commit_orders("salt")
    frozen = fail_at("SIGSTOP", "before-send")
    other = start_relay()
    expect_published("salt")
    stop(other)
    frozen.send_signal(signal.SIGCONT)
    commit_orders("pepper")
    expect_published("pepper")
    stop(frozen)


def lost_claim():
    print(
        "The database forgets that a batch was sent, as after a failover. The message ids prevent a repeat."
    )
    commit_orders("rice")
    fail_at("SIGKILL", "before-delete")
    database.execute("UPDATE outbox SET batch = NULL, first_sent = NULL")
    commit_orders("beans")
    relay = start_relay()
    expect_published("rice", "beans")
    stop(relay)


def short_outage():
    print("The relay is killed before a publish, and is down for an hour.")
    commit_orders("beans")
    fail_at("SIGKILL", "before-send")
    let_time_pass("1 hour")
    relay = start_relay()
    expect_published("beans")
    stop(relay)


def long_outages():
    for point, name, remedy in [
        ("before-delete", "oil", "DELETE"),
        ("before-send", "vinegar", "UPDATE"),
    ]:
        print(f"The relay is killed {KILLS[point]}, and is down for two days.")
        commit_orders(name)
        fail_at("SIGKILL", point)
        let_time_pass("2 days")
        commit_orders(f"more {name}")
        relay = start_relay(stderr=subprocess.PIPE, text=True)
        _, advice = relay.communicate(timeout=STEP_SECONDS_MAX)
        print(f"  {advice}", end="")
        expect("the relay's exit status", relay.returncode, 1)
        expect(
            "the published messages",
            hub.get_subscription("observer")["waiting"],
            1 if remedy == "DELETE" else 0,
        )

        print(f"  The operator runs the {remedy}.")
        database.execute(advice[advice.index(remedy) :].splitlines()[0])
        relay = start_relay()
        expect_published(name, f"more {name}")
        stop(relay)


def large_transactions():
    print("Transactions have more rows, and more bytes, than one request can hold.")
    small = [f"small-{number}" for number in range(250)]
    large = [f"large-{number}" for number in range(10)]
    commit_orders(*small)
    commit_orders(*large, note="é" * 60_000)
    relay = start_relay()
    expect("the published orders", take_published(), small + large)
    print(f"  published: {len(small + large)} orders")
    stop(relay)


def unpublishable_rows():
    print("A row that the relay could never publish fails its own transaction.")
    for note in ["[" * 200 + "]" * 200, "[-1e5000]", f"{10**400}.5"]:
        with contextlib.suppress(psycopg.errors.CheckViolation):
            database.execute(
                "INSERT INTO outbox (group_name, data) VALUES ('orders', %s)",
                [f'{{"note": {note}}}'],
            )
    expect(
        "the rows in the outbox",
        database.execute("SELECT count(*) FROM outbox").fetchone(),
        (0,),
    )


def two_relays():
    print("Four writers and two relays run at once, and the gateway is killed.")
    database.execute("CREATE TABLE counter AS SELECT 0 AS value")
    orders_per_writer = 50

    def write():
        with psycopg.connect(url) as connection:
            for _ in range(orders_per_writer):
                # The row's lock puts the transactions in an order, which the messages
                # must have too.
                [number] = connection.execute(
                    "UPDATE counter SET value = value + 1 RETURNING value"
                ).fetchone()
                place_order(connection, str(number))
                connection.execute("SELECT pg_sleep(0.01)")
                connection.commit()

    # Each relay freezes at the first batch, so both are running when the writers start.
    commit_orders("0")
    relays = [fail_at("SIGSTOP", "before-send"), fail_at("SIGSTOP", "before-send")]
    for relay in relays:
        relay.send_signal(signal.SIGCONT)
    with ThreadPoolExecutor(4) as pool:
        writers = [pool.submit(write) for _ in range(4)]
        wait_until(
            "some messages",
            lambda: hub.get_subscription("observer")["waiting"] > orders_per_writer,
        )
        kill_gateway()
        sandbox.start_gateway()
    for writer in writers:
        writer.result()
    expected = [str(number) for number in range(4 * orders_per_writer + 1)]
    expect("the published orders", take_published(), expected)
    print(f"  published: 0 to {expected[-1]}, in order")
    for relay in relays:
        stop(relay)


SCENES = [
    rollback,
    late_commit,
    killed_relays,
    killed_gateway,
    frozen_relay,
    lost_claim,
    short_outage,
    long_outages,
    large_transactions,
    unpublishable_rows,
    two_relays,
]


with empty_schema() as url:
    os.environ["DATABASE_URL"] = url
    config = Path(__file__).resolve().with_name("oncewire.toml")
    with (
        psycopg.connect(url, autocommit=True) as database,
        Sandbox("--config", config, port=free_port()) as sandbox,
    ):
        database.execute(Path(__file__).with_name("schema.sql").read_text())
        database.execute(
            "CREATE TABLE orders (id bigserial PRIMARY KEY, name text NOT NULL)"
        )
        hub = Hub("shop", sandbox.connection_string)
        hub.put_subscription("observer", ["orders"])
        for scene in SCENES:
            scene()
            print()
        print("Each committed order was published exactly once.")
