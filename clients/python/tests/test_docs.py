"""The code blocks of the Python pages, run in an empty folder."""

import re
import shlex
import socket
import sqlite3
import subprocess
import sys
import tomllib
from contextlib import closing

import postgres
import psycopg
import pytest
from malformed import publish_malformed
from mock_server import MockServer
from oncewire_client import Hub, Message
from support import (
    BINARY,
    PACKAGE,
    PATIENCE_SECONDS,
    REPOSITORY,
    attempts_in,
    data_in,
    until,
)
from websockets.sync.client import connect as open_socket


class Reader:
    """Follows a page. `oncewire` is the built program on a free port, and the package is already installed."""

    def __init__(self, page, run, folder):
        self.untested = re.findall(
            r"^```(\w+)\n(.*?)^```$",
            (REPOSITORY / page).read_text(),
            re.MULTILINE | re.DOTALL,
        )
        self.run = run
        self.folder = folder
        with socket.create_server(("127.0.0.1", 0)) as free:
            self.address = f"127.0.0.1:{free.getsockname()[1]}"
        self.connection_string = ""

    def block(self, language, word):
        [block] = [
            block
            for block in self.untested
            if block[0] == language and word in block[1]
        ]
        self.untested.remove(block)
        return block[1].replace("127.0.0.1:7080", self.address)

    def set_up(self):
        install = self.block("sh", "pip install")
        [path] = re.findall(r"pip install \.\./oncewire/(\S+)", install)
        assert (
            tomllib.loads((REPOSITORY / path / "pyproject.toml").read_text())[
                "project"
            ]["name"]
            == "oncewire-client"
        )
        assert REPOSITORY / path == PACKAGE
        export = install if "export" in install else self.block("sh", "export")
        assignments = re.findall(r"^(?:\w+=|export ).*$", export, re.MULTILINE)
        script = "\n".join([*assignments, "printenv ONCEWIRE_CONNECT"])
        output = subprocess.check_output(["sh", "-euc", script], text=True)
        self.connection_string = output.strip()

    def paste(self, name, word):
        (self.folder / name).write_text(self.block("python", word))

    def start(self, command):
        program, *arguments = shlex.split(command)
        program = {"oncewire": BINARY, ".venv/bin/python": sys.executable}[program]
        return self.run(
            program,
            *arguments,
            ONCEWIRE_LISTEN=self.address,
            ONCEWIRE_CONNECT=self.connection_string,
        )

    def output(self, command):
        program = self.start(command)
        assert program.wait() == 0
        return program.lines


@pytest.fixture
def reader(request, run, tmp_path):
    reader = Reader(request.param, run, tmp_path)
    reader.set_up()
    return reader


@pytest.mark.parametrize("reader", ["docs/clients/oncewire-python.md"], indirect=True)
def test_the_clients_page(reader):
    reader.start("oncewire dev").printed("client URL")
    reader.paste("publish.py", "client_url")
    url, history = reader.output(".venv/bin/python publish.py")
    assert url.startswith(f"ws://{reader.address}/client/hubs/chat?access_token=")
    assert history == "[{'text': 'hello'}, 'one', 'two']"

    reader.paste("send.py", "send_to_user")
    with open_socket(url) as ada:
        reader.output(".venv/bin/python send.py")
        assert ada.recv(PATIENCE_SECONDS) == "Your export is ready"
        assert ada.recv(PATIENCE_SECONDS) == '{"maintenanceInMinutes":5}'

    reader.paste("worker.py", "job.stream")
    reader.start(".venv/bin/python worker.py")
    with Hub("chat", reader.connection_string) as hub:
        until(hub.list_subscriptions)
        hub.publish("questions", {"id": "a", "text": "why not"})
        until(lambda: attempts_in(hub, "answers") == [("WHY NOT ", "complete")])
    # The next test runs this one.
    reader.block("python", "django")
    assert reader.untested == []


@pytest.mark.parametrize(
    "reader", ["docs/clients/oncewire-python-devices.md"], indirect=True
)
def test_the_page_for_devices(reader):
    reader.start("oncewire dev").printed("client URL")
    reader.paste("access.py", "def get_url")
    reader.paste("kiosk.py", "rewind")
    reader.paste("failed.py", "AsyncClient")
    reader.paste("gaps.py", "on_gap")
    with Hub("chat", reader.connection_string) as hub:
        publish_malformed(hub, "kiosk.7", {})
        hub.publish("kiosk.7", "unlock")
        kiosk = reader.start(".venv/bin/python kiosk.py")
        kiosk.printed("unlock")
        kiosk.kill()
        assert "payroll Unauthorized" in reader.output(".venv/bin/python failed.py")
        assert data_in(hub, "readings") == [{"celsius": 21.5}]
        kiosk = reader.start(".venv/bin/python gaps.py")
        hub.remove_user_from_group("kiosk-7", "kiosk.7")
        kiosk.printed("no commands for now")
        hub.add_user_to_group("kiosk-7", "kiosk.7")
        publish_malformed(hub, "kiosk.7", {})
        hub.publish("kiosk.7", "reboot")
        kiosk.printed("Commands may be missing")
        kiosk.printed("reboot")
    assert reader.untested == []


@pytest.fixture
def database():
    try:
        postgres.find_programs()
    except SystemExit:
        pytest.skip("Django's connection pool: PostgreSQL is not installed")
    with postgres.temporary_server() as url:
        yield url


DJANGO_SETTINGS = """
DATABASES = {{"default": {{
    "ENGINE": "django.db.backends.postgresql",
    "HOST": "{host}",
    "PORT": "{port}",
    "USER": "{user}",
    "NAME": "{dbname}",
    "OPTIONS": {{"pool": True}},
}}}}
"""
DJANGO_JOBS = """
from django.db import connection

def send_invoice(job):
    with connection.cursor() as cursor:
        cursor.execute("INSERT INTO invoices VALUES (%s)", [job.data])
"""


@pytest.mark.parametrize("reader", ["docs/clients/oncewire-python.md"], indirect=True)
def test_djangos_hook_shares_a_pool_of_four_connections_among_more_threads(
    reader, database, gateway, admin, run, tmp_path
):
    reader.paste("worker.py", "django")
    (tmp_path / "shop").mkdir()
    settings = DJANGO_SETTINGS.format(**psycopg.conninfo.conninfo_to_dict(database))
    (tmp_path / "shop/settings.py").write_text(settings)
    (tmp_path / "shop/jobs.py").write_text(DJANGO_JOBS)
    admin.put_subscription("invoices", ["orders"], deliveries_max=1)
    for start in (0, 75):
        admin.transaction(Message("orders", start + number) for number in range(75))
    with psycopg.connect(database, autocommit=True) as connection:
        connection.execute("CREATE TABLE invoices (number integer)")
        run(
            sys.executable,
            "worker.py",
            DJANGO_SETTINGS_MODULE="shop.settings",
            ONCEWIRE_CONNECT=gateway.connection_string,
        )
        until(lambda: admin.get_subscription("invoices")["completed"] == 150)
        rows = connection.execute("SELECT number FROM invoices ORDER BY number")
        assert [number for (number,) in rows] == list(range(150))


@pytest.mark.parametrize("reader", ["docs/tutorials/job-queue.md"], indirect=True)
def test_the_job_queue_tutorial(reader):
    reader.start(reader.block("sh", "oncewire dev")).printed("client URL")
    reader.paste("submit.py", "put_subscription")
    reader.paste("worker.py", "write_report")
    assert (
        reader.output(reader.block("sh", "january"))
        == reader.block("text", "queued").splitlines()
    )
    listener = reader.start(reader.block("sh", "oncewire listen"))
    listener.printed("listening")
    work = reader.block("sh", "worker.py")
    worker = reader.start(work)
    listener.printed("the report for january")
    listener.printed("the report for february")

    reader.start(reader.block("sh", "submit.py march"))
    worker.printed("march, attempt 1")
    worker.kill()
    worker = reader.start(work)
    reader.output(reader.block("sh", "smarch"))
    worker.printed("march, attempt 2")
    listener.printed("the report for march")
    with Hub("chat", reader.connection_string) as hub:
        assert sorted(data_in(hub, "reports.done")) == [
            f"the report for {month}" for month in ("february", "january", "march")
        ]
        until(lambda: hub.get_subscription("reports")["dead"] == 1)
    assert "no such month" in reader.output(reader.block("sh", "--state dead"))[-1]
    assert reader.output(reader.block("sh", "replay")) == ["replayed dead letters: 1"]

    with Hub("chat", reader.connection_string) as hub:
        publish_malformed(hub, "reports.wanted", {"month": "may"})
    reader.output(".venv/bin/python submit.py april")
    listener.printed("the report for april")
    assert reader.untested == []


def start_devices_tutorial(reader):
    """Saves the files, and starts the gateway and the token server."""
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = str(free.getsockname()[1])
    for name, language, word in [
        ("oncewire.toml", "toml", "history"),
        ("kiosks.json", "json", "lobby"),
        ("tokens.py", "python", "class Tokens"),
        ("collector.py", "python", "put_subscription"),
        ("kiosk.py", "python", "def measure"),
        ("command.py", "python", "uuid"),
        ("online.py", "python", "presence"),
    ]:
        (reader.folder / name).write_text(
            reader.block(language, word).replace("8000", port)
        )
    reader.start(reader.block("sh", "oncewire dev")).printed("client URL")
    reader.start(reader.block("sh", "tokens.py"))


@pytest.mark.parametrize("reader", ["docs/tutorials/devices.md"], indirect=True)
def test_the_devices_tutorial(reader, tmp_path):
    """fleet.test.js runs the same programs under faults."""
    start_devices_tutorial(reader)
    collector = reader.start(reader.block("sh", "collector.py"))
    collector.printed("collecting")
    start_kiosk = reader.block("sh", "kiosk.py")
    kiosk = reader.start(start_kiosk)
    collector.printed("readings.lobby")
    kiosk.kill()

    hub = Hub("kiosks", reader.connection_string)
    hub.publish("commands.lobby", {"id": "old", "action": "explode", "deadline": 0})
    reader.output(reader.block("sh", "command.py"))
    output = "\n".join(reader.output(start_kiosk))
    assert re.findall("running (explode|unlock|lock)", output) == ["unlock"]
    kiosk = reader.start(start_kiosk)
    kiosk.printed("running lock")
    with closing(sqlite3.connect(tmp_path / "fleet.db")) as database:
        query = "SELECT result FROM replies ORDER BY rowid"
        until(lambda: len(database.execute(query).fetchall()) == 4)
        results = [result for (result,) in database.execute(query)]
    assert results == ["too late", "done", "rebooting", "done"]

    online = reader.block("sh", "online.py")
    expected = reader.block("text", "version").splitlines()
    until(lambda: reader.output(online) == expected)

    (tmp_path / "kiosks.json").write_text("{}")
    hub.revoke_tokens("lobby")
    kiosk.printed("this kiosk is locked out")
    assert kiosk.wait() != 0
    until(lambda: all(member.get("away") for member in hub.presence("fleet")))
    assert reader.output(online) == ["{}"]
    hub.close()
    assert reader.untested == []


@pytest.mark.parametrize("reader", ["docs/tutorials/devices.md"], indirect=True)
def test_the_kiosk_goes_on_after_malformed_commands(reader):
    start_devices_tutorial(reader)
    with Hub("kiosks", reader.connection_string) as hub:
        command = {"id": "a", "action": "wave", "deadline": 1e12}
        publish_malformed(hub, "commands.lobby", command)
    reader.output(reader.block("sh", "command.py"))
    start_kiosk = reader.block("sh", "kiosk.py")
    assert "running unlock" in "\n".join(reader.output(start_kiosk))
    reader.start(start_kiosk).printed("running lock")


# Runs the kiosk with a store that fails at first, and then reports a full queue.
KIOSK_WITH_ERRORS = """
import runpy
from oncewire_client import Client, QueueFull, StoreError

errors = [QueueFull("full"), StoreError("broken")]
enqueue = Client.enqueue

def failing_enqueue(*arguments):
    if errors:
        raise errors.pop()
    enqueue(*arguments)

Client.enqueue = failing_enqueue
runpy.run_path("kiosk.py")
"""


@pytest.mark.parametrize("reader", ["docs/tutorials/devices.md"], indirect=True)
def test_the_kiosk_goes_on_measuring_after_errors_of_its_store(reader, tmp_path):
    start_devices_tutorial(reader)
    (tmp_path / "errors.py").write_text(KIOSK_WITH_ERRORS)
    kiosk = reader.start(
        reader.block("sh", "kiosk.py").replace("kiosk.py", "errors.py")
    )
    until(
        lambda: re.search("^(queued|Traceback)", "\n".join(kiosk.lines), re.MULTILINE)
    )
    assert "Traceback" not in "\n".join(kiosk.lines)


@pytest.mark.parametrize("reader", ["docs/tutorials/devices.md"], indirect=True)
def test_the_collector_skips_what_is_malformed(reader, tmp_path):
    start_devices_tutorial(reader)
    collector = reader.start(reader.block("sh", "collector.py"))
    collector.printed("collecting")
    reading = {"time": 1, "celsius": 20}
    reply = {"command": "a", "result": "done"}
    with Hub("kiosks", reader.connection_string) as hub:
        publish_malformed(hub, "readings.lobby", reading, user="lobby")
        publish_malformed(hub, "replies.lobby", reply, user="lobby")
        hub.publish("readings.lobby", reading)
        hub.publish("replies.lobby", reply | {"command": "last"})

    def has_stored_both():
        # A failed job would hold up the kiosk's later messages.
        output = "\n".join(collector.lines)
        assert "Traceback" not in output
        return str(reading) in output and "'last'" in output

    until(has_stored_both)
    with closing(sqlite3.connect(tmp_path / "fleet.db")) as database:
        rows = database.execute("SELECT time, celsius FROM readings").fetchall()
    assert rows == [(1, 20)]


SHOPS = {
    "Hub": """
from oncewire_client import Hub
hub = Hub("chat")

def ship(order):
    hub.publish("orders", {"shipped": order})
""",
    "AsyncHub": """
import asyncio
from oncewire_client import AsyncHub
hub = AsyncHub("chat")

def ship(order):
    asyncio.run(hub.publish("orders", {"shipped": order}))
""",
}


@pytest.mark.parametrize("kind", SHOPS)
def test_the_mock_of_the_guide_to_testing_keeps_calls_from_the_gateway(
    run, tmp_path, kind
):
    reader = Reader("docs/tutorials/testing.md", run, tmp_path)
    sample = reader.block("python", "create_autospec")
    (tmp_path / "test_shop.py").write_text(sample.replace("Hub", kind))
    (tmp_path / "shop.py").write_text(SHOPS[kind])
    with MockServer() as server:
        reader.connection_string = server.connection_string
        reader.output(".venv/bin/python -m pytest test_shop.py")
        assert server.requests == []
        reader.output(".venv/bin/python -c 'import shop; shop.ship(17)'")
        assert len(server.requests) == 1
