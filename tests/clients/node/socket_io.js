// Tests that the Socket.IO Redis adapter delivers events to a client that is connected to another server.
import assert from "node:assert/strict";
import { once } from "node:events";
import { createServer } from "node:http";
import { createAdapter } from "@socket.io/redis-adapter";
import Redis from "ioredis";
import { Server } from "socket.io";
import { io } from "socket.io-client";
import { runId, url, waitUntil } from "./support.js";

async function startServer() {
  const http = createServer().listen(0, "127.0.0.1");
  await once(http, "listening");
  const server = new Server(http, { adapter: createAdapter(new Redis(url), new Redis(url), { key: runId }) });
  server.on("connection", (socket) => socket.join("room"));
  return [server, http.address().port];
}

const [first] = await startServer();
const [, secondPort] = await startServer();
const client = io(`http://127.0.0.1:${secondPort}`, { transports: ["websocket"] });
const event = (name) => new Promise((resolve) => client.once(name, resolve));
await event("connect");
await waitUntil(async () => (await first.of("/").adapter.serverCount()) === 2);

first.to("room").emit("news", "cats");
assert.equal(await event("news"), "cats");
assert.equal((await first.fetchSockets()).length, 1);
process.exit(0);
