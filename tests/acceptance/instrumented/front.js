// An app without a word about tracing. It replays writes to the primary region, and calls a private app from there.
const http = require("node:http");

const { FLY_REGION, PRIMARY_REGION } = process.env;

http
  .createServer((request, response) => {
    if (request.method !== "POST") return response.end("front");
    if (FLY_REGION !== PRIMARY_REGION) return response.writeHead(409, { "fly-replay": `region=${PRIMARY_REGION}` }).end();
    http
      .get("http://stock.flycast/items/7", (answer) => answer.pipe(response.writeHead(answer.statusCode)))
      .on("error", (error) => response.writeHead(500).end(error.message));
  })
  .listen(8080);
