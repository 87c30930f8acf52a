"""Times each interface beside its peer, and prints a Markdown table or JSON.

docs/benchmarks.md explains the method and the columns.
"""

import argparse
import dataclasses
import json
import math
import re
import statistics
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

from cases import CASES, HISTORY_LENGTH, Case, Side
from oncewire_client import OncewireError
from programs import PROGRAMS, Driver
from servers import GROUP, SERVERS, Gateway, Redis, Scene
from system import (
    ROOT,
    Failed,
    cpu_seconds,
    install_peers,
    open_sockets,
    until,
    workspace,
)

# Large messages get shorter rounds. A row is left out if it would hold too much at once.
ROUND_BYTES = 20_000_000
AT_ONCE_BYTES_MAX = 100_000_000
# Rounds over HTTP are slower, and so they are shorter still.
HTTP_ROUND_BYTES = 5_000_000
# Over HTTP, this pause after each burst keeps the next from sharing its poll or its ack.
HTTP_PAUSE_SECONDS = 0.035

# Each makes a message whose JSON has about this many bytes.
SHAPES: dict[str, Callable[[int], dict[str, Any]]] = {
    "ascii": lambda size: {"text": ("some words" * size)[: max(1, size - 11)]},
    "unicode": lambda size: {"text": "aé語😀" * max(1, size // 10 - 1)},
    "records": lambda size: {
        "rows": [{"id": 100_000 + n, "x": 21.5} for n in range(max(1, size // 23))]
    },
}
COLUMNS = ["Case", "At once", "Message", "Peer", "CPU, µs", "Ratio"]
COLUMNS += ["Server's CPU, µs", "Elapsed, µs", "Connections", "Failures", "Syncs"]
COLUMNS += ["Latency, µs", "Requests"]


class Trial:
    """One side of a row: a fresh server, the timed program, and the rounds' results."""

    def __init__(self, side: Side, scene: Scene) -> None:
        self.scene = scene
        self.case = case = scene.case
        self.server = server = SERVERS[side.server](scene)
        self.cpu: list[float] = []
        self.server_cpu: list[float] = []
        self.elapsed: list[float] = []
        self.latency: list[float] = []
        self.requests: list[float] = []
        self._published_at: list[float] = []
        self.total = self.failures = self.connections = 0

        readers = case.readers if case.kind in ("publish", "presence") else 0
        self._readers = [server.add_reader() for _ in range(readers)]
        if case.kind == "history":
            for _ in range(HISTORY_LENGTH):
                server.publish()
        if case.kind == "work" and isinstance(server, Gateway):
            server.hub.put_subscription(GROUP, [GROUP])
        if case.kind == "work" and isinstance(server, Redis):
            self._producer = Driver(Side("node", "produce"), server)
        # This opens the runner's own connection, which must not count. The pause lets
        # the server close the connection that has probed its port.
        server.has_member()
        time.sleep(0.05)
        self._other_sockets = open_sockets(server.process.pid)
        self.program = PROGRAMS[side.program](side, server)
        if case.kind == "receive":
            until(server.has_member, "the client has joined")

    def run_round(self) -> None:
        case, program, pid = self.case, self.program, self.server.process.pid
        if case.kind == "work":
            self._pause_and_fill_queue()
        cpu, server_cpu = program.cpu_seconds(), cpu_seconds(pid)
        with self._counting_connections():
            started = time.perf_counter()
            program.start(case.count)
            if case.kind == "work":
                self._resume_queue()
            if case.kind == "receive":
                self._publish(case.at_once)
            self.failures += program.finish()
            self.total += case.count
            self._check_arrival()
            elapsed = time.perf_counter() - started
        operations = case.count * (case.readers if case.kind == "publish" else 1)
        self.cpu.append((program.cpu_seconds() - cpu) / operations)
        self.server_cpu.append((cpu_seconds(pid) - server_cpu) / operations)
        self.elapsed.append(elapsed / operations)
        if case.transport == "http":
            self.latency.append(statistics.median(self._latencies()))
            self.requests.append(program.trace["requests"] / operations)

    def _publish(self, burst: int) -> None:
        self._published_at = []
        for length in self.scene.bursts(self.case.count, burst):
            self._published_at += [time.time()] * length
            self.server.publish(length)
            if self.case.transport == "http":
                time.sleep(HTTP_PAUSE_SECONDS)

    def _latencies(self) -> list[float]:
        """The seconds from each publish to its ack, or to its arrival at a receiver."""
        trace = self.program.trace
        if self.case.kind == "publish":
            return list(trace["durations"])
        times = zip(self._published_at, trace["arrivals"], strict=True)
        return [arrived - published for published, arrived in times]

    def _pause_and_fill_queue(self) -> None:
        if isinstance(self.server, Gateway):
            self.server.hub.update_subscription(GROUP, paused=True)
            self._publish(100)
        else:
            self._producer.start(self.case.count)
            self._producer.finish()

    def _resume_queue(self) -> None:
        if isinstance(self.server, Gateway):
            self.server.hub.update_subscription(GROUP, paused=False)
        else:
            self._producer.start(0)
            self._producer.finish()

    def _check_arrival(self) -> None:
        """Programs that receive messages check those themselves."""
        server = self.server
        if self.case.kind == "work":
            assert isinstance(server, Gateway | Redis)
            until(lambda: not server.has_jobs(), "all jobs are completed")
        if self.case.kind == "publish":
            # A call that has failed may have published its message.
            least = self.total - self.failures
            readers = self._readers
            until(lambda: min(count() for count in readers) >= least, "all has arrived")
            if max(count() for count in readers) > self.total:
                raise Failed("a message has arrived twice")

    @contextmanager
    def _counting_connections(self) -> Iterator[None]:
        ended = threading.Event()

        def count() -> None:
            sockets = open_sockets(self.server.process.pid) - self._other_sockets
            self.connections = max(self.connections, sockets)

        def watch() -> None:
            while not ended.wait(0.1):
                count()

        watcher = threading.Thread(target=watch)
        watcher.start()
        try:
            yield
        finally:
            ended.set()
            watcher.join()
        count()


def figure(value: float) -> str:
    return f"{value:,.0f}" if value >= 10 else f"{value:#.2g}"


def cells(trials: list[Trial]) -> list[str]:
    """The results of a row. Its first round only warms up, but its failures count."""

    def both(cell: Callable[[Trial], str]) -> str:
        return " / ".join(map(cell, trials))

    def micros(seconds: list[float]) -> str:
        return figure(statistics.median(seconds[1:]) * 1e6)

    ours = trials[0]
    ratio = syncs = latency = requests = ""
    if len(trials) == 2:
        ratios = [a / b for a, b in zip(ours.cpu[1:], trials[1].cpu[1:], strict=True)]
        spread = f"{figure(min(ratios))} to {figure(max(ratios))}"
        ratio = f"**{figure(statistics.median(ratios))}** ({spread})"
    if ours.case.disk:
        assert isinstance(ours.server, Gateway)
        syncs = figure(ours.server.syncs() / ours.total)
    if ours.case.transport == "http":
        latency = both(lambda trial: micros(trial.latency))
        requests = both(lambda trial: figure(statistics.median(trial.requests[1:])))
    return [
        both(lambda trial: micros(trial.cpu)),
        ratio,
        both(lambda trial: micros(trial.server_cpu)),
        both(lambda trial: micros(trial.elapsed)),
        both(lambda trial: f"{trial.connections:,}"),
        both(lambda trial: f"{trial.failures:,}"),
        syncs,
        latency,
        requests,
    ]


def raw_results(trial: Trial) -> dict[str, Any]:
    """One side's results for JSON, without the round that only warms up."""
    return {
        "cpu_us": [seconds * 1e6 for seconds in trial.cpu[1:]],
        "server_cpu_us": [seconds * 1e6 for seconds in trial.server_cpu[1:]],
        "elapsed_us": [seconds * 1e6 for seconds in trial.elapsed[1:]],
        "latency_us": [seconds * 1e6 for seconds in trial.latency[1:]],
        "requests": trial.requests[1:],
        "connections": trial.connections,
        "failures": trial.failures,
    }


@contextmanager
def measured(
    case: Case, data: dict[str, Any], folder: Path, options: argparse.Namespace
) -> Iterator[list[Trial]]:
    """Runs a row, and yields its sides, ours first, while their servers still run."""
    with tempfile.TemporaryDirectory(dir=folder) as own, ExitStack() as stack:
        scene = Scene(case, data, options.gateway.resolve(), Path(own), stack)
        sides = [case.ours] if options.without_peers else [case.ours, case.peer]
        trials = [Trial(side, scene) for side in sides]
        for number in range(1 + options.rounds):
            for trial in reversed(trials) if number % 2 else trials:
                trial.run_round()
        yield trials


def fitted(case: Case, size: int, scale: float) -> Case | None:
    """The case with its counts for this size, or None if the size is too large."""
    copies = HISTORY_LENGTH if case.kind == "history" else case.readers
    if case.at_once * copies * size > AT_ONCE_BYTES_MAX:
        return None
    round_bytes = HTTP_ROUND_BYTES if case.transport == "http" else ROUND_BYTES
    count = min(case.count, round_bytes // (copies * size))
    count = math.ceil(max(count, case.at_once) * scale)
    return dataclasses.replace(case, count=count, at_once=min(case.at_once, count))


def rows(options: argparse.Namespace) -> Iterator[tuple[Case, int, str]]:
    for case in CASES:
        if not re.search(options.only, case.name, re.IGNORECASE):
            continue
        if options.main and not case.main:
            continue
        inputs = [(size, shape) for size in options.size for shape in options.shape]
        # Presence has no messages, so one row is enough.
        for size, shape in [(1, "ascii")] if case.kind == "presence" else inputs:
            if row := fitted(case, size, options.scale):
                yield row, size, shape


def parse_options() -> argparse.Namespace:
    def size(text: str) -> int:
        return positive(re.sub("k$", "000", text))

    def positive(text: str) -> int:
        if int(text) < 1:
            raise ValueError
        return int(text)

    parser = argparse.ArgumentParser(
        prog="bench/interfaces/run",
        description=__doc__,
        formatter_class=argparse.ArgumentDefaultsHelpFormatter,
    )
    add = parser.add_argument
    add("--gateway", type=Path, default=ROOT / "target/release/oncewire", help="binary")
    add("--only", default="", metavar="PATTERN", help="a regex for the cases' names")
    add("--main", action="store_true", help="only the cases of docs/benchmarks.md")
    add("--rounds", type=positive, default=3, help="measured rounds, after a warm-up")
    add("--size", type=size, nargs="+", default=[100, 100_000], help="such as 100 900k")
    add("--shape", choices=SHAPES, nargs="+", default=["ascii"], help="of the data")
    add("--scale", type=float, default=1, help="multiplies the operations in a round")
    add("--without-peers", action="store_true", help="installs and runs no peer")
    add("--json", action="store_true", help="prints each round's figures, not a table")
    options = parser.parse_args()
    if not options.gateway.is_file():
        parser.error(f"{options.gateway} is missing. Run `cargo build --release`.")
    if options.scale <= 0:
        parser.error("--scale must be above 0")
    if not any(rows(options)):
        parser.error("no case fits --only and --size")
    return options


def print_row(*texts: str) -> None:
    print(f"| {' | '.join(texts)} |", flush=True)


def print_table(folder: Path, options: argparse.Namespace) -> bool:
    """Returns True if every row has its figures, and none of our calls has failed."""
    all_passed = True
    print("Figures are for one operation. A pair of figures is ours / the peer's.\n")
    print_row(*COLUMNS)
    print_row(*["---"] * len(COLUMNS))
    for case, size, shape in rows(options):
        try:
            with measured(case, SHAPES[shape](size), folder, options) as trials:
                results, passed = cells(trials), trials[0].failures == 0
        except (Failed, OncewireError, OSError) as error:
            results, passed = [f"FAILED: {error}"], False
        all_passed &= passed
        message = "" if case.kind == "presence" else f"{size:,} B, {shape}"
        peer = "" if options.without_peers else case.peer.name
        print_row(case.name, f"{case.at_once:,}", message, peer, *results)
    return all_passed


def print_json(folder: Path, options: argparse.Namespace) -> bool:
    """Like `print_table`, in the format that `oncewire-bench page` saves."""
    all_passed = True
    values = []
    for case, size, shape in rows(options):
        print(f"{case.name}, {size:,} B", file=sys.stderr)
        row: dict[str, Any] = {"case": case.name, "at_once": case.at_once}
        row |= {"bytes": size, "shape": shape, "peer": case.peer.name, "sides": []}
        try:
            with measured(case, SHAPES[shape](size), folder, options) as trials:
                row["sides"] = [raw_results(trial) for trial in trials]
                all_passed &= trials[0].failures == 0
        except (Failed, OncewireError, OSError) as error:
            print(f"FAILED: {error}", file=sys.stderr)
            all_passed = False
        values.append(row)
    print(json.dumps({"values": values}))
    return all_passed


def main() -> None:
    options = parse_options()
    if not options.without_peers:
        install_peers()
    with workspace() as folder:
        report = print_json if options.json else print_table
        sys.exit(0 if report(folder, options) else 1)


if __name__ == "__main__":
    main()
