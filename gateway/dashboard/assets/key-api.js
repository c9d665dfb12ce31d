// The requests for one key. A key is named by its `database` and the bytes `key`.

import { request, requestJson } from "./api.js";
import { fieldBytes, percentEncode, toBase64 } from "./bytes.js";

/**
 * Returns the key's `version`, `type`, whether it is `writable`, and `expiresAtMs` on the browser's clock or null. A
 * string has a `value`, and a collection a `length` and its first `elements`.
 */
export async function readKey({ database, key }) {
  const path = `/api/databases/${database}/key?key=${percentEncode(key)}`;
  const { version, type, writable, length, elements, ...rest } = await requestJson("GET", path);
  const value = elements ? null : fieldBytes(rest, "value");
  const expiresAtMs = rest.ttl_ms === null ? null : Date.now() + rest.ttl_ms;
  return { version, type, writable, expiresAtMs, value, length, elements };
}

/** Only `/v1` reads without a quorum. It has one database, and a browser removes `.` and `..` from a path. */
export function hasStaleRead({ database, key }) {
  return database === 0 && !/^(%2e){1,2}$/.test(percentEncode(key));
}

/** Like `readKey`, from any replica. The expiry time is unknown. */
export async function readStale({ key }) {
  const { headers, bytes } = await request("GET", `/v1/kv/${percentEncode(key)}?stale`);
  return { version: headers.get("ETag")?.replaceAll('"', ""), type: "string", writable: false, value: bytes };
}

/** Applies `change`. It fails with status 412 if the key does not have the change's version. */
export async function changeKey({ database, key }, change) {
  await request("POST", `/api/databases/${database}/key`, { json: { key_base64: toBase64(key), change } });
}
