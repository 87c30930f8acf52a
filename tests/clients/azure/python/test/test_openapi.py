"""The OpenAPI description that the gateway serves agrees with its table of operations, and with what it does."""

import json
import os
import re
import subprocess
import sys
from http import HTTPStatus
from pathlib import Path

import requests
import websocket
import yaml
from support.clients import client_url
from support.signing import Signed

SUITE = Path(__file__).parents[1]
SOURCE = SUITE.parents[3] / "src"

# Any operation can get these. The tests of OpenID Connect, proxies and limits cause them.
CAUSED_ELSEWHERE = {403, 429, 503}
# These get 409 if the store has lost messages, which the tests of the disk store cause.
READS_BACKLOG = ["listSubscriptionMessages", "replayDeadLetters"]
# This gets 409 at the limit of producers, which the core's tests reach.
ADDS_PRODUCER = "fenceProducer"


def described(gateway):
    """The operations below a hub by method and path, each with the names of its parameters by their place."""
    answer = requests.get(f"{gateway.endpoint}/api/openapi.yaml")
    assert answer.headers["content-type"] == "application/yaml"
    document = yaml.safe_load(answer.text)
    operations = {}
    del document["paths"]["/api/health"]
    for path, item in document["paths"].items():
        shared = item.pop("parameters")
        for method, operation in item.items():
            for reference in shared + operation.get("parameters", []):
                parameter = document["components"]["parameters"][
                    reference["$ref"].split("/")[-1]
                ]
                operation.setdefault(parameter["in"], []).append(parameter["name"])
            operations[method.upper(), path] = operation
    return operations


def test_the_description_equals_the_table_of_operations(gateway):
    rows = re.search(
        r"= &operations! \{\n(.*?)\n\};",
        (SOURCE / "rest/route.rs").read_text(),
        re.DOTALL,
    )[1]
    rights = dict(
        re.findall(
            r'Self::(\w+) => "(.*)"', (SOURCE / "identity/caller.rs").read_text()
        )
    )
    table = {}
    for row in rows.splitlines():
        method, pattern, _, right, done, parameters = row.rstrip(";").split(maxsplit=5)
        below_hub = re.sub(r"\{(user|connection)\}", r"{\1Id}", json.loads(pattern))
        path = "/api/hubs/{hub}/" + below_hub
        query = ["api-version", *json.loads(parameters)]
        table[method, path] = (
            re.findall(r"\{(\w+)\}", path),
            query,
            rights[right],
            HTTPStatus[done],
        )
    assert table == {
        key: (
            operation["path"],
            operation["query"],
            operation["x-right"],
            # The usual success is listed first.
            int(next(iter(operation["responses"]))),
        )
        for key, operation in described(gateway).items()
    }


def prepare_subscriptions(hub_url):
    """Creates the subscriptions `a` and `b` for the group `a`, with some messages. Returns the id of a lease from `a`."""
    for name in "ab":
        requests.put(
            f"{hub_url}/subscriptions/{name}",
            json={"groups": ["a"], "ackWaitSeconds": 3600},
            auth=Signed(),
        ).raise_for_status()
    for _ in range(10):
        requests.post(
            f"{hub_url}/groups/a/:send", json=1, auth=Signed()
        ).raise_for_status()
    return requests.post(f"{hub_url}/subscriptions/a/:pull", auth=Signed()).json()[
        "value"
    ][0]["delivery"]["id"]


def test_each_operation_gives_exactly_the_statuses_that_are_described(start_gateway):
    history = "".join(
        f'[[hubs.{hub}.history]]\ngroups = "a"\n'
        for hub in ["readGroupHistory", "addConnectionToGroup"]
    )
    presence = '[[hubs.listGroupPresence.presence]]\ngroups = "a"\n'
    gateway = start_gateway(toml=f"message_bytes_max = 200_000\n{history}{presence}")
    # One less than the most rules that a permission can have.
    roles = [f"webpubsub.sendToGroup.{group}" for group in ["a", *range(998)]]
    too_old = {
        "Repeatability-Request-ID": "r",
        "Repeatability-First-Sent": "Sat, 01 Jan 2000 00:00:00 GMT",
    }
    attempts = [
        # More groups than a connection can have.
        *({"group": group} for group in "abcd"),
        {"group": "none", "userId": "nobody", "connectionId": "none"},
        {"group": "none", "query": {"pendingSeconds": "1"}},
        {"query": {"api-version": "1"}},
        {"query": {"clientType": "MQTT"}},
        {"query": {"from": "0123456789abcdef.1", "rewind": "0123456789abcdef.1"}},
        {"auth": None},
        {"headers": too_old},
        {"headers": {"x-oncewire-producer": "p@0123456789abcdef.1"}},
        {"headers": {"content-type": "image/png"}},
        {"group": "long" * 30},
        {"padding": {"padding": "x" * 200_000}},
    ]
    for (method, path), operation in described(gateway).items():
        hub = operation["operationId"]
        # A revocation needs a rule only where a wider role allows the group.
        wider = ["webpubsub.sendToGroup"] if method == "DELETE" else []
        url = client_url(
            gateway.endpoint, hub, user_id="ann", groups=["a"], roles=roles + wider
        )
        socket = websocket.create_connection(
            url, subprotocols=["json.webpubsub.azure.v1"]
        )
        usual = json.loads(socket.recv()) | {
            "hub": hub,
            "group": "a",
            "permission": "sendToGroup",
            "auth": Signed(),
        }
        delivery = (
            prepare_subscriptions(f"{gateway.endpoint}/api/hubs/{hub}")
            if "{subscription}" in path
            else None
        )
        if hub in ["addConnectionToGroup", "addConnectionsToGroups", "addUserToGroup"]:
            # With "a", one less than the most groups that a connection can have.
            groups = {"groups": list(map(str, range(19_998)))}
            requests.post(
                f"{gateway.endpoint}/api/hubs/{hub}/:addToGroups",
                json=groups,
                auth=Signed(),
            ).raise_for_status()
        if hub == "cancelStream":
            requests.post(
                f"{gateway.endpoint}/api/hubs/{hub}/groups/a/streams/s/:append",
                json={"from": 1},
                auth=Signed(),
            ).raise_for_status()
        statuses = {409} if hub in [*READS_BACKLOG, ADDS_PRODUCER] else set()
        for attempt in (usual | changed for changed in attempts):
            group = attempt["group"]
            body = {
                "sendTransaction": {"messages": [{"all": True, "data": group}]},
                "putSubscription": {
                    "groups": [group],
                    "from": "0123456789abcdef.1" if group == "c" else "new",
                },
                "replayDeadLetters": {},
                "purgeMessages": {},
                "appendToStream": {
                    "from": 2 if group == "c" else 1,
                    "parts": [{"data": group}],
                },
                "settleDelivery": {
                    "subscription": group,
                    "delivery": delivery,
                    "outcome": "renew",
                },
            }.get(hub, {"groups": [group]})
            query = {
                "targetName": group,
                "state": "dead",
                "connectionId": attempt["connectionId"],
                **attempt.get("query", {}),
            }
            answer = requests.request(
                method,
                gateway.endpoint
                + path.format(name=group, subscription=group, streamId="s", **attempt),
                params={
                    name: value
                    for name, value in query.items()
                    if name in operation["query"]
                },
                json=body | attempt.get("padding", {})
                if "requestBody" in operation
                else None,
                headers=attempt.get("headers"),
                auth=attempt["auth"],
            )
            statuses.add(answer.status_code)
        socket.shutdown()
        assert statuses | CAUSED_ELSEWHERE == set(map(int, operation["responses"])), hub


def test_a_send_of_null_is_refused(gateway):
    """The schema can't say this, so schemathesis does not try it."""
    answer = requests.post(
        f"{gateway.endpoint}/api/hubs/chat/:send",
        data="null",
        headers={"content-type": "application/json"},
        auth=Signed(),
    )
    assert answer.status_code == 400


def test_schemathesis_finds_no_failures(start_gateway, tmp_path):
    """ONCEWIRE_SCHEMATHESIS adds arguments, such as `--max-examples 100` for a longer search."""
    # Most requests name a new hub.
    gateway = start_gateway(toml="hubs_max = 100000")
    command = [
        Path(sys.executable).with_name("schemathesis"),
        "--config-file",
        SUITE / "schemathesis.toml",
        "run",
    ]
    command += [f"{gateway.endpoint}/api/openapi.yaml", "--url", gateway.endpoint]
    command += os.environ.get("ONCEWIRE_SCHEMATHESIS", "").split()
    environment = os.environ | {"PYTHONPATH": str(SUITE), "PYTHONHASHSEED": "0"}
    subprocess.run(command, cwd=tmp_path, env=environment, check=True)
