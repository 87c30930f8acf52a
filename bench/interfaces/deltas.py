"""Measures the bytes and the CPU time of `latest` values as deltas, beside Centrifugo.

docs/benchmarks.md explains the method.
"""

import argparse
import base64
import hashlib
import json
import math
import re
import select
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path
from random import Random
from typing import Any

from cases import Case, Side
from feeds import FEEDS, Feed, Value
from runner import figure
from servers import Centrifugo, Command, Gateway, Scene, compact_json
from system import (
    PATIENCE_SECONDS,
    ROOT,
    Failed,
    cpu_seconds,
    install_centrifugo,
    process,
    workspace,
)

# This group has no history and no presence in the gateway.
GROUP = "feed"
# The pause after a value lets our client acknowledge each one, as on a real dashboard.
PAUSE_SECONDS = 0.035
# The servers take from this only that they need no disk.
CASE = Case("deltas", "receive", Side("node"), Side("node"), count=0)

# For each mode, and then for each quantity, the figure of each round.
Results = dict[str, dict[str, list[float]]]


@dataclass(frozen=True)
class Mode:
    name: str
    server: str
    protocol: str = "json"
    compression: bool = False
    deltas: bool = True


class FeedGateway(Gateway):
    def __init__(self, scene: Scene, mode: Mode) -> None:
        self.mode = mode
        super().__init__(scene)

    def command(self) -> Command:
        command = super().command()
        # The file ends with the hub's table.
        with Path(self.scene.folder, "oncewire.toml").open("a") as config:
            print("compression =", json.dumps(self.mode.compression), file=config)
            print("deltas =", json.dumps(self.mode.deltas), file=config)
        return command

    def access(self) -> dict[str, str]:
        roles = ["webpubsub.joinLeaveGroup"]
        return {"url": self.hub.client_url(roles=roles, groups=[GROUP])}

    def send(self, value: Value) -> None:
        self.hub.publish(GROUP, value, latest=True)


class FeedCentrifugo(Centrifugo):
    def __init__(self, scene: Scene, mode: Mode) -> None:
        self.mode = mode
        super().__init__(scene)

    def command(self) -> Command:
        command = super().command()
        file = Path(self.scene.folder, "centrifugo.json")
        config = json.loads(file.read_text())
        config["websocket"]["compression"] = self.mode.compression
        config["websocket"]["compression_level"] = 9
        # Its deltas need positioning, and so a history.
        config["channel"]["without_namespace"] = {
            "allow_subscribe_for_client": True,
            "allowed_delta_types": ["fossil"],
            "delta_publish": True,
            "force_positioning": True,
            "history_size": 1,
            "history_ttl": "1h",
        }
        file.write_text(json.dumps(config))
        return command

    def send(self, value: Value) -> None:
        if isinstance(value, bytes):
            text = base64.b64encode(value).decode()
            self._call("publish", channel=GROUP, b64data=text)
        else:
            self._call("publish", channel=GROUP, data=value)


class Trial:
    """A fresh server in one mode, and the program with its members."""

    def __init__(self, mode: Mode, feed: Feed, members: int, scene: Scene) -> None:
        self.mode = mode
        self.members = members
        kind = FeedGateway if mode.server == "gateway" else FeedCentrifugo
        self.server = kind(scene, mode)
        task = {"server": mode.server, "protocol": mode.protocol, "group": GROUP}
        task |= self.server.access()
        order = json.dumps(task | {"members": members, "isBinary": feed.is_binary})
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "bufsize": 0}
        script = scene.folder.parent / "deltas.js"
        # Node.js warns that `centrifuge` looks for `localStorage`.
        reader = process("node", "--no-warnings", script, order, **pipes)
        self.reader = scene.stack.enter_context(reader)
        self._read_line()
        self.results: dict[str, list[float]] = {}

    def _read_line(self) -> bytes:
        output = self.reader.stdout
        assert output
        is_ready = select.select([output], [], [], PATIENCE_SECONDS)[0]
        if not is_ready or not (line := output.readline()):
            raise Failed(f"{self.mode.name}: the reader does not answer")
        return line

    def deliver(self, value: Value) -> None:
        self.server.send(value)
        self._read_line()

    def _report(self) -> Any:
        assert self.reader.stdin
        self.reader.stdin.write(b"\n")
        return json.loads(self._read_line())

    def _cpu_us(self) -> dict[str, float]:
        return {
            "server_cpu_us": cpu_seconds(self.server.process.pid) * 1e6,
            "client_cpu_us": cpu_seconds(self.reader.pid) * 1e6,
        }

    def start_round(self) -> None:
        self._start = {"bytes": self._report()["bytes"], **self._cpu_us()}

    def end_round(self, digests: list[str]) -> None:
        end = self._cpu_us()
        report = self._report()
        if self.members == 1 and report["digests"] != digests:
            raise Failed(f"{self.mode.name}: a value has arrived with other data")
        if report["sockets"] != self.members:
            raise Failed(f"{self.mode.name}: a member has connected again")
        for quantity, total in (end | {"bytes": report["bytes"]}).items():
            each = (total - self._start[quantity]) / len(digests)
            self.results.setdefault(quantity, []).append(round(each, 1))


def modes(feed: Feed, members: int, with_peer: bool) -> Iterator[Mode]:
    # JSON would need base64 for binary data.
    protocols = ["protobuf"] if feed.is_binary else ["json", "protobuf"]
    yield Mode("whole", "gateway", protocols[0], deltas=False)
    yield Mode("deltas", "gateway", protocols[0])
    if members == 1:
        yield Mode("compression", "gateway", protocols[0], True, deltas=False)
    if with_peer and members == 1:
        for protocol in protocols:
            yield Mode(protocol, "centrifugo", protocol)
            yield Mode(f"{protocol}, compressed", "centrifugo", protocol, True)
    elif with_peer:
        yield Mode("json", "centrifugo")


def run_round(trials: list[Trial], snapshots: Iterator[Value], count: int) -> None:
    """Each value goes to all modes in turn, so a drift in speed affects them alike."""
    for trial in trials:
        trial.start_round()
    digests = []
    for _ in range(count):
        value = next(snapshots)
        content = value if isinstance(value, bytes) else compact_json(value)
        digests.append(hashlib.sha256(content).hexdigest())
        for trial in trials:
            trial.deliver(value)
        time.sleep(PAUSE_SECONDS)
    for trial in trials:
        trial.end_round(digests)


def measure(
    feed: Feed, members: int, folder: Path, options: argparse.Namespace
) -> dict[str, Any]:
    print(f"{feed.name}, to {members:,}", file=sys.stderr)
    count = math.ceil((feed.count if members == 1 else 15) * options.scale)
    with ExitStack() as stack:
        trials = []
        for mode in modes(feed, members, not options.without_peers):
            own = Path(tempfile.mkdtemp(dir=folder))
            scene = Scene(CASE, {}, options.gateway.resolve(), own, stack)
            trials.append(Trial(mode, feed, members, scene))
        snapshots = feed.snapshots(Random(options.seed))
        # The first round has the first value, which is whole, and only warms up.
        for _ in range(1 + options.rounds):
            run_round(trials, snapshots, count)
    row: dict[str, Any] = {"feed": feed.name, "members": members}
    row |= {"gateway": {}, "centrifugo": {}}
    for trial in trials:
        results = {name: rounds[1:] for name, rounds in trial.results.items()}
        row[trial.mode.server][trial.mode.name] = results
    return row


def best(results: Results, quantity: str) -> tuple[str, list[float]]:
    """The mode with the lowest figure, and its rounds. Without modes, both are empty."""
    figures = [(name, mode[quantity]) for name, mode in results.items()]
    return min(figures, key=lambda pair: statistics.mean(pair[1]), default=("", []))


def spread(rounds: list[float]) -> str:
    if not rounds:
        return ""
    extremes = f"{figure(min(rounds))} to {figure(max(rounds))}"
    return f"{figure(statistics.median(rounds))} ({extremes})"


def ratio(ours: list[float], others: list[float]) -> str:
    """Divides the figures of the same rounds. A loss is in bold."""
    if not others:
        return ""
    ratios = [a / b for a, b in zip(ours, others, strict=True)]
    text = f"{statistics.median(ratios):.2f} ({min(ratios):.2f} to {max(ratios):.2f})"
    return f"**{text}**" if statistics.median(ratios) > 1 else text


def table(headings: list[str], lines: list[list[str]]) -> str:
    rule = ["---"] + ["--:"] * (len(headings) - 1)
    return "\n".join(f"| {' | '.join(line)} |" for line in [headings, rule, *lines])


def bytes_table(rows: list[dict[str, Any]]) -> str:
    lines, ratios = [], []
    for row in rows:
        names = ["whole", "compression", "deltas"]
        ours = [statistics.mean(row["gateway"][name]["bytes"]) for name in names]
        mode, rounds = best(row["centrifugo"], "bytes")
        peer = ["", "", ""]
        if rounds:
            ratios.append(ours[-1] / statistics.mean(rounds))
            text = f"**{ratios[-1]:.3f}**" if ratios[-1] > 1 else f"{ratios[-1]:.3f}"
            peer = [figure(statistics.mean(rounds)), mode, text]
        lines.append([row["feed"], *map(figure, ours), *peer])
    if ratios:
        lines.append(["Mean", *[""] * 5, f"{statistics.mean(ratios):.3f}"])
    headings = ["Bytes for each value", "Whole", "`compression`", "`deltas`"]
    return table([*headings, "Centrifugo", "Its mode", "Ratio"], lines)


def cpu_table(title: str, quantity: str, rows: list[dict[str, Any]]) -> str:
    lines = []
    for row in rows:
        whole, deltas = (row["gateway"][name][quantity] for name in ["whole", "deltas"])
        _, peer = best(row["centrifugo"], quantity)
        times = map(spread, [whole, deltas, peer])
        lines.append([row["feed"], *times, ratio(deltas, whole), ratio(deltas, peer)])
    headings = [f"{title}, µs for each value", "Whole", "`deltas`", "Centrifugo"]
    return table([*headings, "Ratio to whole", "Ratio to Centrifugo"], lines)


def tables(rows: list[dict[str, Any]], members: int) -> str:
    single = [row for row in rows if row["members"] == 1]
    texts = [
        bytes_table(single),
        cpu_table("Server's CPU", "server_cpu_us", single),
        cpu_table("Client's CPU", "client_cpu_us", single),
    ]
    if crowds := [row for row in rows if row["members"] > 1]:
        title = f"Server's CPU with {members:,} members"
        texts.append(cpu_table(title, "server_cpu_us", crowds))
    return "\n\n".join(texts)


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="bench/deltas",
        description=__doc__,
        formatter_class=argparse.ArgumentDefaultsHelpFormatter,
    )
    add = parser.add_argument
    add("--gateway", type=Path, default=ROOT / "target/release/oncewire", help="binary")
    add("--only", default="", metavar="PATTERN", help="a regex for the feeds' names")
    add("--rounds", type=int, default=3, help="measured rounds, after a warm-up")
    add("--scale", type=float, default=1, help="multiplies the values in a round")
    add("--members", type=int, default=1000, help="of the fan-out; 1 leaves it out")
    add("--seed", type=int, default=1, help="of the feeds")
    add("--without-peers", action="store_true", help="installs and runs no Centrifugo")
    add("--json", action="store_true", help="also prints each round of each mode")
    options = parser.parse_args()
    if not options.gateway.is_file():
        parser.error(f"{options.gateway} is missing. Run `cargo build --release`.")
    if min(options.rounds, options.scale, options.members) <= 0:
        parser.error("--rounds, --scale and --members must be above 0")
    pattern = re.compile(options.only, re.IGNORECASE)
    options.feeds = [feed for feed in FEEDS if pattern.search(feed.name)]
    if not options.feeds:
        parser.error("no feed fits --only")
    return options


def main() -> None:
    options = parse_options()
    if not options.without_peers:
        install_centrifugo()
    runs = [(feed, 1) for feed in options.feeds]
    if options.members > 1:
        runs += [(feed, options.members) for feed in options.feeds if feed.fans_out]
    with workspace() as folder:
        rows = [measure(feed, members, folder, options) for feed, members in runs]
    text = tables(rows, options.members)
    # `oncewire-bench page` saves these values, and copies the tables into the page.
    values = {"rows": rows, "tables": text}
    print(json.dumps({"values": values}) if options.json else text)


if __name__ == "__main__":
    main()
