// The key browser, which uses the HTTP API with the user's own permissions. Keys and values are arbitrary bytes that
// any writer may have chosen, so they are shown only as text, with invisible characters made visible.

import { request, requestJson, streamEvents } from "./api.js";
import { confirmAction } from "./dialog.js";
import { h, redraw } from "./dom.js";
import { bytes, duration, plural, time } from "./format.js";
import { button, card, choice, empty, errorBox, facts, table } from "./widgets.js";

const PAGE_KEYS = 100;
const DATABASES = 16;
/** The headings of the elements of each Redis type. */
const COLUMNS = {
  string: ["Value"],
  hash: ["Field", "Value"],
  list: ["Element"],
  set: ["Member"],
  zset: ["Member", "Score"],
  stream: ["ID", "Fields"],
};
const CHANGES_MAX = 100;
const CHANGE_NAMES = { put: "Put", delete: "Deleted", expired: "Expired" };
const TEXT_BYTES_MAX = 64 * 1024;
const HEX_BYTES_MAX = 4096;
/** Control and formatting characters, which could hide or reorder the text around them. */
const INVISIBLE = /[\p{Cc}\p{Cf}\p{Zl}\p{Zp}]/gu;

/** The Redis database. Only database 0 has watches and transactions. */
let database = 0;
/** The page of keys: `prefix`, the `tokens` of the pages up to it, and `keys` and `next`, or `error`, once loaded. */
let listing = { prefix: "", tokens: [] };
/** The open key: `key`, `isStale`, and `value`, `version` and `ttlMs`, or `preview` or `error`, once loaded. */
let opened = null;
let valueFormat = "Text";
/** The watch of the listed prefix: `prefix`, its `controller`, `state`, the newest `changes` first, and any `error`. */
let watching = null;
/** The response to the last transaction, as JSON text. */
let txnResult = null;

const encode = (text) => new TextEncoder().encode(text);
const hex = (byte) => byte.toString(16).padStart(2, "0");
const percentEncode = (data) => Array.from(data, (byte) => `%${hex(byte)}`).join("");
const isPrintable = (byte) => byte >= 0x20 && byte < 0x7f;

/** Returns a key or a value of a listing's entry as bytes. */
function fieldBytes(entry, name) {
  const base64 = entry[`${name}_base64`];
  return base64 === undefined ? encode(entry[name]) : Uint8Array.from(atob(base64), (char) => char.charCodeAt(0));
}

/** Returns `data` as text, or null if it is not UTF-8. With `isCut`, it may end in the middle of a character. */
function decode(data, isCut = false) {
  try {
    return new TextDecoder("utf-8", { fatal: true, ignoreBOM: true }).decode(data, { stream: isCut });
  } catch {
    return null;
  }
}

function escapeInvisible(text, except = "") {
  return text.replace(INVISIBLE, (char) => (except.includes(char) ? char : `\\u{${char.codePointAt(0).toString(16)}}`));
}

/** Escapes the invisible characters of JSON text without changing its meaning. */
function escapeJson(json) {
  const escapeUnit = (unit) => `\\u${unit.charCodeAt(0).toString(16).padStart(4, "0")}`;
  return json.replace(INVISIBLE, (char) => char.split("").map(escapeUnit).join(""));
}

/** Doubles each backslash, as the CLI does, so that no key looks like the escaped form of another. */
function keyText(key) {
  const escapeBackslashes = (text) => text.replaceAll("\\", "\\\\");
  const text = decode(key);
  if (text !== null) return escapeInvisible(escapeBackslashes(text));
  const byteText = (byte) => (isPrintable(byte) ? escapeBackslashes(String.fromCharCode(byte)) : `\\x${hex(byte)}`);
  return Array.from(key, byteText).join("");
}

function hexDump(data) {
  const lines = [];
  for (let offset = 0; offset < data.length; offset += 16) {
    const row = [...data.subarray(offset, offset + 16)];
    const text = row.map((byte) => (isPrintable(byte) ? String.fromCharCode(byte) : ".")).join("");
    lines.push(`${offset.toString(16).padStart(4, "0")}  ${row.map(hex).join(" ").padEnd(47)}  ${text}`);
  }
  return lines.join("\n");
}

/** Adds the result of `load`, or its error, to `target`. A reply that a newer request has replaced is not shown. */
async function fill(target, load) {
  redraw();
  Object.assign(target, await load().catch((error) => ({ error })));
  redraw();
}

function list(prefix, tokens) {
  listing = { prefix, tokens };
  if (watching && watching.prefix !== prefix) startWatch();
  const token = tokens.length > 0 ? `&page_token=${encodeURIComponent(tokens.at(-1))}` : "";
  const path = database === 0 ? "/v1/kv" : `/api/databases/${database}/keys`;
  fill(listing, async () => {
    const page = await requestJson(
      "GET",
      `${path}?keys_only&limit=${PAGE_KEYS}&prefix=${percentEncode(encode(prefix))}${token}`,
    );
    const keys = page.entries.map((entry) => ({ key: fieldBytes(entry, "key"), collection: entry.collection }));
    return { keys, next: page.next_page_token };
  });
}

function open(key, isStale = false) {
  opened = { key, isStale };
  fill(opened, () => read(key, isStale));
  document.getElementById("value").scrollIntoView({ block: "nearest" });
}

/** Reads the open key again, and shows the old value meanwhile. At most one read is in flight. */
async function refreshOpened() {
  const target = opened;
  target.isOutdated = true;
  if (target.isRefreshing) return;
  target.isRefreshing = true;
  while (target.isOutdated && target === opened) {
    target.isOutdated = false;
    await fill(target, async () => ({ error: null, ...(await read(target.key, target.isStale)) }));
  }
  target.isRefreshing = false;
}

async function read(key, isStale) {
  const path = `/api/databases/${database}/preview?key=${percentEncode(key)}`;
  try {
    const string = database === 0 && (await readString(key, isStale));
    if (string) return { ...string, preview: null };
  } catch (error) {
    if (error.status !== 409) throw error;
  }
  return { value: null, preview: await requestJson("GET", path) };
}

/** For a collection, this fails with status 409 or returns null. */
async function readString(key, isStale) {
  if (/^\.\.?$/.test(keyText(key))) return readByListing(key);
  const path = percentEncode(key);
  const { headers, bytes: value } = await request("GET", `/v1/kv/${path}${isStale ? "?stale" : ""}`);
  const ttl = isStale ? {} : await requestJson("GET", `/v1/ttl/${path}`).catch(() => ({}));
  return { value, version: headers.get("ETag")?.replaceAll('"', ""), ttlMs: ttl.ttl_ms };
}

/** Reads the keys `.` and `..`, which a browser removes from a path however they are encoded. */
async function readByListing(key) {
  const start = percentEncode(key);
  const [entry] = (await requestJson("GET", `/v1/kv?start=${start}&end=${start}%00`)).entries;
  if (!entry) throw new Error("The key does not exist, or has expired.");
  return entry.collection ? null : { value: fieldBytes(entry, "value"), version: entry.version };
}

function download(value) {
  const link = document.createElement("a");
  link.href = URL.createObjectURL(new Blob([value], { type: "application/octet-stream" }));
  link.download = "value.bin";
  link.click();
  URL.revokeObjectURL(link.href);
}

function stopWatch() {
  watching?.controller.abort();
  watching = null;
}

function startWatch() {
  stopWatch();
  const watch = { prefix: listing.prefix, controller: new AbortController(), state: "Connecting…", changes: [] };
  watching = watch;
  let frame;
  const onEvent = (name, data) => {
    watch.state = name === "interrupted" || name === "failure" ? "Reconnecting…" : "Live";
    if (name in CHANGE_NAMES) {
      const key = fieldBytes(data, "key");
      watch.changes = [{ ...data, name, key, atMs: Date.now() }, ...watch.changes.slice(0, CHANGES_MAX - 1)];
      if (opened && percentEncode(opened.key) === percentEncode(key)) refreshOpened();
    }
    cancelAnimationFrame(frame);
    frame = requestAnimationFrame(redraw);
  };
  const path = `/v1/watch?keys_only&prefix=${percentEncode(encode(watch.prefix))}`;
  fill(watch, () => streamEvents(path, watch.controller.signal, onEvent));
}

// A watch makes the shards store events, so it ends when the user leaves the page.
addEventListener("hashchange", stopWatch);

/** Returns a transaction that replaces the open key's value unless it has changed, or else an example. */
function txnTemplate() {
  const field = (name, data) => {
    const text = decode(data);
    const base64 = () => btoa(String.fromCharCode(...data));
    return text === null ? `"${name}_base64": "${base64()}"` : `"${name}": ${escapeJson(JSON.stringify(text))}`;
  };
  const isLoaded = opened?.value && !opened.error && opened.value.length <= HEX_BYTES_MAX;
  const key = field("key", opened?.key ?? encode("example"));
  const condition = isLoaded ? `"version": ${opened.version}` : '"exists": false';
  const ttl = isLoaded && opened.ttlMs ? `, "ttl_ms": ${opened.ttlMs}` : "";
  const put = `{"op": "put", ${key}, ${field("value", isLoaded ? opened.value : encode(""))}${ttl}}`;
  const lists = { compares: `{${key}, ${condition}}`, then: put, else: `{"op": "get", ${key}}` };
  const members = Object.entries(lists).map(([name, item]) => `  "${name}": [\n    ${item}\n  ]`);
  return `{\n${members.join(",\n")}\n}`;
}

function editTxn() {
  // Submitting the same text again after a timeout must not apply it twice.
  let last = {};
  const run = async ({ body }) => {
    if (body !== last.body) last = { body, id: Array.from(crypto.getRandomValues(new Uint8Array(16)), hex).join("") };
    const response = await request("POST", "/v1/txn", { body, headers: { "Idempotency-Key": last.id } });
    txnResult = decode(response.bytes);
    list(listing.prefix, listing.tokens);
    if (opened) refreshOpened();
    return JSON.parse(txnResult).succeeded
      ? "The comparisons held, and the `then` operations were applied."
      : "A comparison failed, and the `else` operations were applied.";
  };
  const editor = h("textarea", { name: "body", rows: 14, required: true, spellcheck: "false" }, txnTemplate());
  confirmAction({
    title: "Run a transaction?",
    text: "If all `compares` hold, the `then` operations are applied atomically, and otherwise those of `else`.",
    fields: h("label", { class: "field" }, "Transaction in JSON", editor),
    verb: "Run transaction",
    run,
  });
}

/** Loads the list when the user comes to the page. A listing reads every shard, so it is never polled. */
export function openKeys() {
  opened = txnResult = null;
  stopWatch();
  list(listing.prefix, []);
}

export function keys() {
  const toggleWatch = () => {
    if (watching) stopWatch();
    else startWatch();
    redraw();
  };
  const tools = [button(watching ? "Stop watching" : "Watch", toggleWatch), button("Transaction…", editTxn)];
  return h(
    "div",
    { class: "browser" },
    card({ id: "key-list", title: "Keys", tools: database === 0 && tools }, searchForm(), keyList(), pager()),
    h("div", { class: "details" }, valueCard(), txnCard(), changesCard()),
  );
}

function txnCard() {
  const head = { id: "txn-result", title: "Result of the transaction" };
  return txnResult && card(head, h("pre", { tabindex: 0 }, escapeJson(txnResult)));
}

function changesCard() {
  if (!watching) return null;
  const { changes, error, state } = watching;
  const columns = [
    { title: "Received", class: "wide", cell: ({ atMs }) => time(atMs) },
    { title: "Change", cell: ({ name }) => CHANGE_NAMES[name] },
    { title: "Key", cell: ({ key }) => button(keyText(key), () => open(key), { class: "quiet" }) },
    { title: "Version", class: "number", cell: ({ version }) => version },
  ];
  return card(
    { id: "changes", title: "Changes", note: error ? "Ended" : state },
    error && errorBox(error.message, button("Watch from now", startWatch)),
    changes.length > 0
      ? table("Table of changes", columns, changes, ({ shard, version }) => `${shard}/${version}`)
      : empty("No changes yet", `The last ${CHANGES_MAX} changes of the listed prefix appear here.`),
  );
}

function searchForm() {
  const onsubmit = (event) => {
    event.preventDefault();
    list(event.target.elements.prefix.value, []);
  };
  const openExact = ({ target }) => {
    const { prefix } = target.form.elements;
    if (prefix.value === "") prefix.focus();
    else open(encode(prefix.value));
  };
  const onchange = ({ target }) => {
    database = Number(target.value);
    listing.prefix = target.form.elements.prefix.value;
    openKeys();
  };
  const option = (_, value) => h("option", { value, selected: value === database }, `DB ${value}`);
  const label = "Prefix or key";
  const field = { name: "prefix", value: listing.prefix, placeholder: label, "aria-label": label };
  return h(
    "form",
    { class: "search", onsubmit },
    h("select", { "aria-label": "Database", onchange }, Array.from({ length: DATABASES }, option)),
    h("input", { ...field, autocomplete: "off", autocapitalize: "off", spellcheck: "false" }),
    h("button", { type: "submit", class: "primary" }, "List"),
    button("Get", openExact),
  );
}

function keyList() {
  const { keys, error, prefix } = listing;
  if (error) {
    const hints = {
      403: "Enter a prefix that your roles allow you to read.",
      503: "A listing needs every group. You can still enter a whole key and choose Get.",
    };
    return [errorBox(error.message), error.status in hints && empty("The keys cannot be listed", hints[error.status])];
  }
  if (!keys) return empty("Loading…");
  if (keys.length === 0) {
    return prefix
      ? empty("No key has this prefix")
      : empty("There are no keys", database === 0 && "Store one with `flotilla put KEY VALUE`.");
  }
  const openedPath = opened && percentEncode(opened.key);
  const item = ({ key, collection }) =>
    h(
      "li",
      null,
      button([collection && h("span", { class: "muted" }, collection), keyText(key)], () => open(key), {
        "aria-current": percentEncode(key) === openedPath,
      }),
    );
  return h("ul", { class: "key-list" }, keys.map(item));
}

function pager() {
  const { prefix, tokens, keys, next } = listing;
  const turn = (text, isPossible, pages) =>
    button(text, () => isPossible && list(prefix, pages), { "aria-disabled": !isPossible });
  return h(
    "div",
    { key: "pager", class: "pager" },
    h("span", { class: "muted" }, `Page ${tokens.length + 1}`, keys && ` · ${plural(keys.length, "key")}`),
    turn("Previous", tokens.length > 0, tokens.slice(0, -1)),
    turn("Next", Boolean(next), [...tokens, next]),
  );
}

const expiryFact = (ttlMs) => ["Expires", ttlMs === null ? "Never" : `In ${duration(ttlMs)}`];

function previewContent({ type, length, ttl_ms: ttlMs, elements }) {
  const partText = (part) => {
    const data = fieldBytes(part, "text");
    // The cut may be in the middle of a character.
    const text = decode(data, part.is_cut);
    return keyText(text === null ? data : encode(text)) + (part.is_cut ? "…" : "");
  };
  const pairs = (texts) => texts.map((text, index) => (index % 2 === 0 ? `${text}: ` : `${text}\n`)).join("");
  const rows = elements.map((parts, index) => {
    const [first, ...rest] = parts.map(partText);
    return { index, cells: [first, type === "stream" ? pairs(rest) : rest[0]] };
  });
  const columns = COLUMNS[type].map((title, column) => ({ title, cell: ({ cells }) => cells[column] }));
  const isString = type === "string";
  return [
    facts([["Type", type], ["Size", isString ? bytes(length) : plural(length, "element")], expiryFact(ttlMs)]),
    !isString && rows.length < length && h("p", { class: "muted" }, `${rows.length} of ${length} are shown.`),
    rows.length > 0 && table("Table of elements", columns, rows, ({ index }) => index),
  ];
}

function valueCard() {
  const head = { id: "value", title: "Value" };
  if (!opened) return card(head, empty("No key is open", "Select a key to see its value."));
  const { key, value, preview, error, version, ttlMs, isStale } = opened;
  const name = h("h3", { class: "key-name" }, keyText(key));
  if (error) {
    const offersStale = error.status === 503 && !isStale && database === 0;
    return card(head, name, errorBox(error.message, offersStale && button("Read a stale copy", () => open(key, true))));
  }
  if (preview) return card(head, name, previewContent(preview));
  if (!value) return card(head, name, empty("Loading…"));
  const text = decode(value.subarray(0, TEXT_BYTES_MAX), value.length > TEXT_BYTES_MAX);
  const isHex = text === null || valueFormat === "Hex";
  const limit = isHex ? HEX_BYTES_MAX : TEXT_BYTES_MAX;
  const tools = [
    text !== null && choice("Format", ["Text", "Hex"], valueFormat, (format) => (valueFormat = format)),
    button("Download", () => download(value)),
  ];
  const content = isHex ? hexDump(value.subarray(0, limit)) : escapeInvisible(text, "\n\r\t");
  return card(
    { ...head, tools },
    name,
    facts([
      ["Size", bytes(value.length)],
      ["Version", version],
      ttlMs !== undefined && expiryFact(ttlMs),
      isStale && ["Read", "Stale, so it may be outdated"],
    ]),
    value.length === 0 ? empty("The value is empty") : h("pre", { class: isHex ? "hex" : null, tabindex: 0 }, content),
    value.length > limit && h("p", { class: "muted" }, `Only the first ${bytes(limit)} are shown.`),
  );
}
