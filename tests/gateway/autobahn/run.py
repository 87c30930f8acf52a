"""Checks the gateway's WebSocket framing with the Autobahn test suite.

The suite expects an echo server, so each case is a raw client that publishes to a group that it has joined. Each run
has its own gateway. Two have compression on, for sections 12 and 13. One raises the message size limit, for the cases
with larger messages. The last has the defaults, and runs all other cases. Any difference from the expected results
fails, even an improvement. They are in the files next to this one, which `--update` rewrites.

Section 9 of the suite measures speed, and takes long. It runs only with ONCEWIRE_FULL_SIZE=1 or `--update`, except for
a sample. Each case of sections 12 and 13 sends a few messages, and all 1,000 only with ONCEWIRE_FULL_SIZE=1. That
is 9 GB, so use an optimised gateway.

The suite needs CPython 2.7. Without it, this script prints a notice and succeeds.
"""

import argparse
import json
import os
import re
import shutil
import subprocess
import sys
import tempfile
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[2] / "tools/python"))
from gateway_log import GatewayLog
from hang_timeout import hang_timeout_seconds

HERE = Path(__file__).resolve().parent
SUITE = HERE / ".suite"
REQUIREMENTS = HERE / "requirements.txt"

ACCESS_KEY = "autobahn-tests-access-key-0123456789abcdef"
GROUP = "echo"

# Timeout of a case. It only guards against hangs.
PATIENCE_SECONDS = hang_timeout_seconds(900.0)

IS_FULL_SIZE = "ONCEWIRE_FULL_SIZE" in os.environ

COMPRESSION = ["12.*", "13.*"]
# The messages in each of those cases. A context that is wrongly kept shows from the second on.
COMPRESSED_MESSAGES = 1000 if IS_FULL_SIZE else 10

LARGER_THAN_1_MIB = [
    "9.1.4",
    "9.1.5",
    "9.1.6",
    "9.2.4",
    "9.2.5",
    "9.2.6",
    "9.3.*",
    "9.4.*",
]

# The cases of section 9 that always run: one large message, in fragments, in small TCP segments, and many small ones.
SAMPLE_OF_SECTION_9 = ["9.1.1", "9.2.4", "9.4.9", "9.6.6", "9.7.1"]

MIB = 1024 * 1024
# The configuration of each run, its cases, and the exceptions among them.
RUNS = {
    # The largest message of the suite has 16 MiB, and the client's own copy of it waits in its outbox.
    "raised-limit": (
        f"message_bytes_max = {16 * MIB}\noutbox_bytes_max = {64 * MIB}\n",
        LARGER_THAN_1_MIB,
        [],
    ),
    "deflate-payloads": ("compression = true\n", ["12.*"], []),
    "deflate-offers": ("compression = true\n", ["13.*"], []),
    "default-limit": ("", ["*"], COMPRESSION + LARGER_THAN_1_MIB),
}


def interpreter() -> str | None:
    """CPython 2.7 with pip: the one that PYTHON27 names, the one on the path, or one of pyenv's."""
    pyenv = Path(os.environ.get("PYENV_ROOT", Path.home() / ".pyenv"))
    candidates = [os.environ.get("PYTHON27"), shutil.which("python2.7")]
    candidates += [
        str(path) for path in sorted(pyenv.glob("versions/2.7*/bin/python2.7"))
    ]
    check = "import sys, pip, zlib; sys.exit(sys.version_info[:2] != (2, 7) or not hasattr(sys, 'subversion'))"
    for candidate in filter(None, candidates):
        if (
            subprocess.run(
                [candidate, "-c", check], capture_output=True, check=False
            ).returncode
            == 0
        ):
            return candidate
    return None


def install(python: str) -> None:
    """Installs the suite beside this file, unless it is there already."""
    stamp = SUITE / ".installed"
    if stamp.exists() and stamp.read_bytes() == REQUIREMENTS.read_bytes():
        return
    shutil.rmtree(SUITE, ignore_errors=True)
    command = [
        python,
        "-m",
        "pip",
        "install",
        "--quiet",
        "--disable-pip-version-check",
        "--no-warn-script-location",
    ]
    command += ["--no-deps", "--target", str(SUITE), "--requirement", str(REQUIREMENTS)]
    environment = {
        **os.environ,
        # Optimising the one C extension would take longer than all the cases.
        "CFLAGS": "-O0 -g0",
        # Silences deprecation warnings about Python 2.7.
        "PYTHONWARNINGS": "ignore",
    }
    subprocess.run(command, check=True, env=environment)
    shutil.copyfile(REQUIREMENTS, stamp)


class Gateway:
    """A gateway on a free port of loopback, with a configuration file of this text."""

    def __init__(self, folder: Path, toml: str):
        config = folder / "oncewire.toml"
        config.write_text(toml)
        binary = (
            Path(os.environ.get("ONCEWIRE_BIN_DIR", HERE.parents[2] / "target/debug"))
            / "oncewire"
        )
        self._environment = {
            **os.environ,
            "ONCEWIRE_ACCESS_KEY": ACCESS_KEY,
            "ONCEWIRE_PRINT_CONNECTION_STRING": "true",
        }
        self._binary = str(binary)
        self._log = (folder / "log").open("w+")
        self._process = subprocess.Popen(
            [
                self._binary,
                "serve",
                "--listen",
                "127.0.0.1:0",
                "--store",
                "memory",
                "--config",
                str(config),
            ],
            env=self._environment,
            stdout=subprocess.PIPE,
            stderr=self._log,
            text=True,
        )
        # The end of the output, should it fail to start.
        ready = self._process.stdout.readline()
        found = re.search(r"connection string: Endpoint=(\S+?)/?;", ready)
        if not found:
            self._process.kill()
            sys.exit(f"the gateway did not start: {self.log()}")
        self.endpoint = found[1]

    def url(self) -> str:
        """The URL of a client that echoes itself."""
        command = [self._binary, "token", "--hub", "chat", "--endpoint", self.endpoint]
        command += ["--role", f"webpubsub.sendToGroup.{GROUP}", "--group", GROUP]
        done = subprocess.run(
            command, env=self._environment, capture_output=True, check=True, text=True
        )
        return f"{done.stdout.strip()}&webpubsub_mode=sendToGroup&group={GROUP}"

    def log(self) -> str:
        """Returns the gateway's log so far."""
        self._log.seek(0)
        return self._log.read()

    def stop(self) -> None:
        """Stops the gateway gracefully. Fails if it exited badly or its log has a fault."""
        self._process.terminate()
        try:
            code = self._process.wait(60)
        finally:
            self._process.kill()
        log = GatewayLog()
        log.add(self.log())
        log.check()
        if code != 0:
            sys.exit(f"the gateway ended with {code}\n{log}")


def read_results(client: subprocess.Popen) -> list[dict]:
    """Reads the result of each case. Kills the client if one hangs."""
    results = []
    while True:
        timeout = threading.Timer(PATIENCE_SECONDS, client.kill)
        timeout.start()
        line = client.stdout.readline()
        timeout.cancel()
        if not line:
            return results
        results.append(json.loads(line))


def measure(
    python: str, toml: str, cases: list[str], exclude: list[str]
) -> dict[str, dict]:
    """The results of the cases but the excluded ones, by case."""
    with tempfile.TemporaryDirectory(prefix="oncewire-autobahn-") as folder:
        gateway = Gateway(Path(folder), toml)
        try:
            arguments = json.dumps(
                {
                    "url": gateway.url(),
                    "cases": cases,
                    "exclude": exclude,
                    "compressed_messages": COMPRESSED_MESSAGES,
                }
            )
            with (Path(folder) / "suite").open("w+") as said:
                command = [python, str(HERE / "client.py"), str(SUITE), arguments]
                client = subprocess.Popen(
                    command, stdout=subprocess.PIPE, stderr=said, text=True
                )
                results = read_results(client)
                if client.wait() != 0:
                    said.seek(0)
                    last = "".join(said.readlines()[-10:])
                    sys.exit(
                        f"the suite ended with {client.returncode} after {len(results)} cases\n{last}{gateway.log()}"
                    )
        finally:
            gateway.stop()
    return {result["id"]: result for result in results}


def summary(result: dict) -> str:
    """Summarizes a case for comparison: its outcome, how the socket closed, and the gateway's close code."""
    return f"{result['behavior']} {result['behaviorClose']} {result['remoteCloseCode'] or '-'}"


def expectations(file: Path) -> dict[str, list[str]]:
    """The summaries that are expected of each case. There are two where an echo may still come before a close."""
    lines = [
        line
        for line in file.read_text().splitlines()
        if line and not line.startswith("#")
    ]
    return {
        case: summaries.split(" | ")
        for case, _, summaries in (line.partition(" ") for line in lines)
    }


def slow_cases(file: Path) -> list[str]:
    """The cases of a run that need ONCEWIRE_FULL_SIZE=1."""
    return [
        case
        for case in expectations(file)
        if case.startswith("9.") and case not in SAMPLE_OF_SECTION_9
    ]


def compare(file: Path, results: dict[str, dict], left_out: list[str]) -> list[str]:
    """Returns the differences, one per line."""
    expected = expectations(file)
    for case in left_out:
        del expected[case]
    differences = []
    for case in [*results, *(expected.keys() - results.keys())]:
        result = results.get(case)
        got = summary(result) if result else "no result"
        wanted = expected.get(case, ["no result"])
        if got not in wanted:
            explanation = (
                f" ({result['result']} {result['resultClose']})" if result else ""
            )
            differences.append(
                f"{case}: {got}, expected {' or '.join(wanted)}{explanation}"
            )
    return differences


def update(file: Path, results: dict[str, dict]) -> None:
    """Saves the results as the expected ones. Lines that already match are kept, and so is the comment."""
    known = expectations(file)
    comment = [line for line in file.read_text().splitlines() if line.startswith("#")]
    lines = [
        f"{case} {' | '.join(known[case]) if summary(result) in known.get(case, []) else summary(result)}"
        for case, result in results.items()
    ]
    file.write_text("\n".join([*comment, *lines]) + "\n")


def main() -> None:
    parser = argparse.ArgumentParser(
        description="The Autobahn suite against the gateway"
    )
    parser.add_argument(
        "--update", action="store_true", help="take the results as the expected ones"
    )
    parser.add_argument(
        "--only", nargs="+", choices=RUNS, default=RUNS, help="the runs to make"
    )
    arguments = parser.parse_args()
    python = interpreter()
    if python is None:
        print(
            "SKIPPED Autobahn: CPython 2.7 with pip is not installed (PYTHON27 may name it)"
        )
        return
    install(python)
    is_full_size = arguments.update or IS_FULL_SIZE
    left_out, running = {}, {}
    with ThreadPoolExecutor() as pool:
        for name in arguments.only:
            toml, cases, exclude = RUNS[name]
            left_out[name] = [] if is_full_size else slow_cases(HERE / f"{name}.txt")
            running[name] = pool.submit(
                measure, python, toml, cases, exclude + left_out[name]
            )
    failed = False
    for name, future in running.items():
        file, results = HERE / f"{name}.txt", future.result()
        if arguments.update:
            update(file, results)
        differences = compare(file, results, left_out[name])
        failed |= bool(differences)
        print(
            f"autobahn: {name}: {len(results)} cases, {len(differences)} not as expected"
        )
        for difference in differences:
            print(f"  {difference}")
    sys.exit(failed)


if __name__ == "__main__":
    main()
