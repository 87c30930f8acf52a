"""A proxy for WebSockets that can lose single frames."""

import contextlib
import json
import socket
import threading
import time

from support import _hang_up
from websockets.utils import apply_mask

TEXT_FRAME = 0x81


class Relay:
    """`loses(frame)` sees the JSON frames of both directions, and `frames` records them.

    If `answer(request_line)` returns bytes, the handshake gets those instead of the gateway.
    The gateway gets `rewrite(head)` in place of the handshake's head.
    A client's frame above `frame_bytes_max` is answered with the close code 1009.
    """

    def __init__(self, gateway):
        self.frames = []
        self.requests = []
        self.bytes_per_second = None
        self.frame_bytes_max = float("inf")
        self._sockets = []
        self.heal()
        self._gateway_port = int(gateway.endpoint.rpartition(":")[2])
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.endpoint = f"http://127.0.0.1:{self._listener.getsockname()[1]}"
        threading.Thread(target=self._accept, daemon=True).start()

    def seen(self, kind):
        return [frame for frame in self.frames if frame["type"] == kind]

    def lose(self, *kinds):
        self.loses = lambda frame: frame["type"] in kinds

    def cut(self):
        sockets, self._sockets = self._sockets, []
        for end in sockets:
            _hang_up(end)

    def go_offline(self):
        self.answer = lambda request_line: b""
        self.cut()

    def heal(self):
        self.go_offline()
        self.loses = lambda frame: False
        self.rewrite = lambda head: head
        self.answer = lambda request_line: None

    def close(self):
        _hang_up(self._listener)
        self.cut()

    def _accept(self):
        with contextlib.suppress(OSError):
            while True:
                client, _ = self._listener.accept()
                self._sockets.append(client)
                threading.Thread(target=self._serve, args=[client], daemon=True).start()

    def _serve(self, client):
        with contextlib.suppress(OSError), client.makefile("rb") as upstream:
            head = _read_head(upstream)
            request_line = head.partition(b"\r\n")[0].decode()
            self.requests.append(request_line)
            if (answer := self.answer(request_line)) is not None:
                client.sendall(answer)
            else:
                server = socket.create_connection(("127.0.0.1", self._gateway_port))
                server.sendall(self.rewrite(head))
                threading.Thread(
                    target=self._pass_down, args=[server, client], daemon=True
                ).start()
                self._pass_frames(upstream, client, server)
        _hang_up(client)

    def _pass_down(self, server, client):
        with contextlib.suppress(OSError), server.makefile("rb") as downstream:
            head = _read_head(downstream)
            client.sendall(head)
            if head.startswith(b"HTTP/1.1 101"):
                self._pass_frames(downstream, server, client)
            while body := downstream.read1():
                client.sendall(body)
        _hang_up(client)

    def _pass_frames(self, source, origin, target):
        with contextlib.suppress(OSError, ValueError):
            target.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            while len(head := source.read(2)) == 2:
                length = head[1] & 127
                extension = source.read({126: 2, 127: 8}.get(length, 0))
                mask = source.read(4 if head[1] & 128 else 0)
                payload = source.read(int.from_bytes(extension) or length)
                if mask and len(payload) > self.frame_bytes_max:
                    origin.sendall(b"\x88\x02" + (1009).to_bytes(2))
                    break
                text = apply_mask(payload, mask) if mask else payload
                if head[0] == TEXT_FRAME and text.startswith(b"{"):
                    frame = json.loads(text)
                    is_lost = self.loses(frame)
                    self.frames.append(frame)
                    if is_lost:
                        continue
                self._send(target, head + extension + mask + payload)
        _hang_up(target)

    def _send(self, target, data):
        while self.bytes_per_second and len(data) > 1000:
            target.sendall(data[:1000])
            data = data[1000:]
            time.sleep(1000 / self.bytes_per_second)
        target.sendall(data)


def _read_head(source):
    head = b""
    while not head.endswith(b"\r\n\r\n"):
        line = source.readline()
        if not line:
            raise ConnectionResetError
        head += line
    return head
