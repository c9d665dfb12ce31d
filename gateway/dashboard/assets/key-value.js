// The open key: its value or its first elements, and the buttons that change it.

import { decode, fieldBytes, hexDump, isEqual, visible } from "./bytes.js";
import { h, memo, redraw } from "./dom.js";
import { bytes, duration, plural } from "./format.js";
import { hasStaleRead, readKey, readStale } from "./key-api.js";
import { changeTtl, deleteKey, editKey } from "./key-forms.js";
import { button, card, choice, empty, errorBox, facts, table } from "./widgets.js";

/** The headings of the elements of each Redis type. */
const COLUMNS = {
  hash: ["Field", "Value"],
  list: ["Element"],
  set: ["Member"],
  zset: ["Member", "Score"],
  stream: ["ID", "Fields"],
};
const TEXT_BYTES_MAX = 64 * 1024;
const HEX_BYTES_MAX = 4096;
const COUNTDOWN_MS = 1000;

/** The open key: `database`, `key`, `isStale`, and once it is loaded, its `state` from `readKey` or an `error`. */
let opened = null;
let valueFormat = "Text";

export function isOpen(key) {
  return opened !== null && isEqual(opened.key, key);
}

export function closeKey() {
  opened = null;
}

/** Opens the key, and returns whether it turned out to be missing while it was still open. */
export async function openKey(database, key, isStale = false) {
  const target = { database, key, isStale };
  opened = target;
  redraw();
  document.getElementById("value")?.scrollIntoView({ block: "nearest" });
  await refreshKey();
  return target === opened && target.error?.status === 404;
}

/** Reads the open key again, and shows the old value meanwhile. At most one read is in flight. */
export async function refreshKey() {
  const target = opened;
  target.isOutdated = true;
  if (target.isRefreshing) return;
  target.isRefreshing = true;
  while (target.isOutdated && target === opened) {
    target.isOutdated = false;
    const read = (target.isStale ? readStale : readKey)(target);
    Object.assign(
      target,
      await read.then(
        (state) => ({ state, error: null }),
        (error) => ({ state: null, error }),
      ),
    );
    redraw();
  }
  target.isRefreshing = false;
}

// When the TTL has run out, only the store knows whether a keep-alive has extended it.
setInterval(() => {
  const expiresAtMs = opened?.state?.expiresAtMs;
  if (!expiresAtMs || document.hidden) return;
  if (expiresAtMs <= Date.now() && !opened.isRefreshing) refreshKey();
  redraw();
}, COUNTDOWN_MS);

/** `onChange` is that of the forms. */
export function valueCard(onChange) {
  const head = { id: "value", title: "Value" };
  if (!opened) return card(head, empty("No key is open", "Select a key to see its value."));
  const { database, key, state, error, isStale } = opened;
  const name = h("h3", { class: "key-name" }, visible(key));
  if (error?.status === 404)
    return card(head, name, empty("The key does not exist", "It may have expired, or been deleted."));
  if (error) {
    const offersStale = error.status === 503 && !isStale && hasStaleRead(opened);
    const stale = offersStale && button("Read a stale copy", () => openKey(database, key, true));
    return card(head, name, errorBox(error.message, stale));
  }
  if (!state) return card(head, name, empty("Loading…"));
  const { value, type, length, version, expiresAtMs, writable } = state;
  const form = (text, show) => button(text, () => show({ database, key, ...state }, onChange), { key: text });
  return card(
    {
      ...head,
      tools: writable && [value && form("Edit…", editKey), form("TTL…", changeTtl), form("Delete…", deleteKey)],
    },
    name,
    facts([
      !value && ["Type", type],
      ["Size", value ? bytes(value.length) : plural(length, "element")],
      ["Version", version],
      !isStale && ["Expires", expiresAtMs === null ? "Never" : `In ${duration(expiresAtMs - Date.now())}`],
      isStale ? ["Read", "Stale, so it may be outdated"] : !writable && ["Access", "Read only"],
    ]),
    value ? stringContent(value, valueFormat) : collectionContent(state),
  );
}

const stringContent = memo((value, format) => {
  if (value.length === 0) return empty("The value is empty");
  const isCut = value.length > TEXT_BYTES_MAX;
  const isText = decode(value.subarray(0, TEXT_BYTES_MAX), isCut) !== null;
  const isHex = !isText || format === "Hex";
  const start = value.subarray(0, isHex ? HEX_BYTES_MAX : TEXT_BYTES_MAX);
  const content = isHex ? hexDump(start) : visible(start, { isCut, plain: "\n\r\t" });
  return [
    h("pre", { class: isHex ? "hex" : null, tabindex: 0 }, content),
    h(
      "div",
      { class: "value-tools" },
      h("span", { class: "muted" }, start.length < value.length && `Only the first ${bytes(start.length)} are shown.`),
      isText && choice("Format", ["Text", "Hex"], format, (chosen) => (valueFormat = chosen)),
      button("Download", () => download(value)),
    ),
  ];
});

function collectionContent({ type, length, elements }) {
  const show = (part) => [visible(fieldBytes(part, "text"), { isCut: part.is_cut }), part.is_cut && "…"];
  const pairs = (parts) => parts.map((part, index) => [part, index % 2 === 0 ? ": " : "\n"]);
  const rows = elements.map((parts, index) => {
    const [first, ...rest] = parts.map(show);
    return { index, cells: [first, type === "stream" ? pairs(rest) : rest[0]] };
  });
  const columns = COLUMNS[type].map((title, column) => ({ title, cell: ({ cells }) => cells[column] }));
  const shown = rows.length < length ? `${rows.length} of ${length} are shown. ` : "";
  return [
    h("p", { class: "muted" }, `${shown}To change elements, use a Redis client.`),
    rows.length > 0 && table("Table of elements", columns, rows, ({ index }) => index),
  ];
}

function download(value) {
  const link = document.createElement("a");
  link.href = URL.createObjectURL(new Blob([value], { type: "application/octet-stream" }));
  link.download = "value.bin";
  link.click();
  URL.revokeObjectURL(link.href);
}
