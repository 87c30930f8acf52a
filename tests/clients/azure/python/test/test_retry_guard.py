"""The retry guard's period must outlast the time for which the synchronous client may wait before it retries."""

import asyncio

import pytest
from support.clients import until
from support.proxy import DOWN

HUBS = """
[hubs."short"]
retry_guard_seconds = 10

[hubs."long"]
retry_guard_seconds = 60
"""

SDK_DEFAULTS = {"ack_timeout": 30.0, "start_timeout": 30.0}


async def start_failing_server(proxy, gateway):
    """Takes the proxy's next connection, and closes it unanswered when a frame follows the handshake request.

    This imitates a load balancer that waits in vain for a gateway.
    """

    async def serve(reader, writer):
        await reader.readuntil(b"\r\n\r\n")
        await reader.read(1)
        proxy.ask("upstream", upstream=gateway.address)
        writer.close()

    server = await asyncio.start_server(serve, "127.0.0.1")
    port = server.sockets[0].getsockname()[1]
    proxy.ask("upstream", upstream=f"127.0.0.1:{port}")
    return server


async def publish_with_a_late_retry(gateway, proxy, connect, hub):
    """Loses a publish's ack, and then its first retry. Returns what a member receives."""
    member = await connect(
        gateway, token={"hub": hub, "groups": ["g"]}, of_kind="async"
    )
    client = await connect(proxy, token={"hub": hub}, **SDK_DEFAULTS)
    await client.connected(1)
    proxy.stall(DOWN)
    publish = asyncio.create_task(client.send("g", "hello"))
    await member.received("g", 1)
    async with await start_failing_server(proxy, gateway):
        proxy.strike("cut_rst")
        proxy.resume(DOWN)
        await publish
    await member.send("g", "end")
    await until("the last message", lambda: "end" in member.texts("g"))
    assert len(client.connections) == 1
    return member.texts("g")


@pytest.mark.parametrize("kind", ["sync"])
async def test_a_retry_after_the_ack_timeout_needs_a_longer_period(
    start_gateway, proxies, connect
):
    gateway = start_gateway(toml=HUBS)
    short, long = await asyncio.gather(
        publish_with_a_late_retry(gateway, proxies.open(gateway), connect, "short"),
        publish_with_a_late_retry(gateway, proxies.open(gateway), connect, "long"),
    )
    assert short == ["hello", "hello", "end"]
    assert long == ["hello", "end"]
