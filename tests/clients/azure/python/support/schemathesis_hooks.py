"""Hooks for what the OpenAPI description can't express: request signing and valid values."""

from email.utils import formatdate
from itertools import count

import schemathesis
from hypothesis import strategies

from .signing import Signed

schemathesis.auth.set_from_requests(Signed())

quoted = strategies.text(max_size=20).map(
    lambda text: "'" + text.replace("'", "''") + "'"
)
forms = strategies.sampled_from(
    [
        "userId eq {}",
        "connectionId ne {}",
        "not ({} in groups)",
        "startswith(userId, {})",
    ]
)
schemathesis.openapi.format("filter", strategies.builds(str.format, forms, quoted))
schemathesis.openapi.format(
    "group-pattern", strategies.from_regex(r"[a-z.?]{1,20}\*{0,2}", fullmatch=True)
)

PAST = "2026-01-01T00:00:00Z"

request_numbers = count()


@schemathesis.hook
def before_call(context, case, kwargs):
    # The headers of a repeatable request come together, with an unused id and a recent time.
    if any(
        name.startswith("Repeatability") and value
        for name, value in case.headers.items()
    ):
        case.headers["Repeatability-Request-ID"] = str(next(request_numbers))
        case.headers["Repeatability-First-Sent"] = formatdate(usegmt=True)
    if case.path.endswith(":pull") and case.meta.generation.mode.is_positive:
        case.query["waitSeconds"] = 1
    # An empty filter counts as none, but schemathesis takes it for a violation of the format.
    if case.query.get("filter") == "" and not case.meta.generation.mode.is_positive:
        case.query["filter"] = "("
    # Only the gateway can make a continuation token, a producer epoch or a position.
    if case.meta.generation.mode.is_positive:
        case.query.pop("continuationToken", None)
        # A page of history has one start.
        for name in [name for name in ("from", "since", "last") if name in case.query][
            1:
        ]:
            del case.query[name]
        if "last" not in case.query:
            case.query.pop("before", None)
        # Only waiting messages can be purged by their group.
        if case.path.endswith(":purge") and "group" in case.query:
            case.query["state"] = "waiting"
        # Only dead letters can be purged by their keys.
        if case.path.endswith(":purge") and case.query["state"] != "dead":
            case.body = {}
        # It may not be far ahead of the gateway's clock.
        if case.query.get("issuedBefore", "") > PAST:
            case.query["issuedBefore"] = PAST
        if "x-oncewire-producer" in case.headers:
            case.headers["x-oncewire-producer"] = "p@0123456789abcdef.1"
        # A schema that excludes `null` from any JSON would be a union, which generators don't send correctly.
        if case.path.endswith(":send") and case.body is None:
            case.body = False
        # These limits count bytes, and the description counts characters.
        if "worker" in case.query:
            case.query["worker"] = case.query["worker"][:32]
        if case.path.endswith((":settle", ":transaction")):
            for settlement in [case.body, *(case.body.get("settle") or [])]:
                if settlement.get("reason"):
                    settlement["reason"] = settlement["reason"][:256]
        if len(case.path_parameters.get("streamId", "")) > 64:
            case.path_parameters["streamId"] = "s"
        if case.path.endswith(":append"):
            # Parts need a number, a stream has one end, and only the gateway can make a lease.
            case.body["parts"] = [
                part | {"data": "AP8="} for part in case.body.get("parts") or []
            ]
            case.body |= {
                "from": 1,
                "metadata": {"k": "v"},
                "subscription": None,
                "delivery": None,
            }
            if case.body.get("error"):
                case.body["end"] = False
        if case.path.endswith(":transaction"):
            # It needs at least one part, and may settle a delivery only once.
            case.body["messages"] = [
                consistent(message) for message in case.body.get("messages") or [{}]
            ]
            case.body["settle"] = list(
                {
                    part["delivery"]: part for part in case.body.get("settle") or []
                }.values()
            )
        if case.path.endswith("{subscription}") and case.method in ("PUT", "PATCH"):
            # Its limit depends on the store.
            if case.body.get("backlogBytesMax"):
                case.body["backlogBytesMax"] = min(
                    case.body["backlogBytesMax"], 1 << 20
                )
            # It must be below the retention, which is at least 60.
            if case.body.get("delaySeconds"):
                case.body["delaySeconds"] = min(case.body["delaySeconds"], 59)
            if case.body.get("from") not in (None, "new"):
                case.body["from"] = "first"


def consistent(message):
    """A transaction's message with exactly one receiver, valid metadata, and data that fits every data type."""
    message = message | {"all": True}
    extra_receivers = [
        name for name in ("group", "user", "connection", "all") if name in message
    ][1:]
    return {
        name: value for name, value in message.items() if name not in extra_receivers
    } | {"data": "AP8=", "metadata": {"k": "v"}}
