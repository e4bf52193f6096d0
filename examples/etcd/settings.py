"""Keeps a value for each path in the etcd of its region. With SERIALIZABLE=true, that member answers reads alone."""

import json
import os
from base64 import b64decode, b64encode
from http.client import HTTPConnection, HTTPException
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer


class Handler(BaseHTTPRequestHandler):
    def do_PUT(self) -> None:
        self.pass_on("put", value=b64encode(self.rfile.read(int(self.headers["content-length"]))).decode())

    def do_GET(self) -> None:
        self.pass_on("range", serializable=os.environ.get("SERIALIZABLE") == "true")

    def pass_on(self, call: str, **fields: object) -> None:
        etcd = HTTPConnection(f"{os.environ['FLY_REGION']}.etcd.internal", 2379, timeout=1.5)
        try:
            etcd.request("POST", f"/v3/kv/{call}", json.dumps({"key": b64encode(self.path.encode()).decode(), **fields}))
            response = etcd.getresponse()
            status = 200 if response.status == 200 else 503
            body = b"".join(b64decode(entry["value"]) for entry in json.load(response).get("kvs", []))
        except (HTTPException, OSError, ValueError) as error:
            status = 503
            body = str(error).encode()
        finally:
            etcd.close()
        self.send_response(status)
        self.send_header("content-length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)


ThreadingHTTPServer.request_queue_size = 128
ThreadingHTTPServer(("0.0.0.0", 8080), Handler).serve_forever()
