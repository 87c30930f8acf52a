"""Runs seven agents through one failure after another, and then accounts for every
task.
"""

import contextlib
import json
import signal
import sqlite3
import subprocess

from oncewire_client import Hub
from sandbox import Sandbox, expect, wait_for_failpoint, wait_until_idle

AGENTS = [
    "backend",
    "design",
    "devops",
    "frontend",
    "marketing",
    "research",
    "security",
]
# These agents start with a fault that strikes at one task.
FAILPOINTS = {
    "marketing": "SIGKILL:before-ack:blog-post",
    "backend": "SIGKILL:before-store:migration",
    "devops": "SIGSTOP:before-store:rollout",
}
# Real agents would get minutes, such as 300 and [30, 120, 300].
ACK_WAIT_SECONDS = 3
BACKOFF_SECONDS = [1, 1, 2]


def create_subscriptions():
    hub.put_subscription("results", ["agents.results"])
    for agent in AGENTS:
        hub.put_subscription(
            agent,
            [f"agents.{agent}.tasks.**"],
            outstanding_max=1,
            ack_wait_seconds=ACK_WAIT_SECONDS,
            backoff_seconds=BACKOFF_SECONDS,
            deliveries_max=len(BACKOFF_SECONDS) + 1,
        )


def dispatch(*tasks, failpoint=""):
    assigned.update(task["id"] for task in tasks)
    dispatcher = sandbox.start(
        "dispatcher.py", failpoint=failpoint, stdin=subprocess.PIPE, text=True
    )
    with dispatcher.stdin as lines:
        lines.writelines(json.dumps(task) + "\n" for task in tasks)
    if failpoint:
        wait_for_failpoint(dispatcher)
    else:
        expect("the dispatcher's exit status", dispatcher.wait(), 0)


def replace(agent):
    """Waits for the agent's fault, and lets a new instance finish the task."""
    wait_for_failpoint(agents[agent])
    replacement = sandbox.start("agent.py", agent)
    wait_until_idle(hub, agent)
    return replacement


def run_failures():
    print("1. The dispatcher is killed halfway through its list, and starts over.")
    tasks = [
        {"id": f"plan-{agent}", "agent": agent, "kind": "plan"} for agent in AGENTS
    ]
    dispatch(*tasks, failpoint="SIGKILL:before-publish:plan-marketing")
    dispatch(*tasks)
    for agent in AGENTS:
        wait_until_idle(hub, agent)

    print("\n2. An agent is killed between its work and its ack.")
    dispatch({"id": "blog-post", "agent": "marketing", "kind": "write"})
    replace("marketing")

    print(
        "\n3. An agent is killed before it has stored its work. Only the second draft will count."
    )
    dispatch({"id": "migration", "agent": "backend", "kind": "write"})
    replace("backend")

    print("\n4. An agent freezes, is replaced, and wakes up.")
    dispatch({"id": "rollout", "agent": "devops", "kind": "write"})
    replace("devops").kill()
    agents["devops"].send_signal(signal.SIGCONT)
    dispatch({"id": "cleanup", "agent": "devops", "kind": "write"})
    wait_until_idle(hub, "devops")

    print("\n5. A task takes longer than its lease. The agent renews the lease.")
    dispatch(
        {
            "id": "survey",
            "agent": "research",
            "kind": "write",
            "seconds": ACK_WAIT_SECONDS + 1,
        }
    )
    wait_until_idle(hub, "research")

    print(
        "\n6. A task fails each time. It becomes a dead letter, and the next task has its turn."
    )
    dispatch(
        {"id": "prove-it-safe", "agent": "security", "kind": "impossible"},
        {"id": "review", "agent": "security", "kind": "write"},
    )
    wait_until_idle(hub, "security")


def reconcile():
    """Compares three independent accounts: the dispatcher's list, the agents' database
    and the hub.
    """
    results = [
        (message["data"]["task"], message["data"]["text"])
        for message in hub.subscription_messages("results", "waiting")
    ]
    dead = {}
    for agent in AGENTS:
        for message in hub.subscription_messages(agent, "dead"):
            dead[message["data"]["id"]] = message.get("reason")
    with contextlib.closing(
        sqlite3.connect(sandbox.directory / "results.db")
    ) as database:
        stored = database.execute("SELECT task, text FROM results").fetchall()
    statuses = [hub.get_subscription(agent) for agent in AGENTS]
    completed, redelivered = (
        sum(status[count] for status in statuses)
        for count in ("completed", "redelivered")
    )

    print(
        f"\nassigned {len(assigned)}, completed {completed}, dead letters {len(dead)}, redeliveries {redelivered}"
    )
    print(f"results in the database {len(stored)}, results in the hub {len(results)}")
    expect(
        "the tasks that ended",
        sorted([task for task, _ in results] + list(dead)),
        sorted(assigned),
    )
    expect("the results in the hub", sorted(results), sorted(stored))
    expect("the completed tasks", completed, len(results))
    expect(
        "the dead letters and their reasons",
        dead,
        {"prove-it-safe": "the model refused"},
    )
    expect(
        "the hub's delivery audit balances",
        hub.request("GET", "audit")["balanced"],
        True,
    )
    print("Each task ended once, and no result was published twice.")


with Sandbox() as sandbox:
    hub = Hub("fleet", sandbox.connection_string)
    assigned = set()
    create_subscriptions()
    agents = {
        agent: sandbox.start("agent.py", agent, failpoint=FAILPOINTS.get(agent, ""))
        for agent in AGENTS
    }
    run_failures()
    reconcile()
