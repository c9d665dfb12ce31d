// Requests to the node that served the page. The token is sent as a header and never as a cookie, so another site
// cannot make the browser use it.

const TOKEN = "flotilla-token";
/** Longer than the 10 seconds for which a node retries, so that its own error arrives first. */
const TIMEOUT_MS = 30_000;

/** A failed request. `status` is the HTTP status, or 0 if the node did not answer. */
export class ApiError extends Error {
  constructor(status, message) {
    super(message);
    this.status = status;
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

/** Returns the headers and body of a successful response, and throws an `ApiError` otherwise. */
export async function request(method, path, { json, timeoutMs = TIMEOUT_MS } = {}) {
  const headers = {};
  if (hasToken()) headers.Authorization = `Bearer ${sessionStorage.getItem(TOKEN)}`;
  if (json) headers["Content-Type"] = "application/json";
  let response, bytes;
  try {
    const signal = AbortSignal.timeout(timeoutMs);
    response = await fetch(path, { method, headers, body: JSON.stringify(json), signal, cache: "no-store" });
    bytes = new Uint8Array(await response.arrayBuffer());
  } catch {
    const outcome = method === "GET" ? "" : " The request may still have taken effect.";
    throw new ApiError(0, `The node at ${location.host} did not answer.${outcome}`);
  }
  if (!response.ok) throw new ApiError(response.status, errorMessage(response.status, bytes));
  return { headers: response.headers, bytes };
}

/** Like `request`, for a response in JSON. */
export async function requestJson(method, path, options) {
  return parseJson((await request(method, path, options)).bytes);
}

function parseJson(bytes) {
  return JSON.parse(new TextDecoder().decode(bytes));
}

function errorMessage(status, bytes) {
  const fallback = `The request failed with HTTP status ${status}.`;
  try {
    return parseJson(bytes).error ?? fallback;
  } catch {
    return fallback; // A proxy's error page is not JSON.
  }
}
