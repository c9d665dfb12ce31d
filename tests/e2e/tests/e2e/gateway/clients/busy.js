// Puts the key `node` twice on one HTTP/2 connection, and is busy in between. The argument is a node's host:port.

const { once } = require("node:events");
const http2 = require("node:http2");

// Longer than a node waits before a ping, and then for the answer of its own clients.
const BUSY_MS = 7000;
const MESSAGE = Buffer.from("\0\0\0\0\x06\n\x04node");

async function put(session) {
  const call = session.request({
    ":method": "POST",
    ":path": "/flotilla.v1.Kv/Put",
    "content-type": "application/grpc",
  });
  const [trailers] = await once(call.end(MESSAGE).resume(), "trailers");
  return trailers["grpc-status"];
}

async function main() {
  const session = http2.connect(`http://${process.argv[2]}`);
  await put(session);
  Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, BUSY_MS);
  console.log(`status ${await put(session)}`);
  session.close();
}

main();
