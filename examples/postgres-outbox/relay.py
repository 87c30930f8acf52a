"""Publishes the committed rows of the table `outbox`, each once. Run as many relays as
you like, and restart one that exits.
"""

import math
import os
import sys
import time

import psycopg
from failpoints import failpoint
from oncewire_client import Hub, Message, OutcomeUnknown
from psycopg.rows import namedtuple_row

POLL_SECONDS = 0.1
IN_DOUBT = """The gateway can no longer tell whether it has published batch {batch}. It has published all of its rows or none.
  If it has:     DELETE FROM outbox WHERE batch = '{batch}';
  If it has not: UPDATE outbox SET batch = NULL, first_sent = NULL WHERE batch = '{batch}';"""


def relay(database, hub):
    # A claim must see the one before it, and must be on disk before its rows are sent.
    database.execute("SET default_transaction_isolation = 'read committed'")
    database.execute("SET synchronous_commit = on")
    while True:
        database.execute("CALL outbox_claim()")
        rows = database.execute(
            "SELECT * FROM outbox WHERE batch IS NOT NULL ORDER BY id"
        ).fetchall()
        if not rows:
            time.sleep(POLL_SECONDS)
            continue
        failpoint("before-send", "batch")
        publish(database, hub, rows)
        failpoint("before-delete", "batch")
        database.execute("DELETE FROM outbox WHERE batch = %s", [rows[0].batch])
        failpoint("after-delete", "batch")


def publish(database, hub, rows):
    """Publishes a batch, unless it is published already. Exits if nobody can tell."""
    batch = rows[0].batch
    messages = [
        Message(row.group_name, row.data, message_id=str(row.message_id))
        for row in rows
    ]
    try:
        # Message ids alone would be published again once the gateway has forgotten
        # them. With `first_sent`, it refuses instead.
        hub.transaction(messages, request_id=str(batch), first_sent=rows[0].first_sent)
    except OutcomeUnknown:
        # Another relay may have finished the batch while this one was frozen.
        if database.execute(
            "SELECT 1 FROM outbox WHERE batch = %s", [batch]
        ).fetchone():
            sys.exit(IN_DOUBT.format(batch=batch))


if __name__ == "__main__":
    with psycopg.connect(
        os.environ["DATABASE_URL"], autocommit=True, row_factory=namedtuple_row
    ) as database:
        relay(database, Hub("shop", retry_seconds=math.inf))
