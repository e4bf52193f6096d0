"""Sends 200 requests a second to the addresses in turn until /root/enough exists, and prints what it has seen.

Half of them are POSTs, and half use kept connections. Nothing is repeated, and no address is skipped. Each address also
has a WebSocket and an event stream, which are opened again when they end."""
import collections, http.client, itertools, json, os, socket, sys, threading, time

HOST, ADDRESSES, CLIENTS = "web.apps.example.net", sys.argv[1:], 24
waits, failures, ends = [], [], collections.Counter()


def send(address, method, is_kept, due):
    connection = http.client.HTTPConnection(address, timeout=30)
    while not os.path.exists("/root/enough"):
        due += CLIENTS / 200
        time.sleep(max(0, due - time.monotonic()))
        began, body = time.monotonic(), os.urandom(500) if method == "POST" else None
        try:
            connection.request(method, "/", body, {"host": HOST})
            response = connection.getresponse()
            answer = response.read()
            assert (response.status, answer) == (200, body or b"ok"), answer[:4]
            waits.append(time.monotonic() - began)
        except (OSError, http.client.HTTPException, AssertionError) as error:
            failures.append((time.monotonic(), f"{method} {address}, kept {is_kept}: {error!r}"))
            connection.close()
        if not is_kept:
            connection.close()


def listen(address, path, headers):
    while True:
        try:
            with socket.create_connection((address, 80), 30) as stream:
                stream.sendall(f"GET {path} HTTP/1.1\r\nhost: {HOST}\r\n{headers}\r\n".encode())
                piece = stream.recv(9999)
                assert piece[9:12] in (b"101", b"200"), piece[:12]
                try:
                    # 0x88 begins the frame that closes a WebSocket.
                    while piece and b"\x88" not in piece:
                        piece = stream.recv(9999)
                except ConnectionResetError:
                    pass
                ends[address + path] += 1
        except (OSError, AssertionError) as error:
            failures.append((time.monotonic(), f"{address}{path}: {error!r}"))
            time.sleep(0.1)


for address in ADDRESSES:
    for stream in ("/events", ""), ("/socket", "connection: upgrade\r\nupgrade: websocket\r\n"):
        threading.Thread(target=listen, args=(address, *stream), daemon=True).start()
kinds = itertools.cycle(itertools.product(ADDRESSES, ["GET", "POST"], [True, False]))
clients = [threading.Thread(target=send, args=(*next(kinds), time.monotonic() + n / 200)) for n in range(CLIENTS)]
for step in threading.Thread.start, threading.Thread.join:
    for client in clients:
        step(client)
print(json.dumps({
    "served": len(waits),
    "longest_wait_s": round(max(waits), 2),
    "failures": collections.Counter(text for _, text in failures),
    "failing_s": round(failures[-1][0] - failures[0][0], 1) if failures else 0,
    "ends": ends,
}))
