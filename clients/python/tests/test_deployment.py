"""Workers and hubs under real launchers, and behind a real Traefik."""

import json
import os
import shutil
import signal
import socket
import sys
import time
from concurrent.futures import ThreadPoolExecutor

import httpx
import pytest
import worker as script
from oncewire_client import Hub, NotFound, OutcomeUnknown, Refused, Unavailable
from oncewire_client._hub.response import Response, refusal
from support import PATIENCE_SECONDS, REPOSITORY, data_in, until

# `tests/run` fills this folder.
TOOLS = REPOSITORY / "target/operations/tools/bin"
NO_ROUTE = "status 404, which is not a gateway's"
# A worker that has ended its grace time cancels its handler well within this time.
QUIET_SECONDS = 1


def program(name):
    path = shutil.which(name) or shutil.which(name, path=TOOLS)
    return path or pytest.skip(f"{name} is not installed")


@pytest.fixture
def start_job(admin, form, gateway, run):
    """Starts a worker, which begins a job that has one attempt and runs until the file `go` exists."""

    def start_job(*launcher, via=gateway):
        admin.put_subscription(
            "jobs", ["jobs"], ack_wait_seconds=3600, deliveries_max=1
        )
        admin.publish("jobs", "hold")
        options = json.dumps({"grace_seconds": 3600})
        command = [*launcher, sys.executable, script.__file__, form, options]
        worker = run(*command, ONCEWIRE_CONNECT=via.connection_string)
        worker.printed("hold 1: started")
        return worker

    return start_job


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
def test_one_signal_under_dumb_init_and_uv_leaves_a_job_its_grace_time(
    admin, start_job, tmp_path, number
):
    uv_run = [program("uv"), "run", "--no-project", "--offline", "--no-cache"]
    worker = start_job(program("dumb-init"), *uv_run, "--python", sys.executable)
    os.kill(worker.process.pid, number)
    time.sleep(QUIET_SECONDS)
    (tmp_path / "go").touch()
    worker.wait()
    assert "hold 1: returned" in worker.lines
    assert admin.get_subscription("jobs")["completed"] == 1


def test_a_later_ctrl_c_ends_the_grace_time(start_job):
    worker = start_job()

    def is_cancelled():
        worker.signal(signal.SIGINT)
        # On a slow machine, a third signal can end the process before the handler prints.
        return "hold 1: cancelled" in worker.lines or worker.process.poll() is not None

    until(is_cancelled)


class Traefik:
    """A Traefik in front of a gateway. At first it has no route."""

    def __init__(self, gateway, run, folder):
        with socket.create_server(("127.0.0.1", 0)) as placeholder:
            address = f"127.0.0.1:{placeholder.getsockname()[1]}"
        self._gateway = gateway
        self._endpoint = f"http://{address}"
        self._file = folder / "routes.yaml"
        self.connection_string = gateway.connection_string.replace(
            gateway.endpoint, self._endpoint
        )
        self._write_route("/elsewhere")
        run(
            program("traefik"),
            f"--entrypoints.web.address={address}",
            f"--providers.file.filename={self._file}",
            "--providers.providersThrottleDuration=10ms",
            "--ping.manualRouting=true",
            "--global.checkNewVersion=false",
        )
        until(lambda: self._health() == 404)

    def add_route(self):
        self._write_route("/")
        until(lambda: self._health() == 200)

    def remove_route(self):
        self._write_route("/elsewhere")
        until(lambda: self._health() == 404)

    def route_to_another_service(self):
        """That one responds to everything with 200, as many web applications do."""
        self._write_route("/", "ping@internal")
        until(lambda: self._health() == 200)

    def _write_route(self, prefix, target="gateway"):
        router = {"rule": f"PathPrefix(`{prefix}`)", "service": target}
        service = {"loadBalancer": {"servers": [{"url": self._gateway.endpoint}]}}
        routes = {"routers": {"gateway": router}, "services": {"gateway": service}}
        draft = self._file.with_name("draft")
        draft.write_text(json.dumps({"http": routes}))
        draft.replace(self._file)

    def _health(self):
        try:
            return httpx.get(f"{self._endpoint}/api/health", verify=False).status_code
        except httpx.TransportError:
            return None


@pytest.fixture
def traefik(gateway, run, tmp_path):
    return Traefik(gateway, run, tmp_path)


def test_a_job_that_ends_while_traefik_has_no_route_is_completed(
    admin, start_job, traefik, tmp_path
):
    traefik.add_route()
    worker = start_job(via=traefik)
    traefik.remove_route()
    (tmp_path / "go").touch()
    worker.printed("404")
    assert not [line for line in worker.lines if "could not be settled" in line]
    traefik.add_route()
    until(lambda: admin.get_subscription("jobs")["completed"] == 1)


def test_a_call_waits_for_traefiks_route_and_says_so(admin, traefik, caplog):
    with Hub("chat", traefik.connection_string, retry_seconds=0.2) as hasty:
        with pytest.raises(OutcomeUnknown, match=NO_ROUTE):
            hasty.publish("room.1", "never")
        with pytest.raises(Unavailable, match=NO_ROUTE):
            hasty.history("room.1")
    assert caplog.text.count(NO_ROUTE) == 1

    hub = Hub("chat", traefik.connection_string, retry_seconds=PATIENCE_SECONDS)
    with hub, ThreadPoolExecutor() as threads:
        publish = threads.submit(hub.publish, "room.1", "once")
        until(lambda: caplog.text.count(NO_ROUTE) == 2)
        traefik.add_route()
        publish.result()
        with pytest.raises(NotFound):
            hub.get_subscription("nobody")
        with pytest.raises(NotFound):
            hub.request("HEAD", "users/nobody")
    assert data_in(admin, "room.1") == ["once"]


def test_somebody_elses_success_is_no_acknowledgement(admin, traefik, caplog):
    traefik.route_to_another_service()
    hub = Hub("chat", traefik.connection_string, retry_seconds=PATIENCE_SECONDS)
    with hub, ThreadPoolExecutor() as threads:
        publish = threads.submit(hub.publish, "room.1", "once")
        until(lambda: publish.done() or "200, which is not a gateway's" in caplog.text)
        traefik.add_route()
        publish.result()
    assert data_in(admin, "room.1") == ["once"]


def test_the_gateways_own_404_for_a_wrong_endpoint_is_a_refusal(gateway):
    endpoint = gateway.endpoint
    wrong = gateway.connection_string.replace(endpoint, f"{endpoint}/wrong")
    with (
        Hub("chat", wrong, retry_seconds=0) as hub,
        pytest.raises(Refused, match="the REST API is at"),
    ):
        hub.cancel_stream("room.1", "a")


def test_the_error_code_of_another_server_is_not_the_gateways():
    response = Response(404, "", {}, b'{"code": "NOT_FOUND", "message": "no route"}')
    assert refusal(response).code is None
