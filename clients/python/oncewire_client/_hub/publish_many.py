"""Publishes any number of messages in order, in batches that are sent one at a time."""

import dataclasses
import functools
from collections.abc import Awaitable, Callable, Iterable, Iterator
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
from .rest import Identity, Rest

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
# No connection has this id, so a DELETE does nothing but use up its identity.
IDLE_PATH = "groups/none/connections/none"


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

    async def _publish_batch(self, batch: list[Entry]) -> None:
        try:
            await self._send(batch)
        except OutcomeUnknown:
            self._unknown = len(batch)
            raise
        except Refused as error:
            if len(batch) == 1 or error.status not in HALVING_STATUSES:
                raise
        else:
            self._published += len(batch)
            return
        half = len(batch) // 2
        await self._publish_batch(batch[:half])
        await self._publish_batch(batch[half:])

    async def _send(self, batch: list[Entry]) -> None:
        send = self._plain_send(batch[0].message) if len(batch) == 1 else None
        if send is None:
            body = BODY % b",".join(entry.json() for entry in batch)
            send = functools.partial(self._rest.send, "POST", ":transaction", body)
        identities: list[Identity | None] = []
        try:
            await send(on_attempt=identities.append)
        except Refused as error:
            # Only an attempt that may have run passes its identity on to the next.
            is_in_doubt = identities.count(identities[-1]) > 1
            if not is_in_doubt or error.status not in HALVING_STATUSES:
                raise
            await self._confirm_refusal(send, identities[-1], error)

    async def _confirm_refusal(
        self, send: Send, identity: Identity | None, refusal: Refused
    ) -> None:
        """A gateway may refuse a batch without looking at its identity, so an unanswered
        attempt could be published besides the halves. Raises `refusal` once that is
        impossible, and returns if the batch is published.
        """
        if await _is_accepted(self._rest.send("DELETE", IDLE_PATH, identity=identity)):
            raise refusal
        # An attempt has used the identity, so a retry gets that attempt's response.
        if not await _is_accepted(send(identity=identity)):
            text = f"an unanswered attempt may have run before this refusal: {refusal}"
            raise OutcomeUnknown(text) from refusal

    def _plain_send(self, message: Message) -> Send | None:
        """A plain send takes larger data than a transaction. But it can't carry all
        names and metadata, and the result is then None.
        """
        try:
            return self._prepare_send(message)
        except TypeError, ValueError:
            return None


async def _is_accepted(sending: Awaitable[object]) -> bool:
    try:
        await sending
    except Refused:
        return False
    return True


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
