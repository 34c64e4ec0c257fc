// Tests creating, updating and destroying Express sessions stored with connect-redis.
import assert from "node:assert/strict";
import { RedisStore } from "connect-redis";
import express from "express";
import session from "express-session";
import { createClient } from "redis";

const client = await createClient({ url: `redis://${process.env.CATSTORE_ADDRESS}` }).connect();
const store = new RedisStore({ client });
const app = express();
app.use(session({ store, secret: "cat", resave: false, saveUninitialized: false }));
app.get("/", (request, response) => {
  request.session.visits = (request.session.visits ?? 0) + 1;
  response.send(String(request.session.visits));
});
app.get("/logout", (request, response) => request.session.destroy(() => response.send("bye")));
const server = app.listen(0, "127.0.0.1");
await new Promise((resolve) => server.once("listening", resolve));

const visit = async (path, cookie) => {
  const response = await fetch(`http://127.0.0.1:${server.address().port}${path}`, { headers: { cookie } });
  return [await response.text(), response.headers.get("set-cookie")?.split(";")[0]];
};
const call = (method, ...args) =>
  new Promise((resolve, reject) => store[method](...args, (error, result) => (error ? reject(error) : resolve(result))));

await call("clear");
const [first, cookie] = await visit("/", "");
assert.equal(first, "1");
assert.equal((await visit("/", cookie))[0], "2");
assert.equal((await visit("/", ""))[0], "1");
assert.equal(await call("length"), 2);
assert.deepEqual((await call("all")).map((entry) => entry.visits).sort(), [1, 2]);
await visit("/logout", cookie);
assert.equal((await visit("/", cookie))[0], "1");
await call("clear");
assert.equal(await call("length"), 0);

server.close();
server.closeAllConnections();
await client.close();
