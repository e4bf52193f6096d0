"""Requests the shop at the anycast address on new connections until /root/enough exists, and prints what happened."""

import collections
import http.client
import json
import os
import time

results = collections.Counter()
while not os.path.exists("/root/enough"):
    connection = http.client.HTTPConnection("198.51.100.1", timeout=10)
    step = "not connected"
    try:
        connection.connect()
        step = "broken"
        connection.request("GET", "/", headers={"host": "shop.apps.example.net"})
        response = connection.getresponse()
        response.read()
        results[f"{response.status} {response.headers['fly-request-id'][-3:]}"] += 1
    except (OSError, http.client.HTTPException):
        results[step] += 1
    connection.close()
    open("/root/begun", "w").close()
    time.sleep(0.01)
print(json.dumps(results))
