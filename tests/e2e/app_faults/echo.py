"""A server that echoes on port 7000, and a client of such servers that HTTP requests control.

`/NAME/HOST/PORT/SIZE` sends SIZE bytes on the connection NAME, which is opened if it is new, and answers with the
milliseconds until they are back, or with the error. With the size 0 it only looks whether the connection has ended.
"""

import contextlib
import socket
import threading
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

connections: dict[str, socket.socket] = {}


def echo(client: socket.socket) -> None:
    with client, contextlib.suppress(OSError):
        while data := client.recv(65536):
            client.sendall(data)


def accept(server: socket.socket) -> None:
    while True:
        threading.Thread(target=echo, args=(server.accept()[0],)).start()


def call(name: str, host: str, port: str, size: str) -> str:
    try:
        if name not in connections:
            connections[name] = socket.create_connection((host, int(port)), 3)
        began = time.monotonic()
        connections[name].sendall(bytes(int(size)))
        with connections[name].makefile("rb") as answer:
            if not answer.read(max(int(size), 1)):
                return "closed"
        return str(int((time.monotonic() - began) * 1000))
    except OSError as error:
        connections.pop(name, None)
        return type(error).__name__


class Handler(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        body = call(*self.path.split("/")[1:])
        self.send_response(200)
        self.send_header("content-length", str(len(body)))
        self.end_headers()
        self.wfile.write(body.encode())


listener = socket.create_server(("::", 7000), family=socket.AF_INET6, dualstack_ipv6=True)
threading.Thread(target=accept, args=(listener,)).start()
ThreadingHTTPServer(("0.0.0.0", 8080), Handler).serve_forever()
