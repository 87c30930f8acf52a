"""The operations of Oncewire's Python package."""

import asyncio
import threading
from collections.abc import Iterator
from typing import Any

from driver import Inbox, Round, Task, drive, in_tasks, in_threads
from oncewire_client import AsyncClient, AsyncHub, Client, Hub, Message

# The event loop keeps only weak references to its tasks.
background: list[asyncio.Task[None]] = []


async def publish(task: Task, store: str = ":memory:") -> Round:
    client = Client(task["url"], store=store).__enter__()
    return in_threads(task, lambda: client.publish(task["group"], task["data"]))


async def publish_with_file(task: Task) -> Round:
    return await publish(task, "client.db")


async def receive(task: Task, store: str = ":memory:") -> Round:
    def read() -> None:
        with Client(task["url"], store=store) as client:
            for message in client.group(task["group"]):
                inbox.add(message.data)

    inbox = Inbox(task)
    threading.Thread(target=read).start()
    return inbox.run


async def receive_with_file(task: Task) -> Round:
    return await receive(task, "client.db")


async def async_publish(task: Task) -> Round:
    client = await AsyncClient(task["url"]).__aenter__()
    return in_tasks(task, lambda: client.publish(task["group"], task["data"]))


async def async_receive(task: Task) -> Round:
    async def read() -> None:
        async with AsyncClient(task["url"]) as client:
            async for message in client.group(task["group"]):
                inbox.add(message.data)

    inbox = Inbox(task)
    background.append(asyncio.create_task(read()))
    return inbox.run


async def hub_publish(task: Task) -> Round:
    hub = Hub("chat", task["connectionString"])
    return in_threads(task, lambda: hub.publish(task["group"], task["data"]))


async def async_hub_publish(task: Task) -> Round:
    hub = AsyncHub("chat", task["connectionString"])
    return in_tasks(task, lambda: hub.publish(task["group"], task["data"]))


def messages(task: Task, count: int) -> Iterator[Message]:
    return (Message(task["group"], task["data"]) for _ in range(count))


async def hub_publish_many(task: Task) -> Round:
    async def run(count: int) -> int:
        return count - hub.publish_many(messages(task, count))

    hub = Hub("chat", task["connectionString"])
    return run


async def async_hub_publish_many(task: Task) -> Round:
    async def run(count: int) -> int:
        return count - await hub.publish_many(messages(task, count))

    hub = AsyncHub("chat", task["connectionString"])
    return run


async def work(task: Task) -> Round:
    def run() -> None:
        hub.work(
            task["group"], lambda job: inbox.add(job.data), concurrency=task["atOnce"]
        )

    hub = Hub("chat", task["connectionString"])
    inbox = Inbox(task)
    threading.Thread(target=run).start()
    return inbox.run


async def async_work(task: Task) -> Round:
    async def handle(job: Any) -> None:
        inbox.add(job.data)

    hub = AsyncHub("chat", task["connectionString"])
    inbox = Inbox(task)
    worker = hub.work(task["group"], handle, concurrency=task["atOnce"])
    background.append(asyncio.create_task(worker))
    return inbox.run


drive(globals())
