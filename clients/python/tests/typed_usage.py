"""Checked by mypy, and never run. Each `type: ignore` marks a mistake that mypy must find."""

from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager
from typing import Any, assert_type

from oncewire_client import AsyncClient, AsyncHub, AsyncJob, Client, Hub, Job, Message


@contextmanager
def hook(job: Job) -> Iterator[None]:
    yield


@asynccontextmanager
async def async_hook(job: AsyncJob) -> AsyncIterator[None]:
    yield


def blocking(hub: Hub) -> None:
    def handle(job: Job) -> None:
        assert_type(job.stream("answers", ["a"], stream_id=job.key), bool)
        job.complete(Message("results", 1))
        job.complete("result")  # type: ignore[arg-type]

    assert_type(hub.client_url(user="ada"), str)
    hub.revoke_tokens("ada", issued_before=1.5)  # type: ignore[arg-type]
    assert_type(hub.publish("jobs", 1, message_id="a"), bool)
    assert_type(hub.publish("load", 1, latest=True, ttl_seconds=5), bool | None)
    hub.publish("load", 1, ttl_seconds="5")  # type: ignore[call-overload]
    hub.send_to_all(1, latest=True)  # type: ignore[call-arg]
    assert_type(hub.history_after("room"), Iterator[dict[str, Any]])
    hub.put_subscription("jobs", ["jobs"], ack_wait_seconds=5)
    hub.put_subscription("jobs", ["jobs"], ack_wait_seconds="5")  # type: ignore[arg-type]
    hub.put_subscription("jobs", ["jobs"], delay_seconds=5, ordered=True)
    hub.update_subscription("jobs", paused="yes")  # type: ignore[arg-type]
    hub.purge("jobs", "gone")  # type: ignore[arg-type]
    hub.work("jobs", handle, around=hook)
    hub.work("jobs", handle, around=async_hook)  # type: ignore[arg-type]
    hub.stream("answers", lambda: ["a"])


async def awaited(hub: AsyncHub) -> None:
    async def handle(job: AsyncJob) -> None:
        assert_type(await job.stream("answers", ["a"]), bool)

    assert_type(await hub.publish("jobs", 1), bool)
    assert_type(await hub.publish("load", 1, latest=True), bool | None)
    await hub.work("jobs", handle, around=async_hook)
    await hub.work("jobs", lambda job: None)  # type: ignore[arg-type, return-value]


async def clients(client: Client, awaited: AsyncClient) -> None:
    assert_type(client.publish("readings", 1, message_id="a"), bool)
    assert_type(client.publish("readings", 1, latest=True), bool | None)
    assert_type(await awaited.publish("readings", 1), bool)
    assert_type(await awaited.publish("readings", 1, latest=True), bool | None)
    assert_type(client.queued + awaited.queued, int)
    client.enqueue("readings", 1, metadata={"a": 1})  # type: ignore[dict-item]
    for command in client.group("commands", rewind=100):
        assert_type(command.key, str)
    async for message in awaited.messages():
        message.processed()  # type: ignore[unused-coroutine]
