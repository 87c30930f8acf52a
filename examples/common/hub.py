"""A client for one hub's REST API. It needs only the standard library, so you can copy it into your project."""

import base64
import contextlib
import hashlib
import hmac
import http.client
import json
import os
import threading
import time
import urllib.parse
import uuid

# The gateway remembers a request id for five minutes. A later retry could be executed a second time.
RETRY_SECONDS_MAX = 240
# Longer than a pull, which waits for up to 20 seconds.
RESPONSE_SECONDS_MAX = 30
# The gateway refuses a settlement with a longer reason.
REASON_BYTES_MAX = 1024


class Refused(Exception):
    """The gateway has refused a request, and a retry would not help."""


class Stale(Refused):
    """The lease has ended, so the message may be with another worker. The request had no effect."""


class Hub:
    def __init__(self, name, connection_string=None):
        """The connection string, `Endpoint=…;AccessKey=…;`, is read from ONCEWIRE_CONNECT unless it is given."""
        text = connection_string or os.environ["ONCEWIRE_CONNECT"]
        fields = dict(field.split("=", 1) for field in text.split(";") if field)
        self._url = f"{fields['Endpoint'].rstrip('/')}/api/hubs/{name}"
        self._key = fields["AccessKey"].encode()

    def publish(self, group, data, message_id):
        """Publishes JSON. Returns False if the hub has already published a message with this id."""
        path = f"groups/{urllib.parse.quote(group, safe='')}/:send"
        headers, _ = self._request("POST", path, data, {"x-webpubsub-metadata-oncewire-message-id": message_id})
        return headers.get("x-oncewire-duplicate") != "true"

    def transaction(self, messages=(), settle=()):
        """Publishes the messages and settles the deliveries, all or nothing."""
        self._request("POST", ":transaction", {"messages": list(messages), "settle": list(settle)})

    def put_subscription(self, name, settings):
        """Creates a subscription, or replaces its settings."""
        self._request("PUT", f"subscriptions/{name}", settings)

    def get(self, path):
        """Returns a resource, such as `subscriptions/NAME` or `audit`."""
        return self._request("GET", path)[1]

    def pull(self, subscription, wait_seconds=20):
        """Leases the next message. Returns None if none came in time."""
        _, page = self._request("POST", f"subscriptions/{subscription}/:pull?max=1&waitSeconds={wait_seconds}")
        return next(iter(page["value"]), None)

    def settle(self, message, outcome, reason=None):
        """The outcome is `complete`, `abandon`, `deadLetter` or `renew`. Raises Stale if the lease has ended."""
        delivery = message["delivery"]
        body = {"delivery": delivery["id"], "outcome": outcome}
        if reason:
            body["reason"] = reason.encode()[:REASON_BYTES_MAX].decode(errors="ignore")
        self._request("POST", f"subscriptions/{delivery['subscription']}/:settle", body)

    def complete(self, message, outputs):
        """Publishes the outputs if and only if it completes the message. Raises Stale if the lease has ended."""
        delivery = message["delivery"]
        settlement = {"subscription": delivery["subscription"], "delivery": delivery["id"], "outcome": "complete"}
        self.transaction(outputs, [settlement])

    @contextlib.contextmanager
    def renewing(self, message):
        """Keeps the lease for as long as the `with` block runs and this process lives."""
        finished = threading.Event()

        def renew():
            # If the lease is lost, the settlement after the block reports that.
            with contextlib.suppress(Stale):
                while not finished.wait(message["delivery"]["waitSeconds"] / 3):
                    self.settle(message, "renew")

        threading.Thread(target=renew, daemon=True).start()
        try:
            yield
        finally:
            finished.set()

    def _request(self, method, path, body=None, headers=None):
        """Retries until the outcome is known. All attempts have one request id, so only one takes effect."""
        headers = {"content-type": "application/json", "x-ms-client-request-id": str(uuid.uuid4()), **(headers or {})}
        payload = None if body is None else json.dumps(body).encode()
        deadline = time.monotonic() + RETRY_SECONDS_MAX
        while time.monotonic() < deadline:
            try:
                status, response_headers, text = self._attempt(method, f"{self._url}/{path}", payload, headers)
            except (OSError, http.client.HTTPException):
                time.sleep(0.2)
                continue
            if status < 300:
                return response_headers, json.loads(text) if text else None
            if status == 409 and json.loads(text)["code"] == "Error.Delivery.Stale":
                raise Stale(text)
            if status == 429:
                # Backpressure. Nothing was stored, so it is safe to wait for as long as it takes.
                deadline = time.monotonic() + RETRY_SECONDS_MAX
            elif status < 500:
                raise Refused(f"{method} {path}: {status} {text}")
            time.sleep(float(response_headers.get("retry-after", 0.2)))
        raise TimeoutError(f"{method} {path}: the outcome is unknown")

    def _attempt(self, method, url, payload, headers):
        parts = urllib.parse.urlsplit(url)
        connect = http.client.HTTPSConnection if parts.scheme == "https" else http.client.HTTPConnection
        with contextlib.closing(connect(parts.netloc, timeout=RESPONSE_SECONDS_MAX)) as connection:
            target = f"{parts.path}?{parts.query}" if parts.query else parts.path
            connection.request(method, target, payload, {**headers, "authorization": f"Bearer {self._token(url)}"})
            response = connection.getresponse()
            return response.status, response.headers, response.read().decode()

    def _token(self, url):
        """Returns a JSON web token for this URL, signed with the access key."""

        def encode(data):
            return base64.urlsafe_b64encode(data).rstrip(b"=")

        parts = [{"alg": "HS256", "typ": "JWT"}, {"aud": url, "exp": int(time.time()) + 60}]
        unsigned = b".".join(encode(json.dumps(part).encode()) for part in parts)
        return (unsigned + b"." + encode(hmac.digest(self._key, unsigned, hashlib.sha256))).decode()
