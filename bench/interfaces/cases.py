"""The table of what is timed. Each case gives one row for each size and shape."""

from dataclasses import dataclass
from typing import Literal

Program = Literal["node", "chromium", "python", "send", "listen", "rest"]


@dataclass(frozen=True)
class Side:
    """A program that is timed. Its operation is a function in ours.js or ours.py, in a
    peer's file, or for "rest" a method of the server."""

    program: Program
    operation: str = ""
    server: Literal["gateway", "centrifugo", "redis"] = "gateway"
    name: str = ""


@dataclass(frozen=True)
class Case:
    name: str
    # Says what the runner must do around the program, and what it checks.
    kind: Literal["publish", "receive", "work", "history", "presence"]
    ours: Side
    peer: Side
    # The number of operations in a round, if the messages are small.
    count: int
    # Calls in flight, jobs in progress, or messages in a burst.
    at_once: int = 1
    # The SSE clients that get what is published, or that presence lists.
    readers: int = 1
    # Beside a peer that has no disk, the gateway normally has none either.
    disk: bool = False
    # docs/benchmarks.md shows the main cases. No two of them have the same name.
    main: bool = False
    # With "http", both clients do without WebSockets, and report latency and requests.
    transport: Literal["websocket", "http"] = "websocket"


HISTORY_LENGTH = 50

HUB = Side("node", "hubPublish")
HUB_MANY = Side("node", "hubPublishMany")
BLOCKING_HUB = Side("python", "hub_publish")
BLOCKING_HUB_MANY = Side("python", "hub_publish_many")
ASYNC_HUB = Side("python", "async_hub_publish")
ASYNC_HUB_MANY = Side("python", "async_hub_publish_many")

HTTP = Side("node", "httpPublish", "centrifugo", "node:http")
HTTP_BATCH = Side("node", "httpBatch", "centrifugo", "node:http, batches")
FETCH = Side("node", "fetchPublish", "centrifugo", "fetch")
BLOCKING_CENT = Side("python", "cent_publish", "centrifugo", "cent")
CENT = Side("python", "async_cent_publish", "centrifugo", "cent, asyncio")
CENT_BATCH = Side("python", "async_cent_batch", "centrifugo", "cent, batches")
PYTHON_PUBLISH = Side("python", "publish", "centrifugo", "centrifuge-python")
PYTHON_RECEIVE = Side("python", "receive", "centrifugo", "centrifuge-python")
NODE_BULLMQ = Side("node", "work", "redis", "BullMQ")
PYTHON_BULLMQ = Side("python", "work", "redis", "BullMQ")
REDIS_PIPE = Side("send", "", "redis", "redis-cli --pipe")
REDIS_SUBSCRIBE = Side("listen", "", "redis", "redis-cli subscribe")


def centrifuge(program: Program, operation: str) -> tuple[Side, Side]:
    return Side(program, operation), Side(
        program, operation, "centrifugo", "centrifuge"
    )


def rest(operation: str) -> tuple[Side, Side]:
    return Side("rest", operation), Side("rest", operation, "centrifugo", "Centrifugo")


# fmt: off
CASES = [
    Case("Node client: publish JSON", "publish", *centrifuge("node", "publishJson"), 2000, main=True),
    Case("Node client: publish JSON", "publish", *centrifuge("node", "publishJson"), 5000, 100),
    Case("Node client: publish bytes, protobuf", "publish", *centrifuge("node", "publishBytes"), 2000),
    Case("Node client: publish bytes, JSON", "publish", Side("node", "publishBase64"), centrifuge("node", "publishBytes")[1], 2000),
    Case("Node client: receive JSON", "receive", *centrifuge("node", "receiveJson"), 10_000, 100, main=True),
    Case("Node client: receive bytes, protobuf", "receive", *centrifuge("node", "receiveBytes"), 10_000, 100),
    Case("Chromium client: publish JSON", "publish", *centrifuge("chromium", "publishJson"), 1000, main=True),
    Case("Chromium client: publish bytes, protobuf", "publish", *centrifuge("chromium", "publishBytes"), 1000, main=True),
    Case("Chromium client: receive JSON", "receive", *centrifuge("chromium", "receiveJson"), 1000, main=True),
    Case("Chromium client: receive bytes, protobuf", "receive", *centrifuge("chromium", "receiveBytes"), 1000),

    Case("Node over HTTP: publish", "publish", *centrifuge("node", "publishJson"), 200, transport="http"),
    Case("Node over HTTP: publish", "publish", *centrifuge("node", "publishJson"), 500, 50, transport="http"),
    Case("Node over HTTP: receive", "receive", *centrifuge("node", "receiveJson"), 40, transport="http"),
    Case("Node over HTTP: receive", "receive", *centrifuge("node", "receiveJson"), 1000, 50, transport="http"),
    Case("Chromium over HTTP: publish", "publish", *centrifuge("chromium", "publishJson"), 100, transport="http"),
    Case("Chromium over HTTP: publish", "publish", *centrifuge("chromium", "publishJson"), 200, 50, transport="http"),
    Case("Chromium over HTTP: receive", "receive", *centrifuge("chromium", "receiveJson"), 40, transport="http"),
    Case("Chromium over HTTP: receive", "receive", *centrifuge("chromium", "receiveJson"), 1000, 50, transport="http"),

    Case("Python Client: publish", "publish", Side("python", "publish"), PYTHON_PUBLISH, 1000, main=True),
    Case("Python Client: receive", "receive", Side("python", "receive"), PYTHON_RECEIVE, 10_000, 100, main=True),
    Case("Python Client with a file: publish", "publish", Side("python", "publish_with_file"), PYTHON_PUBLISH, 500, main=True),
    Case("Python Client with a file: receive", "receive", Side("python", "receive_with_file"), PYTHON_RECEIVE, 5000, 100),
    Case("Python AsyncClient: publish", "publish", Side("python", "async_publish"), PYTHON_PUBLISH, 1000),
    Case("Python AsyncClient: publish", "publish", Side("python", "async_publish"), PYTHON_PUBLISH, 3000, 100, main=True),
    Case("Python AsyncClient: receive", "receive", Side("python", "async_receive"), PYTHON_RECEIVE, 10_000, 100),

    Case("Node Hub: publish", "publish", HUB, FETCH, 1000),
    Case("Node Hub: publish", "publish", HUB, HTTP, 1000, main=True),
    Case("Node Hub: publish", "publish", HUB, HTTP, 2000, 100),
    Case("Node Hub: publish", "publish", HUB, HTTP, 2000, 1000),
    Case("Node Hub: publish, disk", "publish", HUB, HTTP, 5000, 5000, disk=True),
    # In the cases of many messages, only a peer's single calls use `at_once`.
    Case("Node Hub: publishMany", "publish", HUB_MANY, CENT, 3000, 100),
    Case("Node Hub: publishMany", "publish", HUB_MANY, HTTP_BATCH, 10_000, main=True),

    Case("Python Hub: publish", "publish", BLOCKING_HUB, BLOCKING_CENT, 500, main=True),
    Case("Python Hub: publish", "publish", BLOCKING_HUB, BLOCKING_CENT, 500, 100),
    Case("Python Hub: publish_many", "publish", BLOCKING_HUB_MANY, CENT, 3000, 100),
    Case("Python AsyncHub: publish", "publish", ASYNC_HUB, CENT, 1000),
    Case("Python AsyncHub: publish", "publish", ASYNC_HUB, CENT, 2000, 100, main=True),
    Case("Python AsyncHub: publish", "publish", ASYNC_HUB, CENT, 2000, 1000),
    Case("Python AsyncHub: publish, disk", "publish", ASYNC_HUB, CENT, 3000, 3000, disk=True),
    Case("Python AsyncHub: publish_many", "publish", ASYNC_HUB_MANY, CENT_BATCH, 10_000),

    Case("Node worker", "work", Side("node", "work"), NODE_BULLMQ, 500, disk=True),
    Case("Node worker", "work", Side("node", "work"), NODE_BULLMQ, 3000, 50, disk=True, main=True),
    Case("Python Hub worker", "work", Side("python", "work"), PYTHON_BULLMQ, 300, disk=True),
    Case("Python Hub worker", "work", Side("python", "work"), PYTHON_BULLMQ, 1500, 50, disk=True, main=True),
    Case("Python AsyncHub worker", "work", Side("python", "async_work"), PYTHON_BULLMQ, 300, disk=True),
    Case("Python AsyncHub worker", "work", Side("python", "async_work"), PYTHON_BULLMQ, 1500, 50, disk=True),

    Case("REST: publish", "publish", *rest("publish"), 1000, main=True),
    Case("REST: publish, disk", "publish", *rest("publish"), 500, disk=True, main=True),
    Case(f"REST: history of {HISTORY_LENGTH}", "history", *rest("history"), 500, main=True),
    Case("REST: presence of 10", "presence", *rest("presence"), 500, readers=10),
    Case("REST: presence of 1,000", "presence", *rest("presence"), 50, readers=1000),
    Case("SSE: delivery to 50 readers", "publish", *rest("publish"), 200, readers=50, main=True),
    Case("SSE: delivery to 50 readers", "publish", *rest("publish"), 1000, 100, readers=50),

    # These commands are built on the Rust client, so they also stand for that client.
    Case("Command line: send", "publish", Side("send"), REDIS_PIPE, 100_000, disk=True, main=True),
    Case("Command line: listen", "receive", Side("listen"), REDIS_SUBSCRIBE, 10_000, 100, main=True),
]
# fmt: on
