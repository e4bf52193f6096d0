// Asks PostgreSQL or Redis for each request. The arguments are the database and a flaw: no-timeout, no-reconnect or none.

import { createServer } from "node:http";
import { argv } from "node:process";

import { Redis } from "ioredis";
import pg from "pg";

const [database, flaw] = argv.slice(2);
const host = "db.internal";
const timeout = flaw === "no-timeout" ? undefined : 2_000;
// A query reports the error too.
const ignore = () => {};

async function postgres() {
  const pool = new pg.Pool({ host, user: "postgres", connectionTimeoutMillis: timeout, query_timeout: timeout }).on("error", ignore);
  const client = flaw === "no-reconnect" ? (await pool.connect()).on("error", ignore) : pool;
  return () => client.query("select 1");
}

function redis() {
  const retryStrategy = () => (flaw === "no-reconnect" ? null : 100);
  const client = new Redis({ host, family: 6, commandTimeout: timeout, retryStrategy }).on("error", ignore);
  return () => client.incr("visits");
}

const ask = database === "postgres" ? await postgres() : redis();
createServer((_request, response) => {
  ask().then(
    () => response.end("ok"),
    (error) => response.writeHead(503).end(error.message),
  );
}).listen(8080);
