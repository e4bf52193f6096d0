"""An app without a word about tracing."""

from flask import Flask

app = Flask(__name__)


@app.get("/items/<int:number>")
def item(number):
    return f"item {number} is in stock"


app.run(host="0.0.0.0", port=8080)
