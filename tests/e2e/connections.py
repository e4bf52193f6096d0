"""Both ends of the connections of `connections.rs`. Each end carries out a list of steps.

serve PORT...          accepts connections, and carries out the steps that each client sends first
run HOW HOST PORT CASES  runs all cases at once, and prints those that fail. HOW is `tcp`, `socks` or `upgrade`
"""

import json, os, queue, socket, struct, sys, threading, time, urllib.parse, uuid

DEADLINE = 40
PATTERN = bytes(range(251)) * 20_000


def receive(connection, size, pause=0):
    received = 0
    while received < size:
        part = connection.recv(min(16_384, size - received))
        assert part, f"the stream ended after {received} of {size} bytes"
        assert part == PATTERN[received : received + len(part)], f"wrong bytes at {received}"
        received += len(part)
        time.sleep(pause)


def fails(action):
    try:
        result = action()
    except (ConnectionResetError, BrokenPipeError):
        return
    raise AssertionError(f"no failure, but {result!r}")


def send_until_deadline(connection):
    end = time.monotonic() + DEADLINE
    while time.monotonic() < end:
        connection.sendall(PATTERN[: 251 * 64])
        time.sleep(0.02)


def carry_out(connection, steps):
    """Returns what went wrong, or an empty string."""
    with connection:
        for step in steps.split(", "):
            try:
                match step.split():
                    case ["send", size]: connection.sendall(PATTERN[: int(size)])
                    case ["receive", size]: receive(connection, int(size))
                    case ["receive", size, "slowly"]: receive(connection, int(size), 0.008)
                    case ["peek"]: connection.recv(1, socket.MSG_PEEK)
                    case ["pause", seconds]: time.sleep(int(seconds))
                    case ["half-close"]: connection.shutdown(socket.SHUT_WR)
                    case ["close"]: connection.close()
                    case ["reset"]:
                        connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
                        connection.close()
                    case ["see", "end"]: assert connection.recv(1) == b"", "more bytes"
                    case ["see", "reset"]: fails(lambda: connection.recv(1))
                    case ["send", "until", "reset"]: fails(lambda: send_until_deadline(connection))
                    case _: raise AssertionError("unknown step")
            except (AssertionError, OSError) as error:
                return f"{step}: {error!r}"
    return ""


def read_line(connection):
    line = b""
    while not line.endswith(b"\n"):
        byte = connection.recv(1)
        if not byte:
            raise ConnectionAbortedError(f"the stream ended after {line!r}")
        line += byte
    return line.decode().strip()


def serve(listener):
    results = {}

    def answer(connection):
        connection.settimeout(DEADLINE)
        try:
            line = read_line(connection)
        except OSError:
            return  # a health check
        if line.startswith("GET "):
            while read_line(connection):
                pass
            connection.sendall(b"HTTP/1.1 101 Switching Protocols\r\nconnection: upgrade\r\nupgrade: steps\r\n\r\n")
            line = read_line(connection)
        key, steps = json.loads(line)
        result = results.setdefault(key, queue.Queue())
        if steps:
            connection.sendall(b"\n")
            result.put(carry_out(connection, steps))
        else:
            connection.sendall(result.get().encode() + b"\n")

    while True:
        threading.Thread(target=answer, args=(listener.accept()[0],), daemon=True).start()


def listen(port):
    port = int(os.environ.get(f"SKEIN_PORT_{port}", port))
    listener = socket.create_server(("::", port), family=socket.AF_INET6, dualstack_ipv6=True, backlog=256)
    # With a small buffer, the bytes that a slow reader has not taken stay in the proxies.
    listener.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 16_384)
    return listener


def connect(how, host, port, request):
    if how == "socks":
        proxy = urllib.parse.urlsplit(os.environ["SKEIN_PROXY"])
        connection = socket.create_connection((proxy.hostname, proxy.port), DEADLINE)
        counted = lambda text: bytes([len(text)]) + text.encode()
        for message, reply_size in [
            (b"\5\1\2", 2),
            (b"\1" + counted(proxy.username) + counted(proxy.password), 2),
            (b"\5\1\0\3" + counted(host) + struct.pack(">H", port), 22),
        ]:
            connection.sendall(message)
            reply = b"".join(connection.recv(1) for _ in range(reply_size))
        assert len(reply) == 22 and reply[1] == 0, f"the proxy answers {reply!r}"
    else:
        connection = socket.create_connection((host, port), DEADLINE)
    if how == "upgrade":
        connection.sendall(b"GET / HTTP/1.1\r\nhost: steps\r\nconnection: upgrade\r\nupgrade: steps\r\n\r\n")
        while read_line(connection):
            pass
    connection.sendall(json.dumps(request).encode() + b"\n")
    return connection


def run(how, host, port, name, client_steps, server_steps):
    key, client = uuid.uuid4().hex, None
    try:
        connection = connect(how, host, port, [key, server_steps])
        read_line(connection)
        client = carry_out(connection, client_steps)
        server = read_line(connect(how, host, port, [key, None]))
    except (AssertionError, OSError) as error:
        client, server = (f"connect: {error!r}", "") if client is None else (client, f"ask for the result: {error!r}")
    for end, result in ("client", client), ("server", server):
        if result:
            print(f"{name}: {end}: {result}\n", end="")


if sys.argv[1] == "serve":
    threads = [threading.Thread(target=serve, args=(listen(port),), daemon=True) for port in sys.argv[2:]]
else:
    _, _, how, host, port, cases = sys.argv
    threads = [threading.Thread(target=run, args=(how, host, int(port), *case)) for case in json.loads(cases)]
for thread in threads:
    thread.start()
for thread in threads:
    thread.join()
print("done")
