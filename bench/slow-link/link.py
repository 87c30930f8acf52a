"""A TCP relay with a limited rate and a delay. Stop its process to stall the link.

Usage: link.py HOST:PORT BITS_PER_SECOND ROUND_TRIP_MS. It prints the port on which it listens.

Node.js can't set a TCP socket's receive buffer. With the kernel's default, the relay would
hold many seconds of data that a real link leaves in the sender.
"""

import contextlib
import queue
import socket
import sys
import threading
import time

RECEIVE_BUFFER_BYTES = 8 * 1024
# Loopback's segments of 64 KiB would not fit into that buffer, and would inflate the sender's.
SEGMENT_BYTES = 1400
PIECES_PER_SECOND = 50

# When each piece is due. An empty piece ends the connection.
type Pieces = queue.SimpleQueue[tuple[float, bytes]]


def narrow_socket() -> socket.socket:
    result = socket.socket()
    result.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, RECEIVE_BUFFER_BYTES)
    result.setsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG, SEGMENT_BYTES)
    result.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    return result


def sleep_until(moment: float) -> None:
    time.sleep(max(0, moment - time.monotonic()))


def take(source: socket.socket, pieces: Pieces, rate: float, delay: float) -> None:
    """Reads `rate` bytes a second."""
    free_at = 0.0
    with contextlib.suppress(OSError):
        while piece := source.recv(max(1, int(rate / PIECES_PER_SECOND))):
            # A late wake-up costs no bandwidth, but an idle link saves none up.
            start = max(free_at, time.monotonic() - 1 / PIECES_PER_SECOND)
            free_at = start + len(piece) / rate
            pieces.put((max(free_at, time.monotonic()) + delay, piece))
            sleep_until(free_at)
    pieces.put((time.monotonic() + delay, b""))


def deliver(pieces: Pieces, target: socket.socket) -> None:
    with contextlib.suppress(OSError):
        while True:
            due_at, piece = pieces.get()
            sleep_until(due_at)
            if not piece:
                return target.shutdown(socket.SHUT_RDWR)
            target.sendall(piece)


def main() -> None:
    host, port = sys.argv[1].split(":")
    rate = float(sys.argv[2]) / 8
    delay = float(sys.argv[3]) / 2 / 1000
    listener = narrow_socket()
    listener.bind(("127.0.0.1", 0))
    listener.listen()
    print(listener.getsockname()[1], flush=True)
    while True:
        client, _ = listener.accept()
        server = narrow_socket()
        server.connect((host, int(port)))
        for source, target in (client, server), (server, client):
            pieces: Pieces = queue.SimpleQueue()
            threading.Thread(target=take, args=(source, pieces, rate, delay)).start()
            threading.Thread(target=deliver, args=(pieces, target)).start()


if __name__ == "__main__":
    main()
