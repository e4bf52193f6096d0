"""Requests the shop on new and on kept connections until /root/enough exists, and prints the failures. It repeats nothing."""

import http.client
import json
import os
import socket
import ssl
import sys
import threading
import time

HOST, ADDRESSES = "shop.apps.example.net", sys.argv[1:]
context = ssl.create_default_context(cafile="/root/ca.pem")
served, failures = [], []


def connect(first):
    plain = socket.create_connection((ADDRESSES[first], 443), timeout=20)
    connection = http.client.HTTPSConnection(HOST)
    connection.sock = context.wrap_socket(plain, server_hostname=HOST)
    return connection


def client(first, keeps_connection):
    connection = None
    while not os.path.exists("/root/enough"):
        try:
            connection = connection or connect(first)
            connection.request("GET", "/")
            response = connection.getresponse()
            body = response.read()
            (served if response.status == 200 else failures).append(f"{response.status} {body}")
            if response.will_close or not keeps_connection:
                connection.close()
                connection = None
        except (OSError, http.client.HTTPException) as error:
            failures.append(f"{time.time():.3f} {ADDRESSES[first]}, kept {keeps_connection}: {error!r}")
            connection = None
        time.sleep(0.03)


clients = [threading.Thread(target=client, args=(i, keeps)) for i in range(len(ADDRESSES)) for keeps in (True, False)]
for thread in clients:
    thread.start()
for thread in clients:
    thread.join()
print(json.dumps({"served": len(served), "failures": failures}))
