"""Servers for tests of faults, and a client of them that HTTP requests control.

- The TCP and UDP ports 7000 and 7001 echo.
- `GET /tcp/HOST/PORT/NAME` sends NAME on the connection NAME, which is opened if it is new. `/udp/HOST/PORT`
  exchanges a datagram, and `/post/HOST/WORD/SECONDS` posts a word. They answer `ok`, or the error.
- `GET /seen` lists the posted words and the names of the connections that have arrived.
- With the argument `dns`, it also answers for the names in `/srv/zone`, whose lines are `NAME ADDRESS`.
"""

import contextlib
import socket
import struct
import sys
import threading
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

connections: dict[str, socket.socket] = {}
seen: list[str] = []


def echo(client: socket.socket) -> None:
    with client, contextlib.suppress(OSError):
        while data := client.recv(65536):
            seen.append(data.decode())
            client.sendall(data)


def serve_tcp(server: socket.socket) -> None:
    while True:
        threading.Thread(target=echo, args=(server.accept()[0],)).start()


def serve_udp(server: socket.socket) -> None:
    while True:
        server.sendto(*server.recvfrom(65536))


def serve_dns(server: socket.socket) -> None:
    while True:
        query, client = server.recvfrom(512)
        labels, at = [], 12
        while length := query[at]:
            labels.append(query[at + 1 : at + 1 + length].decode().lower())
            at += 1 + length
        zone = dict(line.split() for line in Path("/srv/zone").read_text().splitlines())
        address = zone.get(".".join(labels))
        record = b""
        if address and query[at + 2] == 1:
            record = struct.pack("!HHHIH", 0xC00C, 1, 1, 0, 4) + socket.inet_aton(address)
        head = struct.pack("!HHHHH", 0x8180 if address else 0x8183, 1, bool(record), 0, 0)
        server.sendto(query[:2] + head + query[12 : at + 5] + record, client)


def tcp(host: str, port: str, name: str) -> None:
    connection = connections.pop(name, None) or socket.create_connection((host, int(port)), 1.5)
    connection.sendall(name.encode())
    if not connection.recv(100):
        raise ConnectionAbortedError
    connections[name] = connection


def udp(host: str, port: str) -> None:
    with socket.socket(socket.AF_INET6, socket.SOCK_DGRAM) as client:
        client.settimeout(1.5)
        client.sendto(b"x", (host, int(port)))
        client.recv(1)


def post(host: str, word: str, seconds: str) -> None:
    with contextlib.closing(HTTPConnection(host, timeout=float(seconds))) as connection:
        connection.request("POST", f"/{word}")
        if connection.getresponse().status != 200:
            raise ConnectionAbortedError


def call(verb: str, *arguments: str) -> str:
    if verb == "seen":
        return " ".join(seen)
    try:
        if verb == "tcp":
            tcp(*arguments)
        elif verb == "udp":
            udp(*arguments)
        else:
            post(*arguments)
    except OSError as error:
        return type(error).__name__
    return "ok"


class Handler(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        self.answer(call(*self.path.split("/")[1:]))

    def do_POST(self) -> None:
        seen.append(self.path[1:])
        self.answer("ok")

    def answer(self, body: str) -> None:
        self.send_response(200)
        self.send_header("content-length", str(len(body)))
        self.end_headers()
        self.wfile.write(body.encode())


def bound_udp(port: int) -> socket.socket:
    server = socket.socket(socket.AF_INET6, socket.SOCK_DGRAM)
    server.bind(("::", port))
    return server


for number in (7000, 7001):
    listener = socket.create_server(("::", number), family=socket.AF_INET6, dualstack_ipv6=True)
    threading.Thread(target=serve_tcp, args=(listener,)).start()
    threading.Thread(target=serve_udp, args=(bound_udp(number),)).start()
if sys.argv[1:] == ["dns"]:
    threading.Thread(target=serve_dns, args=(bound_udp(53),)).start()
ThreadingHTTPServer(("0.0.0.0", 8080), Handler).serve_forever()
