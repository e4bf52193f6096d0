"""Both ends of connections that are in every state while their node restarts. Each byte is compared.

The test defines `note` before this text. The Machine has the variable STOP, and ends its connections when that file exists.
"""

import hashlib
import os
import socket
import threading
import time
from collections.abc import Callable

PORT = 7000
BLOCK = 50_000
# The first of these sizes fits into the buffers of the node, and the second does not.
SMALL, LARGE = 6, 400

report: Callable[[str], None] = globals()["note"]


def block(number: int) -> bytes:
    return hashlib.shake_128(str(number).encode()).digest(BLOCK)


def send_blocks(connection: socket.socket, has_more: Callable[[int], bool]) -> int:
    count = 0
    while has_more(count):
        connection.sendall(block(count))
        count += 1
    connection.shutdown(socket.SHUT_WR)
    return count


def receive_blocks(connection: socket.socket) -> int:
    count = 0
    with connection.makefile("rb") as stream:
        while received := stream.read(BLOCK):
            assert received == block(count), f"block {count} differs"
            count += 1
    return count


def is_running() -> bool:
    return not os.path.exists(os.environ["STOP"])


def wait_for_stop() -> None:
    while is_running():
        time.sleep(0.05)


def answer(connection: socket.socket) -> None:
    with connection:
        match connection.recv(1):
            case b"e":
                while received := connection.recv(BLOCK):
                    connection.sendall(received)
            case b"s":
                send_blocks(connection, lambda count: count < SMALL)
            case b"l":
                send_blocks(connection, lambda count: count < LARGE)
            case b"u":
                connection.shutdown(socket.SHUT_WR)
                wait_for_stop()
                report(f"uploaded {receive_blocks(connection)}")


def ask(connection: socket.socket) -> None:
    question = os.urandom(1)
    connection.sendall(question)
    assert connection.recv(9) == question


def idle(connection: socket.socket) -> None:
    wait_for_stop()
    ask(connection)


def queries(connection: socket.socket) -> None:
    while is_running():
        ask(connection)
        time.sleep(0.005)


def stream(connection: socket.socket) -> None:
    sent: list[int] = []
    sender = threading.Thread(target=lambda: sent.append(send_blocks(connection, lambda _: is_running())))
    sender.start()
    received = receive_blocks(connection)
    sender.join()
    assert sent == [received]


def unread_small_download(connection: socket.socket) -> None:
    connection.shutdown(socket.SHUT_WR)
    wait_for_stop()
    assert receive_blocks(connection) == SMALL


def unread_large_download(connection: socket.socket) -> None:
    wait_for_stop()
    assert receive_blocks(connection) == LARGE


def unread_upload(connection: socket.socket) -> None:
    assert connection.recv(1) == b""
    send_blocks(connection, lambda count: count < LARGE)


def call(host: str, request: bytes, case: Callable[[socket.socket], None]) -> None:
    try:
        with socket.create_connection((host, PORT)) as connection:
            connection.sendall(request)
            report("connected")
            case(connection)
        report("complete")
    except (AssertionError, OSError) as error:
        report(f"failed: {case.__name__} to {host}: {error!r}")


CASES = [
    (b"e", idle),
    (b"e", queries),
    (b"e", stream),
    (b"s", unread_small_download),
    (b"l", unread_large_download),
    (b"u", unread_upload),
]

if "FLY_MACHINE_ID" in os.environ:
    for address in "10.77.9.2", "fd77:9::2":
        for first_byte, steps in CASES:
            threading.Thread(target=call, args=(address, first_byte, steps), daemon=True).start()
    time.sleep(1000)
else:
    listener = socket.create_server(("::", PORT), family=socket.AF_INET6, dualstack_ipv6=True)
    report("listening")
    while True:
        threading.Thread(target=answer, args=(listener.accept()[0],), daemon=True).start()
