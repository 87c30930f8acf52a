"""The program that world.js drives: `application.py FORM STORE ROUTE GROUP...`.

It reads the groups with the class FORM. Requests come on the standard input, and events
go to the standard output, one JSON object on each line. BUG names a function of bugs.py.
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
from oncewire_client import Closed, OutcomeUnknown, Refused, Unavailable

FORM, STORE, ROUTE, *GROUPS = sys.argv[1:]
POLL_SECONDS = 0.05
REJOIN_SECONDS = 0.5


def report(event, **fields):
    # One write, so that neither another thread nor a kill can split the line.
    os.write(1, f"{json.dumps({'event': event, **fields})}\n".encode())


def get_url():
    with urllib.request.urlopen(ROUTE, timeout=10) as response:
        return response.read().decode() or None


async def get_url_async():
    return await asyncio.to_thread(get_url)


async def call(method, *arguments):
    """Calls a method that blocks in `Client`, and is awaited in `AsyncClient`."""
    if FORM == "Client":
        return await asyncio.to_thread(method, *arguments)
    return await method(*arguments)


def name_of(error):
    return error.code if isinstance(error, Refused) else type(error).__name__


class Application:
    def __init__(self, client):
        self.client = client
        self.hangs_at = None

    async def serve(self):
        """Answers requests, one at a time, until the input ends."""
        while line := await asyncio.to_thread(sys.stdin.readline):
            name, *arguments = json.loads(line)
            report("answer", value=await getattr(self, name)(*arguments))

    async def enqueue(self, group, data):
        await call(self.client.enqueue, group, data)
        return "queued"

    async def publish(self, group, data):
        try:
            await call(self.client.publish, group, data)
        except (OutcomeUnknown, Refused, Unavailable) as error:
            return name_of(error)
        return "acknowledged"

    async def flush(self):
        """Returns the errors of the failed messages, by id."""
        await call(self.client.flush)
        failed = await call(self.client.failed)
        return {message.data["id"]: name_of(message.error) for message in failed}

    async def hang(self, where):
        self.hangs_at = where

    async def watch_session(self):
        reported = None
        while True:
            if self.client.connection_id != reported:
                reported = self.client.connection_id
                report("session", connectionId=reported)
            await asyncio.sleep(POLL_SECONDS)

    async def read(self, group):
        while True:
            try:
                await self._read_until_refused(group)
            except Refused:
                report("refused", group=group)
                await asyncio.sleep(REJOIN_SECONDS)
            except Closed:
                return

    async def _read_until_refused(self, group):
        reader = self.client.group(group, on_gap=lambda: report("gap", group=group))
        with closing(reader):
            # Later runs must also read what is stored while they are offline.
            if os.environ["IS_FIRST_RUN"]:
                await call(reader.joined)
                report("ready", group=group)
            while True:
                message = await call(reader.get)
                await self._pass("before", group)
                report("message", group=group, id=message.data["id"], key=message.key)
                await self._pass("after", group)

    async def _pass(self, where, group):
        if self.hangs_at == where:
            report("hanging", group=group)
        while self.hangs_at == where:
            await asyncio.sleep(POLL_SECONDS)


async def main():
    # The default number of threads depends on the machine, and each reader takes one.
    asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(32))
    client = getattr(oncewire_client, FORM)(
        get_url if FORM == "Client" else get_url_async,
        store=STORE,
        retry_seconds=0.5,
        response_seconds=0.5,
    )
    application = Application(client)
    try:
        async with asyncio.TaskGroup() as tasks:
            lasting = [tasks.create_task(application.read(name)) for name in GROUPS]
            lasting.append(tasks.create_task(application.watch_session()))
            await application.serve()
            await call(client.close)
            for task in lasting:
                task.cancel()
    except Exception:
        logging.getLogger(__name__).exception("the application has failed")
        # An orderly exit would wait for the thread that reads the input.
        os._exit(1)


logging.basicConfig(level=logging.INFO)
if bug := os.environ["BUG"]:
    getattr(bugs, bug)()
asyncio.run(main())
