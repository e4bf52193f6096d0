import console from "node:console";
import process from "node:process";
import express from "express";
import pg from "pg";

const pool = new pg.Pool({ connectionString: process.env.DATABASE_URL });
pool.on("error", (error) => console.error(error));

const app = express();
app.get("/", async (_, response) => response.json((await pool.query("select text from notes")).rows));
app.post("/notes", express.urlencoded(), async (request, response) => {
  await pool.query("insert into notes (text) values ($1)", [request.body.text]);
  response.sendStatus(201);
});
app.listen(3000, "0.0.0.0");
