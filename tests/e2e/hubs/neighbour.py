"""A Machine that echoes TCP, notes the datagrams that it gets, and keeps one connection busy if PEER is not empty.

The test defines `note`, `NAME` and `PEER` before this text. Port 7001 is bound to the device eth0.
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


def echo(connection: socket.socket) -> None:
    with connection:
        while received := connection.recv(65536):
            connection.sendall(received)


def serve(port: int, device: bytes) -> None:
    listener = socket.socket(socket.AF_INET6)
    listener.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, device)
    listener.bind(("::", port))
    listener.listen()
    while True:
        threading.Thread(target=echo, args=(listener.accept()[0],)).start()


def note_datagrams() -> None:
    receiver = socket.socket(socket.AF_INET6, socket.SOCK_DGRAM)
    receiver.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_RECVHOPLIMIT, 1)
    receiver.bind(("::", 7002))
    report(f"{name} listens")
    while True:
        text, [(_, _, limit)], _, _ = receiver.recvmsg(100, 100)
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
threading.Thread(target=note_datagrams).start()
if peer:
    talk()
