"""Earlier messages for the official clients, which know nothing of history."""

from support.clients import client_url

HISTORY = """
[hubs."chat"]
history = [{ groups = "lobby" }, { groups = "room.**" }]
"""


async def test_a_late_client_gets_earlier_messages_once_also_after_a_resume(
    start_gateway, proxies, connect
):
    gateway = start_gateway(toml=HISTORY)
    publisher = await connect(gateway)

    async def send(texts):
        for text in texts:
            for group in ["lobby", "room.1"]:
                await publisher.send(group, text)

    await send("12345")
    proxy = proxies.open(gateway)
    url = client_url(proxy.endpoint, groups=["room.1", "lobby"])
    late = await connect(proxy, url=url + "&oncewire_rewind=2")
    await send("6")
    await late.received("room.1", 3)
    proxy.strike("cut_fin")
    await send("7")
    assert await late.received("room.1", 4) == list("4567")
    assert await late.received("lobby", 4) == list("4567")
    assert len(late.connections) == 1
