"""The operations of cent, centrifuge-python and BullMQ."""

import json
import uuid
from typing import Any

import bullmq  # type: ignore[import-untyped]
import cent
import centrifuge  # type: ignore[import-untyped]
from driver import Inbox, Round, Task, drive, in_tasks, in_threads


async def connect(task: Task) -> Any:
    client = centrifuge.Client(task["url"], token=task["token"])
    await client.connect()
    return client


async def publish(task: Task) -> Round:
    client = await connect(task)
    return in_tasks(task, lambda: client.publish(task["group"], task["data"]))


async def receive(task: Task) -> Round:
    class Events(centrifuge.SubscriptionEventHandler):  # type: ignore[misc]
        async def on_publication(self, context: Any) -> None:
            inbox.add(context.pub.data)

    inbox = Inbox(task)
    client = await connect(task)
    await client.new_subscription(task["group"], Events()).subscribe()
    return inbox.run


def request(task: Task) -> dict[str, Any]:
    # With the key, a retry is as safe as ours.
    key = uuid.uuid4().hex
    return {"channel": task["group"], "data": task["data"], "idempotency_key": key}


async def cent_publish(task: Task) -> Round:
    client = cent.Client(task["api"], api_key=task["key"])
    return in_threads(task, lambda: client.publish(**request(task)))


async def async_cent_publish(task: Task) -> Round:
    client = cent.AsyncClient(task["api"], api_key=task["key"])
    return in_tasks(task, lambda: client.publish(**request(task)))


async def async_cent_batch(task: Task) -> Round:
    async def run(count: int) -> int:
        for first in range(0, count, length):
            batch = client.new_batch()
            for _ in range(min(length, count - first)):
                batch.publish(**request(task))
            await batch.send()
        return 0

    # These are the limits of our batches.
    length = max(1, min(100, 2**20 // len(json.dumps(task["data"]))))
    client = cent.AsyncClient(task["api"], api_key=task["key"])
    return run


async def work(task: Task) -> Round:
    async def handle(job: Any, _token: str) -> None:
        inbox.add(job.data)

    inbox = Inbox(task)
    options = {"connection": task["url"], "concurrency": task["atOnce"]}
    bullmq.Worker(task["group"], handle, options)
    return inbox.run


drive(globals())
