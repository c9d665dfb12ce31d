// Requests to the node that served the page. The token is sent as a header and never as a cookie, so another site
// cannot make the browser use it.

const TOKEN = "flotilla-token";
/** Longer than the 10 seconds for which a node retries, so that its own error arrives first. */
const TIMEOUT_MS = 30_000;

const RECONNECT_MS = 1000;

/** A failed request. `status` is the HTTP status, or 0 if the node did not answer. `code` is the node's, if it did. */
class ApiError extends Error {
  constructor(status, message, code) {
    super(message);
    this.status = status;
    // A proxy may fail after the node has applied a write.
    this.isOutcomeUnknown = code ? code === "OUTCOME_UNKNOWN" : status === 0 || status >= 500;
  }
}

export function hasToken() {
  return sessionStorage.getItem(TOKEN) !== null;
}

/** Keeps `token` until the tab is closed. `null` forgets it. */
export function setToken(token) {
  if (token === null) sessionStorage.removeItem(TOKEN);
  else sessionStorage.setItem(TOKEN, token);
}

function authorization() {
  return hasToken() ? { Authorization: `Bearer ${sessionStorage.getItem(TOKEN)}` } : {};
}

/** Returns the headers and body of a successful response, and throws an `ApiError` otherwise. */
export async function request(method, path, { json, timeoutMs = TIMEOUT_MS } = {}) {
  const body = JSON.stringify(json);
  const headers = authorization();
  if (body !== undefined) headers["Content-Type"] = "application/json";
  let response, bytes;
  try {
    const signal = AbortSignal.timeout(timeoutMs);
    response = await fetch(path, { method, headers, body, signal, cache: "no-store" });
    bytes = new Uint8Array(await response.arrayBuffer());
  } catch {
    const outcome = method === "GET" ? "" : " The request may still have taken effect.";
    throw new ApiError(0, `The node at ${location.host} did not answer.${outcome}`);
  }
  if (!response.ok) throw refusal(response.status, bytes);
  return { headers: response.headers, bytes };
}

/** Like `request`, for a response in JSON. */
export async function requestJson(method, path, options) {
  return parseJson((await request(method, path, options)).bytes);
}

/**
 * Calls `onEvent(name, data)` for each server-sent event of `path` until `signal` aborts, and resumes after the last
 * one if the connection breaks or the cluster is unavailable. Each interruption is an event named "interrupted". Throws
 * an `ApiError` if the node refuses the request. An `EventSource` cannot be used, because it cannot send the token.
 */
export async function streamEvents(path, signal, onEvent) {
  const position = {};
  while (!signal.aborted) {
    try {
      const response = await fetch(path, { headers: { ...authorization(), ...position }, signal, cache: "no-store" });
      const { ok, status } = response;
      if (!ok) throw refusal(status, await response.arrayBuffer());
      for await (const { event, id, data } of messages(response.body)) {
        if (id) position["Last-Event-ID"] = id;
        if (data) onEvent(event, JSON.parse(data));
      }
    } catch (error) {
      if (error.status < 500 && error.status !== 429) throw error;
    }
    if (!signal.aborted) onEvent("interrupted", {});
    await new Promise((resolve) => setTimeout(resolve, RECONNECT_MS));
  }
}

/** Yields the fields of each server-sent event in `body`. */
async function* messages(body) {
  const reader = body.pipeThrough(new TextDecoderStream()).getReader();
  const field = (line) => /^([^:]*): ?(.*)$/s.exec(line)?.slice(1) ?? [line, ""];
  let rest = "";
  for (let chunk = await reader.read(); !chunk.done; chunk = await reader.read()) {
    const complete = (rest + chunk.value).split("\n\n");
    rest = complete.pop();
    yield* complete.map((message) => Object.fromEntries(message.split("\n").map(field)));
  }
}

function parseJson(bytes) {
  return JSON.parse(new TextDecoder().decode(bytes));
}

function refusal(status, bytes) {
  const fallback = `The request failed with HTTP status ${status}.`;
  try {
    const { error = fallback, code } = parseJson(bytes);
    return new ApiError(status, error, code);
  } catch {
    return new ApiError(status, fallback); // A proxy's error page is not JSON.
  }
}
