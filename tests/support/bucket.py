"""An S3 bucket in memory, on loopback. It prints its port, and wants the session token `today`.

It is as strict as rented stores: it is in the region `north-1`, wants `Content-MD5`, and deletes nothing in bulk.
Below `versioned/` it says that it keeps versions.

`PUT /fault` takes the JSON `{"methods": […], "path": PART, "after": N, "times": N, "status": N}`: of the requests that
match, it lets `after` pass, and fails the next `times`. With the status 0 they get no answer. `GET /fault` tells how many
have failed."""
import base64, email.utils, hashlib, http.server, json, threading, time, urllib.parse

objects, uploads, fault, lock = {}, {}, {}, threading.Lock()


class Handler(http.server.BaseHTTPRequestHandler):
    def reply(self, status, body=b""):
        self.send_response(status)
        for header in {"content-length": len(body), "etag": '"1"', "last-modified": email.utils.formatdate()}.items():
            self.send_header(*header)
        if self.command == "DELETE" and self.path.startswith("/bucket/versioned/"):
            self.send_header("x-amz-delete-marker", "true")
        self.end_headers()
        self.wfile.write(body)

    def is_failing(self):
        with lock:
            if self.command not in fault.get("methods", []) or fault["path"] not in self.path:
                return False
            fault["after"] -= 1
            fails = -fault["times"] <= fault["after"] < 0
            fault["failed"] += fails
            return fails

    def do_GET(self):
        body = self.rfile.read(int(self.headers.get("content-length", 0)))
        path, _, query = self.path.partition("?")
        key = path.removeprefix("/bucket/")
        if path == "/fault":
            if body:
                fault.update({"methods": [], "path": "", "after": 0, "times": 10**9, "failed": 0, **json.loads(body)})
            self.reply(200, b"%d" % fault["failed"])
        elif self.headers.get("x-amz-security-token") != "today":
            self.reply(400, b"<Error><Code>ExpiredToken</Code><Message>The token has expired</Message></Error>")
        elif "/north-1/s3/" not in self.headers.get("authorization", ""):
            self.reply(400, b"<Error><Message>The region is wrong</Message><Region>north-1</Region></Error>")
        elif path != "/bucket" and "list-type" in query:
            self.reply(404)
        elif self.is_failing():
            self.reply(fault["status"]) if fault["status"] else self.rfile.read()
        elif self.command == "PUT" and self.headers.get("content-md5") != base64.b64encode(hashlib.md5(body).digest()).decode():
            self.reply(400, b"<Error><Message>Content-MD5 is missing or wrong</Message></Error>")
        elif query.startswith("uploads"):
            uploads[key] = {}
            self.reply(200, b"<Result><UploadId>1</UploadId></Result>")
        elif "uploadId" in query and self.command == "PUT":
            uploads[key][int(urllib.parse.parse_qs(query)["partNumber"][0])] = body
            self.reply(200)
        elif "uploadId" in query:
            parts = sorted(uploads.pop(key).items())
            if self.command == "POST":
                objects[key] = (b"".join(part for _, part in parts), time.strftime("%FT%TZ", time.gmtime()))
            self.reply(200, b'<Result><ETag>"1"</ETag></Result>')
        elif self.command == "PUT":
            objects[key] = (body, time.strftime("%FT%TZ", time.gmtime()))
            self.reply(200)
        elif self.command == "DELETE":
            objects.pop(key, None)
            self.reply(200)
        elif self.command == "POST":
            self.reply(501)
        elif "list-type" in query:
            prefix = urllib.parse.parse_qs(query).get("prefix", [""])[0]
            entries = "".join(
                f"<Contents><Key>{key}</Key><Size>{len(body)}</Size><LastModified>{at}</LastModified></Contents>"
                for key, (body, at) in sorted(objects.items())
                if key.startswith(prefix)
            )
            self.reply(200, f"<ListBucketResult>{entries}</ListBucketResult>".encode())
        else:
            self.reply(200, objects[key][0]) if key in objects else self.reply(404)

    do_PUT = do_POST = do_DELETE = do_GET

    def log_message(self, *_):
        pass


class Server(http.server.ThreadingHTTPServer):
    request_queue_size = 128

    def server_bind(self):
        self.socket.bind(self.server_address)


server = Server(("127.0.0.1", 0), Handler)
print(server.socket.getsockname()[1], flush=True)
server.serve_forever()
