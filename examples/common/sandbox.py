"""Runs a gateway and a demo's programs in a temporary directory, and removes all of it
at the end.
"""

import json
import os
import secrets
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from pathlib import Path

REPOSITORY = Path(__file__).resolve().parents[2]
# A demo that waits this long for one step is stuck.
STEP_SECONDS_MAX = 180
INTERRUPTIONS = [signal.SIGINT, signal.SIGTERM, signal.SIGHUP]


def find_gateway():
    """Returns the path of `oncewire`: the one in ONCEWIRE_BIN_DIR, else this
    checkout's, else an installed one.
    """
    if directory := os.environ.get("ONCEWIRE_BIN_DIR"):
        return Path(directory, "oncewire").resolve()
    if not shutil.which("cargo"):
        return shutil.which("oncewire") or sys.exit(
            "Install Rust, or set ONCEWIRE_BIN_DIR to the directory of `oncewire`."
        )
    print("Building the gateway. The first build takes a few minutes.", flush=True)
    command = [
        "cargo",
        "build",
        "--bin",
        "oncewire",
        "--message-format",
        "json-render-diagnostics",
    ]
    build = subprocess.run(
        command, cwd=REPOSITORY, stdout=subprocess.PIPE, text=True, check=False
    )
    if build.returncode != 0:
        sys.exit("The gateway could not be built.")
    return next(
        filter(
            None,
            (json.loads(line).get("executable") for line in build.stdout.splitlines()),
        )
    )


def expect(what, actual, expected):
    """Ends the demo with an error unless the two values are equal."""
    if actual != expected:
        sys.exit(f"FAILED: {what}: expected {expected}, got {actual}")


def wait_until(what, condition):
    deadline = time.monotonic() + STEP_SECONDS_MAX
    while not condition():
        if time.monotonic() > deadline:
            sys.exit(f"FAILED: gave up waiting for {what}")
        time.sleep(0.1)


def backlog(hub, subscription):
    """Returns the number of messages that are neither completed nor dead yet."""
    status = hub.get_subscription(subscription)
    return status["waiting"] + status["outstanding"]


def wait_until_idle(hub, subscription):
    wait_until(
        f"the subscription {subscription}", lambda: backlog(hub, subscription) == 0
    )


def wait_for_failpoint(process):
    """Waits until the process has killed or frozen itself."""
    flags = os.WEXITED | os.WSTOPPED | os.WNOHANG | os.WNOWAIT
    wait_until("the failpoint", lambda: os.waitid(os.P_PID, process.pid, flags))
    if process.poll() is not None:
        expect("the exit status", process.returncode, -signal.SIGKILL)
    print("  *** frozen ***" if process.returncode is None else "  *** kill -9 ***")


def _interrupt(number, _):
    if number in signal.pthread_sigmask(signal.SIG_BLOCK, []):
        # Another thread has taken a signal that this thread has blocked. Let it wait
        # here.
        signal.raise_signal(number)
    else:
        sys.exit(128 + number)


class Sandbox:
    """Use it in a `with` statement. The gateway then runs, and `connection_string` says
    where.
    """

    def __init__(self, *gateway_arguments, port=0):
        self._gateway_command = [
            find_gateway(),
            "serve",
            "--listen",
            f"127.0.0.1:{port}",
            *gateway_arguments,
        ]
        self._key = secrets.token_hex(32)
        self._processes = []
        # Settings for a real gateway, such as ONCEWIRE_STORE, must not reach the
        # demo's.
        self._environment = {
            name: value
            for name, value in os.environ.items()
            if not name.startswith("ONCEWIRE_")
        }

    def __enter__(self):
        for name in INTERRUPTIONS:
            signal.signal(name, _interrupt)
        self.directory = Path(tempfile.mkdtemp(prefix="oncewire-example-"))
        try:
            self.start_gateway()
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_):
        signal.pthread_sigmask(signal.SIG_BLOCK, INTERRUPTIONS)
        for process in reversed(self._processes):
            process.kill()
            process.wait()
        shutil.rmtree(self.directory)

    def start_gateway(self):
        """Starts the gateway, by default on a free port. It stores its messages in
        `data`, and prints only its errors.
        """
        environment = {"ONCEWIRE_ACCESS_KEY": self._key, "ONCEWIRE_LOG": "error"}
        self.gateway = self.spawn(
            self._gateway_command, environment, stdout=subprocess.PIPE, text=True
        )
        line = self.gateway.stdout.readline()
        if not line.startswith("ready: "):
            sys.exit("The gateway did not start.")
        self.connection_string = f"Endpoint={line.split()[1]};AccessKey={self._key};"

    def start(self, program, *arguments, failpoint="", **options):
        """Starts a Python program that is in the demo's directory."""
        path = Path(sys.argv[0]).resolve().with_name(program)
        environment = {
            "ONCEWIRE_CONNECT": self.connection_string,
            "FAILPOINT": failpoint,
        }
        return self.spawn([sys.executable, path, *arguments], environment, **options)

    def spawn(self, command, environment, **options):
        """Starts any command, with these additional environment variables."""

        def shield_from_ctrl_c():
            signal.pthread_sigmask(signal.SIG_SETMASK, [signal.SIGINT])

        environment = self._environment | environment
        # An interruption must wait until the process is in the list, or nobody would
        # end it.
        signal.pthread_sigmask(signal.SIG_BLOCK, INTERRUPTIONS)
        try:
            process = subprocess.Popen(
                command,
                cwd=self.directory,
                env=environment,
                preexec_fn=shield_from_ctrl_c,  # noqa: PLW1509
                **options,
            )
            self._processes.append(process)
            return process
        finally:
            signal.pthread_sigmask(signal.SIG_UNBLOCK, INTERRUPTIONS)
