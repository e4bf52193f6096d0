"""Serves an OCI image layout as a registry. Arguments: the layout, the address, and the port (0 for any).

It prints its port, and then the method and path of each request for a blob or a manifest. The repository's name chooses a behaviour:
`private` wants a token for the login me:secret, `busy` answers 429, `flaky` answers 429 once and breaks each transfer once,
and `forged` sends wrong layers. While the layout has a file `broken`, paths that contain its text are answered with 503."""
import base64, http.server, json, os, sys

layout, host, port = sys.argv[1:]
seen = set()


class Handler(http.server.BaseHTTPRequestHandler):
    def reply(self, status, body=b"", headers={}, sent=None):
        self.send_response(status)
        for name, value in {**headers, "content-length": len(body)}.items():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(b"" if self.command == "HEAD" else body[:sent])

    def is_first(self, key):
        return key not in seen and not seen.add(key)

    def do_GET(self):
        authorization = self.headers.get("authorization")
        if self.path.startswith("/token"):
            is_known = authorization == "Basic " + base64.b64encode(b"me:secret").decode()
            return self.reply(200, json.dumps({"token": "good" if is_known else "anonymous"}).encode())
        if self.path == "/v2/":
            return self.reply(200)
        repository, kind, version = self.path.split("/")[-3:]
        if repository == "private" and authorization != "Bearer good":
            challenge = f'Bearer realm="http://{self.headers["host"]}/token",service="test"'
            return self.reply(401, headers={"www-authenticate": challenge})
        if repository == "busy" or (repository == "flaky" and self.is_first(repository)):
            return self.reply(429, headers={"retry-after": 3600 if repository == "busy" else 0})
        if os.path.exists(f"{layout}/broken") and open(f"{layout}/broken").read() in self.path:
            return self.reply(503, headers={"retry-after": 0})
        print(self.command, self.path, self.headers.get("range", ""), flush=True)
        for image in json.load(open(f"{layout}/index.json"))["manifests"]:
            if version in image["annotations"].values():
                version = image["digest"]
        if not version.startswith("sha256:"):
            return self.reply(404)
        body = open(f"{layout}/blobs/sha256/{version[7:]}", "rb").read()
        is_layer = kind == "blobs" and not body.startswith(b"{")
        start = int(self.headers.get("range", "bytes=0-")[6:-1])
        breaks = repository == "flaky" and is_layer and self.is_first(version)
        body = body[::-1] if repository == "forged" and is_layer else body
        headers = {"docker-content-digest": version}
        if kind == "manifests":
            headers["content-type"] = json.loads(body).get("mediaType", "application/vnd.oci.image.manifest.v1+json")
        self.reply(206 if start else 200, body[start:], headers, len(body) // 2 if breaks else None)

    do_HEAD = do_GET

    def log_message(self, *_):
        pass


class Server(http.server.ThreadingHTTPServer):
    def get_request(self):
        client, address = super().get_request()
        # A client that tries TLS first sends no line.
        if client.recv(1, 2) == b"\x16":
            client.shutdown(2)
        return client, address

    def server_bind(self):
        self.socket.bind(self.server_address)

    def handle_error(self, *_):
        pass


server = Server((host, int(port)), Handler)
print(server.socket.getsockname()[1], flush=True)
server.serve_forever()
