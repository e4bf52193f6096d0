"""Makes many short HTTP connections, which end in each of the ways that a connection can.

Arguments: the number of rounds, and then each server as HOST PORT.
"""

import socket
import struct
import sys

Address = tuple[str, int]

DEADLINE = 40
REUSED_PORT = 20_000


def ask(connection: socket.socket, headers: bytes = b"") -> None:
    connection.sendall(b"HEAD / HTTP/1.1\r\nhost: hello\r\n" + headers + b"\r\n")
    head = b""
    while not head.endswith(b"\r\n\r\n"):
        part = connection.recv(4096)
        assert part, f"the stream ended after {head!r}"
        head += part


def client_closes(server: Address) -> None:
    with socket.create_connection(server, DEADLINE) as connection:
        ask(connection)


def server_closes(server: Address) -> None:
    with socket.create_connection(server, DEADLINE) as connection:
        ask(connection, b"connection: close\r\n")
        assert connection.recv(1) == b""


def client_resets(server: Address, source: Address | None = None) -> None:
    with socket.create_connection(server, DEADLINE, source) as connection:
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        ask(connection)


for host, port in zip(sys.argv[2::2], sys.argv[3::2], strict=True):
    address = (host, int(port))
    for _ in range(int(sys.argv[1])):
        client_closes(address)
        server_closes(address)
        client_resets(address)
    # Each of these takes the port of a connection that has only just ended.
    for _ in range(5):
        client_resets(address, ("", REUSED_PORT))
print("done")
