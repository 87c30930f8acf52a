"""Starts processes, reads what they use, and installs the peers. It needs Linux."""

import contextlib
import os
import resource
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

HERE = Path(__file__).resolve().parent
ROOT = HERE.parent.parent
# `oncewire-bench peers` uses the same folder, servers and records.
PEERS = ROOT / "target/peers"
PACKAGES = PEERS / "interfaces"
CENTRIFUGO = "github.com/centrifugal/centrifugo/v6@v6.9.1"
REDIS = (ROOT / "bench/peers/redis.txt").read_text().strip()
# Only a hang, or a lost message, reaches this.
PATIENCE_SECONDS = float(os.environ.get("ONCEWIRE_TEST_TIMEOUT_SECONDS", "120"))


class Failed(Exception):
    """A case did not do its work, so it has no figures."""


def until(condition: Callable[[], object], what: str) -> None:
    deadline = time.monotonic() + PATIENCE_SECONDS
    while not condition():
        if time.monotonic() > deadline:
            raise Failed(f"waited in vain until {what}")
        time.sleep(0.005)


def free_port() -> int:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        return int(listener.getsockname()[1])


@contextlib.contextmanager
def process(*command: str | Path, **options: Any) -> Iterator[subprocess.Popen[bytes]]:
    """Runs a command, and kills it and its children at the end of the block."""
    with subprocess.Popen(command, start_new_session=True, **options) as child:
        try:
            yield child
        finally:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(child.pid, signal.SIGKILL)


def cpu_seconds(pid: int) -> float:
    """The CPU time of a process and its living descendants, with the kernel's share."""
    # This is the clock of clock_getcpuclockid. /proc counts only in steps of 10 ms.
    seconds = time.clock_gettime(~pid << 3 | 2)
    for children in Path(f"/proc/{pid}/task").glob("*/children"):
        # A thread or a child may end meanwhile.
        with contextlib.suppress(OSError):
            seconds += sum(map(cpu_seconds, map(int, children.read_text().split())))
    return seconds


def open_sockets(pid: int) -> int:
    count = 0
    for entry in os.scandir(f"/proc/{pid}/fd"):
        with contextlib.suppress(FileNotFoundError):
            count += os.readlink(entry).startswith("socket:")
    return count


def find_chromium() -> str | None:
    names = [
        os.environ.get("ONCEWIRE_CHROMIUM", ""),
        "/usr/lib/chromium/chromium-headless-shell",
        "chromium",
        "google-chrome",
    ]
    return next(filter(None, map(shutil.which, names)), None)


def install_once(name: str, pin: str, *commands: list[str | Path]) -> None:
    """Runs the commands, unless they have succeeded before with the same pin."""
    record = PEERS / f"{name}.installed"
    if record.exists() and record.read_text() == pin:
        return
    print(f"installing {name} in {PEERS}", file=sys.stderr)
    PACKAGES.mkdir(parents=True, exist_ok=True)
    environment = os.environ | {"GOBIN": str(PEERS)}
    for command in commands:
        if not shutil.which(command[0]):
            sys.exit(f"Install {command[0]}, or pass --without-peers.")
        subprocess.run(
            command, cwd=PACKAGES, env=environment, stdout=sys.stderr, check=True
        )
    record.write_text(pin)


def install_centrifugo() -> None:
    """Installs the server, and the npm packages, which include its client."""
    install_once("centrifugo", CENTRIFUGO, ["go", "install", CENTRIFUGO])
    lock = HERE / "package-lock.json"
    install_once(
        "interfaces-npm",
        lock.read_text(),
        ["cp", HERE / "package.json", lock, PACKAGES],
        ["npm", "ci", "--ignore-scripts", "--no-audit", "--no-fund"],
    )


def install_peers() -> None:
    install_centrifugo()
    create: list[str | Path] = ["micromamba", "create", "--quiet", "--yes"]
    create += ["--prefix", PEERS / "redis", "--channel", "conda-forge", REDIS]
    install_once("redis", REDIS, create)
    requirements = HERE / "requirements.txt"
    install_once(
        "interfaces-pip",
        requirements.read_text(),
        [sys.executable, "-m", "venv", "--clear", "venv"],
        [PACKAGES / "venv/bin/pip", "install", "--quiet", "-r", requirements],
    )


@contextlib.contextmanager
def workspace() -> Iterator[Path]:
    """Prepares this process for a run, and yields a temporary folder with the scripts.
    There they can import both our client and the peers'."""
    # The servers and drivers have their own process groups, so this must stop them.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
    _, files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))
    os.environ["no_proxy"] = "127.0.0.1"
    PACKAGES.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=PACKAGES) as name:
        folder = Path(name)
        for file in [*HERE.glob("*.js"), HERE / "package.json"]:
            shutil.copy(file, folder)
        (folder / "node_modules").mkdir()
        client = folder / "node_modules/oncewire-client"
        client.symlink_to(ROOT / "clients/typescript")
        yield folder
