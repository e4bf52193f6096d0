"""An app with requests of any length, an event stream, a WebSocket, and an echo for UDP.

With DATABASE, it keeps psql connected to that host. `/psql` then has the number of rows of each of its connections."""
import http.server, json, os, socket, subprocess, threading, time

rows, released = [], threading.Event()


class Handler(http.server.BaseHTTPRequestHandler):
    protocol_version, wbufsize = "HTTP/1.1", -1

    def stream(self, head, piece):
        self.request.sendall(b"HTTP/1.1 %s\r\n\r\n" % head)
        while True:
            self.request.sendall(piece)
            time.sleep(0.1)

    def do_GET(self):
        body = self.rfile.read(int(self.headers.get("content-length", 0))) or b"ok"
        if self.path == "/events":
            self.stream(b"200 OK\r\ncontent-type: text/event-stream", b"data: 1\n\n")
        elif self.path == "/socket":
            self.stream(b"101 Switching Protocols\r\nconnection: upgrade\r\nupgrade: websocket", b"\x81\x01x")
        elif self.path == "/held":
            print("a request is held", flush=True)
            released.wait()
        elif self.path == "/release":
            released.set()
        elif self.path == "/health":
            time.sleep(0.5)
        elif self.path == "/psql":
            body = json.dumps(rows).encode()
        elif self.path == "/umask":
            body = subprocess.check_output("umask", shell=True)
        self.wfile.write(b"HTTP/1.1 200 OK\r\ncontent-length: %d\r\n\r\n%s" % (len(body), body))

    do_POST = do_GET


class Server(http.server.ThreadingHTTPServer):
    request_queue_size = 1024

    def server_bind(self):
        self.socket.bind(self.server_address)

    def handle_error(self, *_):
        pass


def query():
    script = r"echo 'select 1 \watch 0.2' | /usr/lib/postgresql/*/bin/psql -At -U postgres -h $DATABASE"
    while "DATABASE" in os.environ:
        rows.append(0)
        for _ in subprocess.Popen(script, shell=True, stdout=subprocess.PIPE).stdout:
            rows[-1] += 1


def echo():
    port = socket.socket(type=socket.SOCK_DGRAM)
    port.bind((socket.gethostbyname("fly-global-services"), 5000))
    while True:
        port.sendto(*port.recvfrom(999))


for work in query, echo:
    threading.Thread(target=work, daemon=True).start()
Server(("", 8080), Handler).serve_forever()
