"""Applies each ledger entry to the balances in SQLite exactly once, wherever it is
killed.

Adding an amount is not idempotent, and a message can be delivered again. So the
consumer stores a *watermark*, the idempotency key of the last entry that it has
applied, in the same transaction as the balance.
"""

import logging
import sqlite3
import sys

from failpoints import failpoint
from oncewire_client import Hub, LeaseLost

# It must have `outstandingMax` 1. Only then do the entries come in order, so that one
# watermark covers all earlier ones.
SUBSCRIPTION = "balances"
# SQLite's integers have 64 bits, and a balance is the sum of many amounts.
AMOUNT_MAX = 10**12

# The entries are handled one after the other, but not in this thread.
database = sqlite3.connect(
    "ledger.db", timeout=60, isolation_level=None, check_same_thread=False
)
# A commit must be on the disk before its message is completed, or a power failure would
# lose the entry.
database.executescript("""
    PRAGMA synchronous = EXTRA;
    CREATE TABLE IF NOT EXISTS balances (account TEXT PRIMARY KEY, amount INTEGER NOT NULL);
    CREATE TABLE IF NOT EXISTS watermarks (subscription TEXT PRIMARY KEY, epoch TEXT, serial INTEGER, part INTEGER);
""")


def apply(job):
    """Applies the entry unless it is at or below the watermark. Returns True if it did."""
    entry = job.data
    epoch, serial, part = job.key.split(".")
    place = (int(serial), int(part))

    with database:  # Commits at the end of the block, or rolls back after an exception.
        # Take the write lock before reading the watermark. A second consumer may have
        # the same message.
        database.execute("BEGIN IMMEDIATE")
        query = "SELECT epoch, serial, part FROM watermarks WHERE subscription = ?"
        if watermark := database.execute(query, [SUBSCRIPTION]).fetchone():
            if watermark[0] != epoch:
                sys.exit(
                    f"  {entry['id']}: from another log than the watermark. Stopping, because the two can't be compared"
                )
            if place <= watermark[1:]:
                return False
        database.execute(
            "INSERT INTO balances VALUES (:account, :amount) ON CONFLICT (account) DO UPDATE SET amount = amount + :amount",
            entry,
        )
        failpoint("between-writes", entry["id"])
        database.execute(
            "REPLACE INTO watermarks VALUES (?, ?, ?, ?)", [SUBSCRIPTION, epoch, *place]
        )
        failpoint("before-commit", entry["id"])
    return True


def is_entry(data):
    match data:
        case {"id": str(name), "account": str(account), "amount": amount}:
            is_amount = type(amount) is int and abs(amount) <= AMOUNT_MAX
            return is_amount and name.isprintable() and account.isprintable()
    return False


def handle(job):
    if not is_entry(job.data):
        # No further attempt would succeed, and each would hold up the later entries.
        job.dead_letter("not a ledger entry")
        return
    name = job.data["id"]
    failpoint("before-write", name)
    print(
        f"  {name}, attempt {job.attempt}: {'applied' if apply(job) else 'skipped, not above the watermark'}"
    )
    failpoint("before-ack", name)
    try:
        # Complete a skipped message too, or it would come again.
        job.complete()
    except LeaseLost:
        print(
            f"  {name}, attempt {job.attempt}: the lease has ended, which does no harm"
        )
    failpoint("after-ack", name)


# The consumer reports a lost lease in its own words.
logging.basicConfig(level=logging.ERROR)
Hub("bank").work(SUBSCRIPTION, handle)
