// A publish/subscribe server on Socket.IO, with connection state recovery. `oncewire-bench peers` runs it.
// Usage: node socket-io.js PORT [CERTIFICATE KEY]
import { readFileSync } from "node:fs";
import http from "node:http";
import https from "node:https";
import { Server } from "socket.io";

const [port, certificate, key] = process.argv.slice(2);
const listener = certificate
  ? https.createServer({
      cert: readFileSync(certificate),
      key: readFileSync(key),
    })
  : http.createServer();
const io = new Server(listener, {
  transports: ["websocket"],
  connectionStateRecovery: {},
});

// Socket.IO's performance guide advises to discard the first request, and to install bufferutil.
io.engine.on("connection", (connection) => {
  connection.request = null;
});

io.on("connection", (socket) => {
  const { room, isSubscriber } = socket.handshake.auth;
  if (isSubscriber && !socket.recovered) socket.join(room);
  socket.on("publish", (payload, acknowledge) => {
    io.to(room).emit("message", payload);
    acknowledge();
  });
});

listener.listen({ host: "127.0.0.1", port: Number(port), backlog: 4096 });
