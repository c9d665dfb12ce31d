// The watch of the listed prefix, which only database 0 has. It keeps the open key current.

import { streamEvents } from "./api.js";
import { fieldBytes, percentEncode, visible } from "./bytes.js";
import { redraw } from "./dom.js";
import { time } from "./format.js";
import { isOpen, openKey, refreshKey } from "./key-value.js";
import { button, card, empty, errorBox, table } from "./widgets.js";

const CHANGES_MAX = 100;
const CHANGE_NAMES = { put: "Put", delete: "Deleted", expired: "Expired" };

/** The watch: its `prefix`, `controller` and `state`, the newest `changes` first, and any `error`. */
let watching = null;

/** Returns the prefix that is watched, if any. */
export function watchedPrefix() {
  return watching?.prefix;
}

export function stopWatch() {
  watching?.controller.abort();
  watching = null;
}

export async function startWatch(prefix) {
  stopWatch();
  const watch = { prefix, controller: new AbortController(), state: "Connecting…", changes: [] };
  watching = watch;
  redraw();
  let frame;
  const onEvent = (name, data) => {
    watch.state = name === "interrupted" || name === "failure" ? "Reconnecting…" : "Live";
    if (name in CHANGE_NAMES) {
      const key = fieldBytes(data, "key");
      watch.changes = [{ ...data, name, key, atMs: Date.now() }, ...watch.changes.slice(0, CHANGES_MAX - 1)];
      if (isOpen(key)) refreshKey();
    }
    cancelAnimationFrame(frame);
    frame = requestAnimationFrame(redraw);
  };
  const path = `/v1/watch?keys_only&prefix=${percentEncode(prefix)}`;
  await streamEvents(path, watch.controller.signal, onEvent).catch((error) => (watch.error = error));
  redraw();
}

export function changesCard() {
  if (!watching) return null;
  const { prefix, changes, error, state } = watching;
  const columns = [
    { title: "Received", class: "wide", cell: ({ atMs }) => time(atMs) },
    { title: "Change", cell: ({ name }) => CHANGE_NAMES[name] },
    { title: "Key", cell: ({ key }) => button(visible(key), () => openKey(0, key), { class: "quiet" }) },
    { title: "Version", class: "number", cell: ({ version }) => version },
  ];
  return card(
    { id: "changes", title: "Changes", note: error ? "Ended" : state },
    error &&
      errorBox(
        error.message,
        button("Watch from now", () => startWatch(prefix)),
      ),
    changes.length > 0
      ? table("Table of changes", columns, changes, ({ shard, version }) => `${shard}/${version}`)
      : empty("No changes yet", `The last ${CHANGES_MAX} changes of the listed prefix appear here.`),
  );
}
