#!/usr/bin/python3
"""Runs ssh, and ends it after the request whose number is in /root/break-at. With 0, that is during the upload."""

import os
import subprocess
import sys
import threading
import time

break_at = int(open("/root/break-at").read())
ssh = subprocess.Popen(["/usr/bin/ssh", *sys.argv[1:]], stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0)
has_greeted, is_broken = False, False


def pass_input():
    global is_broken
    requests = 0
    while data := os.read(0, 1 << 20):
        requests += data.count(b"\n") if has_greeted else 0
        is_broken = requests >= break_at
        view = memoryview(data)
        while view:
            view = view[ssh.stdin.write(view) :]
        if is_broken:
            # The request arrives, and its answer does not.
            time.sleep(0.2)
            return ssh.kill()
    ssh.stdin.close()


threading.Thread(target=pass_input, daemon=True).start()
for line in ssh.stdout:
    has_greeted |= b"server-helper" in line
    if not is_broken:
        os.write(1, line)
code = ssh.wait()
os._exit(255 if code < 0 else code)
