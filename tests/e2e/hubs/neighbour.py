"""A Machine that echoes TCP, notes the datagrams that it gets, and keeps one connection busy if PEER is not empty.

The test defines `note`, `NAME` and `PEER` before this text. Port 7001 is bound to the device eth0. Port 7003 holds
its answer back until the next datagram arrives.
"""

import os
import socket
import sys
import threading
import time
from collections.abc import Callable

report: Callable[[str], None] = globals()["note"]
name: str = globals()["NAME"]
peer: str = globals()["PEER"]
has_datagram = threading.Event()


def echo(connection: socket.socket) -> None:
    with connection:
        while received := connection.recv(65536):
            connection.sendall(received)


def echo_later(connection: socket.socket) -> None:
    with connection:
        question = connection.recv(65536)
        # Acknowledge it now, so that the client has nothing to repeat.
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_QUICKACK, 1)
        has_datagram.clear()
        report(f"{name} holds an answer")
        has_datagram.wait()
        connection.sendall(question)


def serve(port: int, device: bytes, handle: Callable[[socket.socket], None] = echo) -> None:
    listener = socket.socket(socket.AF_INET6)
    listener.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, device)
    listener.bind(("::", port))
    listener.listen()
    while True:
        threading.Thread(target=handle, args=(listener.accept()[0],)).start()


def note_datagrams() -> None:
    receiver = socket.socket(socket.AF_INET6, socket.SOCK_DGRAM)
    receiver.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_RECVHOPLIMIT, 1)
    receiver.bind(("::", 7002))
    report(f"{name} listens")
    while True:
        text, [(_, _, limit)], _, _ = receiver.recvmsg(100, 100)
        has_datagram.set()
        report(f"{name} got {text.decode()}")
        report(f"{text.decode()} had hop limit {int.from_bytes(limit, sys.byteorder)}")


def talk() -> None:
    with socket.create_connection((peer, 7000)) as connection, connection.makefile("rb") as answers:
        try:
            while True:
                question = os.urandom(50_000)
                connection.sendall(question)
                assert answers.read(len(question)) == question
                report("answer")
                time.sleep(0.02)
        except ConnectionResetError:
            report("reset")


threading.Thread(target=serve, args=(7000, b"")).start()
threading.Thread(target=serve, args=(7001, b"eth0")).start()
threading.Thread(target=serve, args=(7003, b"", echo_later)).start()
threading.Thread(target=note_datagrams).start()
if peer:
    talk()
