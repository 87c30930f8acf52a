"""Made-up feeds for deltas.py. Each is an endless series of snapshots."""

import itertools
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial
from random import Random
from typing import Any

Value = dict[str, Any] | bytes

START_MS = 1_800_000_000_000
WORDS = ["oak", "brass", "silver", "glass", "clock", "chair", "lamp", "vase", "desk"]


def price(amount: float) -> float:
    """Python would write 12.0 where JavaScript writes 12, which would fail the check."""
    rounded = round(amount, 2)
    return int(rounded) if rounded.is_integer() else rounded


def ticker(random: Random) -> Iterator[Value]:
    """Each price and each volume changes every time."""
    symbols = ["ACME", "BOLT", "CORE", "DUNE", "ECHO", "FERN", "GLOW"]
    quotes: list[dict[str, Any]] = [
        {"symbol": symbol, "price": random.uniform(20, 900), "volume": 10_000}
        for symbol in symbols
    ]
    for now in itertools.count(START_MS, 200):
        for quote in quotes:
            quote["price"] = price(quote["price"] + random.uniform(-0.5, 0.5))
            quote["volume"] += random.randint(1, 500)
        yield {"time": now, "quotes": quotes}


def match(random: Random) -> Iterator[Value]:
    """A new event pushes out the oldest of 20."""

    def event(number: int) -> dict[str, Any]:
        return {
            "id": number,
            "type": random.choice(["pass", "shot", "foul", "corner", "tackle"]),
            "team": random.choice(["home", "away"]),
            "player": random.randint(1, 23),
        }

    events = [event(number) for number in range(100, 120)]
    teams = {"home": "Northbridge United", "away": "Eastport Rovers"}
    about = {"venue": "Riverside Park", "status": "second half", "score": [2, 1]}
    for number in itertools.count(120):
        events = [*events[1:], event(number)]
        yield {"match": 4711, **teams, **about, "clock": number * 7, "events": events}


def table(
    random: Random, length: int, changed: float, shuffled: bool = False
) -> Iterator[Value]:
    """The lots of an auction. The share `changed` of them gets a bid each time."""
    rows: list[dict[str, Any]] = [
        {
            "id": 10_000 + number,
            "title": " ".join(random.sample(WORDS, 2)),
            "price": price(random.uniform(10, 9000)),
            "bids": random.randint(0, 99),
            "seller": random.randint(1, 999),
        }
        for number in range(length)
    ]
    for now in itertools.count(START_MS, 200):
        for row in random.sample(rows, round(length * changed)):
            row["price"] = price(row["price"] + random.uniform(0.5, 20))
            row["bids"] += 1
        if shuffled:
            random.shuffle(rows)
        yield {"time": now, "rows": rows}


def noise(random: Random) -> Iterator[Value]:
    while True:
        yield random.randbytes(20_000)


@dataclass(frozen=True)
class Feed:
    name: str
    # A snapshot is valid only until the next one is taken.
    snapshots: Callable[[Random], Iterator[Value]]
    # The number of values in a round.
    count: int = 50
    # Whether the feed also runs with many members.
    fans_out: bool = False
    is_binary: bool = False


FEEDS = [
    Feed("A ticker", ticker, fans_out=True),
    Feed("A match, with one new event", match),
    Feed("300 rows, 1 % change", partial(table, length=300, changed=0.01)),
    Feed("300 rows, 10 %", partial(table, length=300, changed=0.1), fans_out=True),
    Feed("300 rows, all", partial(table, length=300, changed=1)),
    Feed("1,500 rows, 1 %", partial(table, length=1500, changed=0.01), count=25),
    Feed("Random bytes", noise, is_binary=True),
    Feed("300 rows, reordered", partial(table, length=300, changed=0, shuffled=True)),
    Feed("900 kB, 1 %", partial(table, length=12_200, changed=0.01), count=8),
]
