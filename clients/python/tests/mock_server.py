"""A server that stands in for a gateway, or for an outbound proxy."""

import contextlib
import socket
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

from support import _hang_up


class MockServer(ThreadingHTTPServer):
    """Accepts each request once `answers(path)` returns, or hangs up if that is False."""

    request_queue_size = 1024

    def __init__(self, tls=None):
        super().__init__(("127.0.0.1", 0), _Handler)
        if tls:
            self.socket = tls.wrap_socket(self.socket, server_side=True)
        self.answers = lambda path: True
        self.requests = []
        self.connections = []
        self.address = f"127.0.0.1:{self.server_port}"
        self.endpoint = f"{'https' if tls else 'http'}://{self.address}"
        self.connection_string = f"Endpoint={self.endpoint};AccessKey={'k' * 32}"
        threading.Thread(target=self.serve_forever, args=[0.02], daemon=True).start()

    def handle_error(self, *_):
        """Tests hang up on purpose."""

    def __exit__(self, *_):
        self.shutdown()
        self.server_close()


class _Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def handle(self):
        self.server.connections.append(self.connection)
        super().handle()

    def do_POST(self):
        self.rfile.read(int(self.headers.get("content-length", 0)))
        self.server.requests.append((self.path, self.headers))
        if self.server.answers(self.path) is False:
            self.close_connection = True
            return
        self.send_response(202)
        self.send_header("api-supported-versions", "1")
        self.send_header("content-length", "0")
        self.end_headers()

    do_PUT = do_POST

    def do_CONNECT(self):
        self.server.requests.append((self.path, self.headers))
        self.close_connection = True
        port = int(self.path.rpartition(":")[2])
        with socket.create_connection(("127.0.0.1", port)) as target:
            self.send_response(200)
            self.end_headers()
            _pass_both_ways(self.connection, target)

    def log_message(self, *_):
        pass


def _pass_both_ways(one, other):
    """It has one thread, because two threads can't share a TLS socket."""
    for end in (one, other):
        end.settimeout(0.01)
    while True:
        for source, target in [(one, other), (other, one)]:
            with contextlib.suppress(TimeoutError):
                data = source.recv(65536)
                if not data:
                    return _hang_up(target)
                target.sendall(data)
