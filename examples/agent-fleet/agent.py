"""One agent: takes its tasks one at a time, and publishes one result for each.

Usage: agent.py NAME
"""

import logging
import secrets
import sqlite3
import sys
import time

from failpoints import failpoint
from oncewire_client import Hub, LeaseLost, Message

name = sys.argv[1]

# Stands for any store that outlives the agent and has unique keys. Each statement
# commits by itself. The tasks run one after the other, but not in this thread.
database = sqlite3.connect(
    "results.db", timeout=60, isolation_level=None, check_same_thread=False
)
database.execute(
    "CREATE TABLE IF NOT EXISTS results (task TEXT PRIMARY KEY, text TEXT NOT NULL)"
)


def work(task):
    """Stands for a call to a language model: it is slow, it can fail, and it never
    gives the same answer twice.
    """
    time.sleep(task.get("seconds", 0))
    if task["kind"] == "impossible":
        raise RuntimeError("the model refused")
    return f"draft {secrets.token_hex(4)}"


def stored_result(task):
    row = database.execute(
        "SELECT text FROM results WHERE task = ?", [task["id"]]
    ).fetchone()
    return row and row[0]


def handle(job):
    task = job.data

    def report(text):
        print(f"  {name}: {task['id']}, attempt {job.attempt}: {text}\n", end="")

    try:
        if stored_result(task):
            report("already done, so the work is not repeated")
        else:
            try:
                text = work(task)
            except Exception as error:  # noqa: BLE001
                # The task comes back after the backoff. After the last attempt, it
                # becomes a dead letter.
                report(f"failed: {error}")
                job.abandon(str(error))
                return
            report(f"wrote {text}")
            failpoint("before-store", task["id"])
            # If another instance has overtaken this one, the first result stays.
            database.execute(
                "INSERT OR IGNORE INTO results VALUES (?, ?)", [task["id"], text]
            )

        # Store first, acknowledge last. In the other order, a crash in between would
        # lose the result.
        failpoint("before-ack", task["id"])
        job.complete(
            Message("agents.results", {"task": task["id"], "text": stored_result(task)})
        )
    except LeaseLost:
        report("the lease has ended, so nothing was published")


# The agent reports a lost lease in its own words.
logging.basicConfig(level=logging.ERROR)
Hub("fleet").work(name, handle)
