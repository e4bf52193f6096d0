"""Notes that are read from the database of this region, and written in the primary region."""
import os

from flask import Flask, request
from pg8000.native import Connection

REGION, PRIMARY_REGION = os.environ["FLY_REGION"], os.environ["PRIMARY_REGION"]

app = Flask(__name__)


def query(sql, **parameters):
    with Connection("postgres", host=f"{REGION}.db.internal", timeout=5) as database:
        return database.run(sql, **parameters)


@app.before_request
def replay_writes():
    if request.method not in ("GET", "HEAD", "OPTIONS") and REGION != PRIMARY_REGION:
        return "", 409, {"fly-replay": f"region={PRIMARY_REGION}"}


@app.get("/")
def read():
    rows = query("select text from notes order by id desc limit 20")
    return {"notes": [text for (text,) in rows], "region": REGION}


@app.post("/")
def write():
    query("insert into notes (text) values (:text)", text=request.form["text"])
    return {"region": REGION}, 201
