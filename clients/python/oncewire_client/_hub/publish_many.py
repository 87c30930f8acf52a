"""Publishes any number of messages in order, in batches that are sent one at a time."""

import dataclasses
from collections.abc import Callable, Iterable, Iterator
from http import HTTPStatus

from .._errors import OutcomeUnknown, PublishManyError, Refused
from .._message import (
    BINARY,
    JsonText,
    Message,
    encode_data,
    encode_envelope,
    to_json,
)
from .latest import Send
from .rest import Identity, OnAttempt, Rest

# The gateway's limit for a transaction, and its default limit for a body.
BATCH_MESSAGES_MAX = 100
BODY_BYTES_MAX = 2**20
BODY = b'{"separate":true,"messages":[%b]}'
BATCH_BYTES_MAX = BODY_BYTES_MAX - len(BODY)
# One message, or the size of the batch, can be the cause of these refusals.
HALVING_STATUSES = (
    HTTPStatus.BAD_REQUEST,
    HTTPStatus.CONFLICT,
    HTTPStatus.REQUEST_ENTITY_TOO_LARGE,
)


class Entry:
    """A copy of a message, because an iterator may change and yield one object again."""

    def __init__(self, message: Message) -> None:
        self._envelope = to_json(encode_envelope(message))
        data = message.data
        if isinstance(data, BINARY):
            data = bytes(data)
        elif not isinstance(data, str):
            data = JsonText(to_json(data))
        metadata = dict(message.metadata or {})
        self.message = dataclasses.replace(message, data=data, metadata=metadata)
        self._json: bytes | None = None
        length = len(data.content if isinstance(data, JsonText) else data)
        # A large message goes alone, so it needs no escapes and no base64.
        is_large = length > BATCH_BYTES_MAX // 2
        self.size = BATCH_BYTES_MAX if is_large else len(self.json()) + len(b",")

    def json(self) -> bytes:
        """Returns the message as a transaction has it."""
        if self._json is None:
            data = self.message.data
            if isinstance(data, JsonText):
                fields = b'{"dataType":"json","data":%b}' % data.content
            else:
                fields = to_json(encode_data(data))
            # This joins the two objects.
            self._json = b"%b,%b" % (self._envelope[:-1], fields[1:])
        return self._json


class BatchPublisher:
    """Serves one call of `publish_many`."""

    def __init__(self, rest: Rest, prepare_send: Callable[[Message], Send]) -> None:
        self._rest = rest
        self._prepare_send = prepare_send
        self._published = 0
        self._unknown = 0

    async def publish(self, messages: Iterable[Message]) -> int:
        batches = _batches(iter(messages))
        try:
            for batch in batches:
                await self._publish_batch(batch)
        except Exception as error:
            reason = f"{type(error).__name__}: {error}"
            raise PublishManyError(self._published, self._unknown, reason) from error
        return self._published

    async def _publish_batch(
        self, batch: list[Entry], inherited: Identity | None = None
    ) -> None:
        """The gateway does not remember a 413, so an unanswered attempt of such a batch
        may still run. The first half then inherits the batch's identity, with which only
        one of the two can run. Until that half is published, the batch is unknown.
        """
        identities: list[Identity | None] = []
        try:
            await self._send(batch, inherited, identities.append)
        except OutcomeUnknown:
            self._unknown = max(self._unknown, len(batch))
            raise
        except Refused as error:
            is_too_large = error.status == HTTPStatus.REQUEST_ENTITY_TOO_LARGE
            if inherited and (len(batch) == 1 or not is_too_large):
                raise OutcomeUnknown(f"a part of a repeated batch: {error}") from error
            if len(batch) == 1 or error.status not in HALVING_STATUSES:
                raise
            # Only an attempt that may have run passes its identity on to the next.
            if is_too_large and identities.count(identities[-1]) > 1:
                inherited = identities[-1]
                self._unknown = max(self._unknown, len(batch))
        else:
            self._published += len(batch)
            self._unknown = 0
            return
        half = len(batch) // 2
        await self._publish_batch(batch[:half], inherited)
        await self._publish_batch(batch[half:])

    async def _send(
        self, batch: list[Entry], identity: Identity | None, on_attempt: OnAttempt
    ) -> None:
        if len(batch) == 1 and (send := self._plain_send(batch[0].message)):
            await send(identity=identity, on_attempt=on_attempt)
            return
        body = BODY % b",".join(entry.json() for entry in batch)
        await self._rest.send(
            "POST", ":transaction", body, identity=identity, on_attempt=on_attempt
        )

    def _plain_send(self, message: Message) -> Send | None:
        """A plain send takes larger data than a transaction. But it can't carry all
        names and metadata, and the result is then None.
        """
        try:
            return self._prepare_send(message)
        except TypeError, ValueError:
            return None


def _batches(messages: Iterator[Message]) -> Iterator[list[Entry]]:
    """If a message or the iterator fails, this first yields the messages before."""
    batch: list[Entry] = []
    size = 0
    try:
        for message in messages:
            entry = Entry(message)
            if batch and size + entry.size > BATCH_BYTES_MAX:
                yield batch
                batch, size = [], 0
            batch.append(entry)
            size += entry.size
            if len(batch) == BATCH_MESSAGES_MAX or size >= BATCH_BYTES_MAX:
                yield batch
                batch, size = [], 0
    except Exception:
        if batch:
            yield batch
        raise
    if batch:
        yield batch
