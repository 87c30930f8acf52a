"""The package's own JWTs, with PyJWT as the judge."""

import sys

import jwt
import pytest
from oncewire_client._client.wire import ClientUrl
from oncewire_client._tokens import read_claims, sign_token

KEY = "an access key with ü that has enough bytes"

PROGRAM = """
import asyncio
from oncewire_client import AsyncClient, AsyncHub, Client, Hub

with Hub("chat") as hub:
    url = hub.client_url(roles=["webpubsub.sendToGroup"])
    hub.publish("room.a", 1)
with Client(url, store="device.db") as client:
    client.publish("room.a", 2)

async def main():
    async with AsyncHub("chat") as hub, AsyncClient(url) as client:
        await hub.publish("room.a", 3)
        await client.publish("room.a", 4)

asyncio.run(main())
"""


def test_a_program_runs_without_any_warning(gateway, run):
    program = run(
        *(sys.executable, "-Werror", "-c", PROGRAM),
        ONCEWIRE_CONNECT=gateway.connection_string,
    )
    assert (program.wait(), program.lines) == (0, [])


@pytest.mark.parametrize("user", ["a", "ab", "abc", "Zoë ???>>>"])
def test_tokens_agree_with_pyjwt(user):
    claims = {"sub": user, "role": ["a"]}
    key = jwt.Key.load(KEY, "HS256")
    assert jwt.decode(sign_token(claims, KEY), key, ["HS256"]) == claims
    assert read_claims(jwt.encode(claims, key, "HS256")) == claims


@pytest.mark.parametrize(
    "token", ["", "e30", "e30.e30", "e30.e.x", "e30.W10.x", "e30.__8.x", "e30.é30.x"]
)
def test_a_url_with_a_broken_token_is_invalid(token):
    with pytest.raises(ValueError, match="not a whole JWT"):
        ClientUrl(f"ws://127.0.0.1/client/hubs/chat?access_token={token}")
