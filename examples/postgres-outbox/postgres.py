"""Gives the demo an empty schema: in the database that DATABASE_URL names, or else in a
temporary PostgreSQL.
"""

import contextlib
import os
import pwd
import secrets
import shutil
import signal
import subprocess
import sys
import tempfile
from pathlib import Path

import psycopg
from psycopg.conninfo import make_conninfo
from sandbox import wait_until


@contextlib.contextmanager
def empty_schema():
    """Yields a connection string whose tables are in a new schema, and drops that
    schema at the end.
    """
    schema = f"oncewire_example_{secrets.token_hex(4)}"
    with contextlib.ExitStack() as stack:
        url = os.environ.get("DATABASE_URL") or stack.enter_context(temporary_server())
        database = stack.enter_context(psycopg.connect(url, autocommit=True))
        stack.callback(database.execute, f"DROP SCHEMA IF EXISTS {schema} CASCADE")
        database.execute(f"CREATE SCHEMA {schema}")
        yield make_conninfo(url, options=f"-c search_path={schema}")


@contextlib.contextmanager
def temporary_server():
    """Yields the connection string of a new server. It listens only on a socket in its
    private directory.
    """
    programs = find_programs()
    # Not in TMPDIR, which may be closed to other users, or too long for the path of a
    # socket.
    with tempfile.TemporaryDirectory(
        prefix="oncewire-postgres-", dir="/tmp"
    ) as directory:
        options = {"cwd": directory, "stdout": subprocess.DEVNULL}
        if os.geteuid() == 0:  # PostgreSQL refuses to run as root.
            nobody = pwd.getpwnam("nobody")
            os.chown(directory, nobody.pw_uid, nobody.pw_gid)
            options |= {
                "user": nobody.pw_uid,
                "group": nobody.pw_gid,
                "extra_groups": [],
            }

        settings = [
            "--username=demo",
            "--auth=trust",
            "--encoding=UTF8",
            "--no-locale",
            "--no-sync",
        ]
        with running([programs / "initdb", "-D", "data", *settings], options) as initdb:
            if initdb.wait() != 0:
                sys.exit("initdb failed.")

        settings = [
            "--listen_addresses=",
            "--port=5432",
            f"--unix_socket_directories={directory}",
            "--log_min_messages=panic",
        ]
        with running(
            [programs / "postgres", "-D", "data", *settings], options
        ) as server:
            url = make_conninfo(
                host=directory, port=5432, user="demo", dbname="postgres"
            )
            wait_until("PostgreSQL", lambda: server.poll() is not None or is_ready(url))
            if server.returncode is not None:
                sys.exit("PostgreSQL did not start.")
            yield url


@contextlib.contextmanager
def running(command, options):
    # In a session of its own, Ctrl-C does not end it before its clients.
    with subprocess.Popen(command, start_new_session=True, **options) as process:
        try:
            yield process
        finally:
            process.send_signal(signal.SIGINT)


def is_ready(url):
    return psycopg.pq.PGconn.ping(url.encode()) == psycopg.pq.Ping.OK


def find_programs():
    """Returns the directory of `initdb` and `postgres`. Debian does not put them on the
    PATH.
    """
    initdb = shutil.which("initdb") or max(
        Path("/usr/lib/postgresql").glob("*/bin/initdb"), default=None
    )
    if not initdb:
        sys.exit(
            "Install PostgreSQL 13 or later (Debian: postgresql), or set DATABASE_URL."
        )
    return Path(initdb).resolve().parent
