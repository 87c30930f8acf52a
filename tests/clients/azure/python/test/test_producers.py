"""Message ids and producer fencing with the official SDKs. `tests/clients/azure/js/test/retry_guard.test.js` covers the retry guard."""

import pytest
import requests
from azure.core.exceptions import HttpResponseError
from azure.messaging.webpubsubclient.models import SendMessageError
from support.clients import ALL_GROUPS, NO_RETRIES
from support.service import Service
from support.signing import Signed


async def test_a_message_id_is_published_once_by_each_new_server(
    start_gateway, connect, kind
):
    gateway = start_gateway()
    subscriber = await connect(gateway, token={"groups": ["g"]})

    async def send(message_id, text):
        service = Service(kind, gateway)
        try:
            headers = {"x-webpubsub-metadata-oncewire-message-id": message_id}
            await service.call(
                "send_to_group", "g", text, content_type="text/plain", headers=headers
            )
        finally:
            await service.close()

    await send("task-1", "first")
    await send("task-1", "first")
    with pytest.raises(HttpResponseError) as refused:
        await send("task-1", "other")
    assert refused.value.status_code == 409
    await send("task-2", "second")
    assert await subscriber.received("g", 2) == ["first", "second"]


async def test_a_replaced_producer_publishes_nothing(gateway, connect):
    async def start_producer():
        url = f"{gateway.endpoint}/api/hubs/chat/producers/billing/:fence?api-version=2024-12-01"
        producer = requests.post(url, auth=Signed(), timeout=60).json()["producer"]  # noqa: ASYNC210
        return await connect(
            gateway,
            token={"roles": [*ALL_GROUPS, f"oncewire.producer.{producer}"]},
            **NO_RETRIES,
        )

    subscriber = await connect(gateway, token={"groups": ["g"]})
    zombie = await start_producer()
    await zombie.send("g", "before")
    successor = await start_producer()
    with pytest.raises(SendMessageError) as refused:
        await zombie.send("g", "after")
    assert refused.value.error_detail.name == "Stale"
    await successor.send("g", "successor")
    assert await subscriber.received("g", 2) == ["before", "successor"]
