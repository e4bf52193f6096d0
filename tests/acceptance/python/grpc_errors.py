"""Prints the status and the message of each error that the proxy makes for calls to grpc_machine.py."""
import queue
import sys

import grpc

channel = grpc.insecure_channel(sys.argv[1])

def report(name, call):
    try:
        print(name, "returned", call())
    except grpc.RpcError as error:
        print(name, error.code().name, error.details())

silent = queue.Queue()
silent.put(b"1")
report("idle", lambda: channel.stream_unary("/skein.Test/Total")(iter(silent.get, None), timeout=60))
silent.put(None)

answers = channel.unary_stream("/skein.Test/Crash")(b"", timeout=60)
assert next(answers) == b"first"
report("crash", lambda: list(answers))
report("stopped", lambda: channel.unary_unary("/skein.Test/Unary")(b"", timeout=60))
