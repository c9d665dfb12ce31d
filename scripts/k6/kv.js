// A k6 script that sends puts or gets (OP) to flotilla or etcd (SYSTEM), and prints their rate.
// Each virtual user has its own keys, and a connection to one of ENDPOINTS. Gets need an earlier run of puts.

import { b64encode } from "k6/encoding";
import execution from "k6/execution";
import grpc from "k6/net/grpc";

const SYSTEMS = {
  flotilla: {
    folder: "../../proto/proto",
    put: "flotilla.v1.Kv/Put",
    get: "flotilla.v1.Kv/Get",
    readValue: (reply) => reply.value,
  },
  etcd: {
    folder: ".",
    put: "etcdserverpb.KV/Put",
    get: "etcdserverpb.KV/Range",
    readValue: (reply) => reply.kvs[0]?.value,
  },
};
const KEYS_PER_USER = 16;

const system = SYSTEMS[__ENV.SYSTEM];
const endpoints = __ENV.ENDPOINTS.split(",");
const value = b64encode("v".repeat(256));
const client = new grpc.Client();
client.load([system.folder], `${__ENV.SYSTEM}.proto`);

// Tags would cost CPU that the servers need.
export const options = { systemTags: [] };

function call(method, request) {
  const response = client.invoke(method, request);
  if (response.status !== grpc.StatusOK) throw new Error(`${method} failed: ${JSON.stringify(response.error)}`);
  return response.message;
}

export default function () {
  const name = `k6:${__VU}:${__ITER % KEYS_PER_USER}`;
  const key = b64encode(name);
  try {
    if (__ITER === 0) client.connect(endpoints[__VU % endpoints.length], { plaintext: true });
    if (__ENV.OP === "put") {
      call(system.put, { key, value });
    } else if (system.readValue(call(system.get, { key })) !== value) {
      throw new Error(`${name} does not have the value that was put`);
    }
  } catch (error) {
    // k6 would otherwise count the iteration and continue.
    execution.test.abort(String(error));
  }
}

export function handleSummary(summary) {
  return { stdout: `${summary.metrics.iterations.values.rate}\n` };
}
