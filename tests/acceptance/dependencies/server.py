"""Asks PostgreSQL or Redis for each request. The arguments are the database and a flaw: no-timeout, no-reconnect or none."""

import queue
import sys
from collections.abc import Callable
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import redis
from pg8000.native import Connection, Error

DATABASE, FLAW = sys.argv[1:]
TIMEOUT = None if FLAW == "no-timeout" else 2

pool: queue.LifoQueue[Callable[[], object]] = queue.LifoQueue()


def connect() -> Callable[[], object]:
    """Opens a connection, and returns the function that makes a query on it."""
    if DATABASE == "postgres":
        postgres = Connection("postgres", host="db.internal", timeout=TIMEOUT, ssl_context=False)
        return lambda: postgres.run("select 1")
    connection = redis.Connection(host="db.internal", socket_timeout=TIMEOUT)
    connection.connect()

    def count() -> object:
        # The library would connect again by itself.
        if not connection.is_connected:
            raise ConnectionError
        connection.send_command("INCR", "visits")
        return connection.read_response()

    return count


def ask() -> None:
    try:
        query = pool.get_nowait()
    except queue.Empty:
        query = connect()
    is_kept = FLAW == "no-reconnect"
    try:
        query()
        is_kept = True
    finally:
        if is_kept:
            pool.put(query)


class Handler(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        try:
            ask()
            self.send_response(204)
        except (Error, OSError, redis.RedisError):
            self.send_response(503)
        self.end_headers()


ThreadingHTTPServer.request_queue_size = 128
ThreadingHTTPServer(("0.0.0.0", 8080), Handler).serve_forever()
