"""The adapter of the Python client: `python.py CLASS [BUG...]`.

../README.md describes its protocol. BUG names a function of bugs.py.
"""

import asyncio
import json
import logging
import os
import sys
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import bugs
import oncewire_client
from oncewire_client import OutcomeUnknown, Refused, Unavailable

CLASS = sys.argv[1]
FEATURES = [
    "store",
    "queue",
    "restartHistory",
    "rightsHistory",
    "strictGaps",
    "skipsStreams",
    "badRoutes",
    "everyGap",
    "serverGroups",
    "reasons",
]
POLL_SECONDS = 0.05
REJOIN_SECONDS = 0.5


def report(event, **fields):
    fields = {name: value for name, value in fields.items() if value is not None}
    # One write, so that neither another thread nor a kill can split the line.
    os.write(1, f"{json.dumps({'event': event, **fields})}\n".encode())


async def call(method, *arguments):
    """Calls a method that blocks in `Client`, and is awaited in `AsyncClient`."""
    if CLASS == "Client":
        return await asyncio.to_thread(method, *arguments)
    return await method(*arguments)


async def next_command():
    line = await asyncio.to_thread(sys.stdin.readline)
    return json.loads(line) if line else {"do": "stop"}


def new_client(settings):
    def get_url():
        with urllib.request.urlopen(settings["route"], timeout=10) as response:
            return response.read().decode() or None

    async def get_url_async():
        return await asyncio.to_thread(get_url)

    # Without a store, `close` would give up what is queued.
    return getattr(oncewire_client, CLASS)(
        get_url if CLASS == "Client" else get_url_async,
        store=os.path.join(settings["directory"], "store.db"),
        retry_seconds=0.5,
        response_seconds=settings["responseTimeoutMs"] / 1000,
    )


class Adapter:
    def __init__(self, settings, tasks):
        self.client = new_client(settings)
        self.settings = settings
        self.tasks = tasks
        self.running = []
        # `publish` blocks, so these requests wait for each other.
        self.requests = asyncio.Queue()
        # By group, or None for direct messages. Set by the command `processed`.
        self.processed = {}

    def spawn(self, coroutine):
        task = self.tasks.create_task(coroutine)
        self.running.append(task)
        return task

    async def serve(self):
        self.spawn(self.watch_session())
        self.spawn(self.answer_requests())
        direct = self.client.messages(
            on_gap=lambda: report("gap", reason=direct.gap_reason)
        )
        self.spawn(self.pass_messages(direct, None))
        for group in self.settings["groups"] + self.settings.get("serverGroups", []):
            self.spawn(self.read(group))
        while (command := await next_command())["do"] != "stop":
            if command["do"] == "join":
                self.spawn(self.read(command["group"], command["id"]))
            elif command["do"] == "processed":
                self.processed[command.get("group")].set()
            else:
                self.requests.put_nowait(command)
        for task in self.running:
            task.cancel()
        await call(self.client.close)

    async def watch_session(self):
        reported = None
        while True:
            if self.client.is_connected and self.client.connection_id != reported:
                reported = self.client.connection_id
                report("session", connectionId=reported)
            await asyncio.sleep(POLL_SECONDS)

    async def answer_requests(self):
        while True:
            request = await self.requests.get()
            outcome = await getattr(self, request["do"])(request)
            report("outcome", id=request["id"], outcome=outcome)

    async def publish(self, request):
        try:
            if request.get("queue"):
                await call(self.client.enqueue, request["group"], request["text"])
                return "queued"
            await call(self.client.publish, request["group"], request["text"])
            return "acknowledged"
        except Refused as error:
            return error.code
        except Unavailable:
            return "Unavailable"
        except OutcomeUnknown:
            return "timedOut"

    async def flush(self, _):
        await call(self.client.flush)
        for message in await call(self.client.failed):
            is_refused = isinstance(message.error, Refused)
            outcome = message.error.code if is_refused else "unknown"
            report("outcome", text=message.data, outcome=outcome)
            await call(message.discard)
        return "acknowledged"

    async def read(self, group, join_id=None):
        while True:
            reader = self.open_reader(group)
            # It does not wait for the join, because it must read its store while offline.
            answer = None
            if join_id is not None:
                answer = self.spawn(self.answer_join(reader, join_id))
            with closing(reader):
                try:
                    await self.pass_messages(reader, group)
                except Refused as error:
                    logging.getLogger(__name__).info("%s is refused: %s", group, error)
                # A closed reader would not tell it the refusal.
                if answer:
                    await answer
            join_id = None
            await asyncio.sleep(REJOIN_SECONDS)

    def open_reader(self, group):
        def on_gap():
            error = "Removed" if reader.is_removed else None
            report("gap", group=group, error=error, reason=reader.gap_reason)

        reader = self.client.group(group, on_gap=on_gap)
        return reader

    async def answer_join(self, reader, join_id):
        try:
            await call(reader.joined)
            outcome = "acknowledged"
        except Refused as error:
            outcome = error.code
        report("outcome", id=join_id, outcome=outcome)

    async def pass_messages(self, reader, group):
        while True:
            message = await call(reader.get)
            self.processed[group] = asyncio.Event()
            report("message", group=group, text=message.data, key=message.key)
            if self.settings["isConsumer"]:
                await self.processed[group].wait()


async def main():
    # The default number of threads depends on the machine, and each reader takes one.
    asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(32))
    report("hello", features=FEATURES)
    settings = await next_command()
    try:
        async with asyncio.TaskGroup() as tasks:
            await Adapter(settings, tasks).serve()
    except Exception:
        logging.getLogger(__name__).exception("the adapter has failed")
        os._exit(1)
    # An orderly exit would wait for a thread that is calling the route.
    os._exit(0)


logging.basicConfig(level=logging.INFO)
for bug in sys.argv[2:]:
    getattr(bugs, bug)()
asyncio.run(main())
