"""Send and receive real-time messages from Python, through an Oncewire gateway.

Oncewire is a self-hosted WebSocket pub/sub server, which we call the *gateway*. This
package has two clients for the gateway. Each client has a blocking form, and a form for
asyncio.

| Your program | Blocking | asyncio |
|---|---|---|
| A back end or worker, which has the gateway's access key | `Hub` | `AsyncHub` |
| A device or tool, which must not have the access key | `Client` | `AsyncClient` |

This back end creates a URL with which Ada's browser can connect. It also publishes a
message to everybody who is in the group `lobby` at that moment:

```python
from oncewire_client import Hub

# The environment variable ONCEWIRE_CONNECT has the address and the access key.
hub = Hub("chat")
print(hub.client_url(user="ada", groups=["lobby"]))
hub.publish("lobby", {"text": "Hello"})
```

## Words in this reference

- A *hub* is your application's namespace on the gateway.
- A *group* is a channel or room. Its members get the messages that are published to it.
- A *session* is a client's connection, which survives reconnects. Its id is the
  *connection id*.
- A *role* is a permission of a client, such as the permission to join a group.
- A group's *history* is the recent messages that the gateway keeps, if you have turned
  that on. A *position* is a bookmark in the history.
- A *subscription* is a job queue. It collects the messages of some groups, and gives
  each one to a worker as a *job*.
- A *stream* is a message that is sent piece by piece, such as an AI model's answer.

In the examples, `hub`, `job`, `client` and `reader` are objects of the classes with
those names. In an example with `await`, they are the forms for asyncio.

The package logs to the logger `oncewire_client`. For its errors, start at
`OncewireError`.
"""

from ._client.api import AsyncClient, AsyncFailedMessage, Client, FailedMessage
from ._client.reader import AsyncReader, AsyncReceivedMessage, Reader, ReceivedMessage
from ._errors import (
    AccessDenied,
    Closed,
    Compacted,
    LeaseLost,
    NotFound,
    OncewireError,
    OutcomeUnknown,
    PayloadMismatch,
    PublishManyError,
    QueueFull,
    Refused,
    StoreError,
    StreamEnded,
    Unauthorized,
    Unavailable,
    WorkerStuck,
)
from ._hub.api import AsyncHub, Hub
from ._hub.job import AsyncJob, Job
from ._hub.operations import SubscriptionSettings
from ._message import Message, stream_texts

__docformat__ = "markdown"

# The API reference has this order.
__all__ = [  # noqa: RUF022
    "Hub",
    "Job",
    "Message",
    "SubscriptionSettings",
    "stream_texts",
    "Client",
    "Reader",
    "ReceivedMessage",
    "FailedMessage",
    "AsyncHub",
    "AsyncJob",
    "AsyncClient",
    "AsyncReader",
    "AsyncReceivedMessage",
    "AsyncFailedMessage",
    "OncewireError",
    "Unavailable",
    "OutcomeUnknown",
    "PublishManyError",
    "Refused",
    "Unauthorized",
    "NotFound",
    "PayloadMismatch",
    "Compacted",
    "LeaseLost",
    "StreamEnded",
    "WorkerStuck",
    "AccessDenied",
    "QueueFull",
    "StoreError",
    "Closed",
]
