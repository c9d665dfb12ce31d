// The page of keys, and its list. Every request has the user's own permissions.

import { requestJson } from "./api.js";
import { decode, fieldBytes, isEqual, percentEncode, readings, startsWith, visible, visibleText } from "./bytes.js";
import { h, redraw } from "./dom.js";
import { plural } from "./format.js";
import { newKey } from "./key-forms.js";
import { closeKey, isOpen, openKey, refreshKey, valueCard } from "./key-value.js";
import { changesCard, startWatch, stopWatch, watchedPrefix } from "./key-watch.js";
import { button, card, empty, errorBox } from "./widgets.js";

const PAGE_KEYS = 100;
const DATABASES = 16;

/** The Redis database. */
let database = 0;
/** The page of keys: `prefix`, the `tokens` of the pages up to it, and `keys` and `next`, or `error`, once loaded. */
let listing = { prefix: new Uint8Array(), tokens: [] };

/** Loads a page, and returns whether it turned out to be empty or denied while it was still the newest. */
async function list(prefix, tokens) {
  // The same page stays visible while it is loaded again.
  const target = { prefix, tokens, keys: tokens === listing.tokens ? listing.keys : null };
  listing = target;
  if (watchedPrefix() && !isEqual(watchedPrefix(), prefix)) startWatch(prefix);
  redraw();
  const token = tokens.length > 0 ? `&page_token=${encodeURIComponent(tokens.at(-1))}` : "";
  const query = `keys_only&limit=${PAGE_KEYS}&prefix=${percentEncode(prefix)}${token}`;
  try {
    const page = await requestJson("GET", `/api/databases/${database}/keys?${query}`);
    target.keys = page.entries.map((entry) => ({ key: fieldBytes(entry, "key"), collection: entry.collection }));
    target.next = page.next_page_token;
  } catch (error) {
    target.error = error;
  }
  redraw();
  return target === listing && (target.error?.status === 403 || target.keys?.length === 0);
}

/** Calls `find` with each reading of `text`, for as long as it reports that it has found nothing. */
async function search(text, find) {
  const [literal, unescaped] = readings(text);
  if ((await find(literal)) && unescaped && (await find(unescaped))) find(literal);
}

/** Shows the keys with `prefix` in the database `number`, whatever the form holds. */
function browse(number, prefix) {
  if (number !== database) {
    closeKey();
    stopWatch();
  }
  database = number;
  list(prefix, []);
  document.querySelector(".search")?.reset();
}

/** Returns the prefixes that the user may read, or null for an admin. */
function readablePrefixes({ readable }) {
  return readable?.map((entry) => ({ database: entry.database, prefix: fieldBytes(entry, "prefix") })) ?? null;
}

/** Loads the list when the user comes to the page. A listing reads every shard, so it is never polled. */
export function openKeys(overview) {
  const readable = readablePrefixes(overview);
  const covers = (it) => it.database === database && startsWith(listing.prefix, it.prefix);
  const start = readable?.length > 0 && !readable.some(covers) ? readable[0] : { database, prefix: listing.prefix };
  browse(start.database, start.prefix);
}

// A watch makes the shards store events, so it ends when the user leaves the page.
addEventListener("hashchange", () => {
  stopWatch();
  closeKey();
});

function onChange(name) {
  if (name.database !== database) return;
  list(listing.prefix, listing.tokens);
  if (isOpen(name.key)) refreshKey();
  else openKey(database, name.key);
}

export function keys(overview) {
  const toggleWatch = () => {
    if (watchedPrefix()) stopWatch();
    else startWatch(listing.prefix);
    redraw();
  };
  const tools = [
    database === 0 && button(watchedPrefix() ? "Stop watching" : "Watch", toggleWatch),
    button("New…", () => newKey(database, decode(listing.prefix) ?? "", onChange)),
  ];
  const readable = readablePrefixes(overview);
  const body =
    readable?.length === 0 ? empty("You may not read any keys", "Ask an admin for a role that allows it.") : null;
  return h(
    "div",
    { class: "browser" },
    body
      ? card({ id: "key-list", title: "Keys" }, body)
      : card({ id: "key-list", title: "Keys", tools }, searchForm(), readableLine(readable), keyList(), pager()),
    h("div", { class: "details" }, valueCard(onChange), changesCard()),
  );
}

function searchForm() {
  const onsubmit = (event) => {
    event.preventDefault();
    search(event.target.elements.prefix.value, (prefix) => list(prefix, []));
  };
  const openExact = ({ target }) => {
    const { prefix } = target.form.elements;
    if (prefix.value === "") prefix.focus();
    else search(prefix.value, (key) => openKey(database, key));
  };
  const onchange = ({ target }) => browse(Number(target.value), readings(target.form.elements.prefix.value)[0]);
  const option = (_, value) => h("option", { value, selected: value === database }, `DB ${value}`);
  const label = "Prefix or key";
  const field = { name: "prefix", value: visibleText(listing.prefix), placeholder: label, "aria-label": label };
  return h(
    "form",
    { class: "search", onsubmit },
    h("select", { "aria-label": "Database", onchange }, Array.from({ length: DATABASES }, option)),
    h("input", { ...field, autocomplete: "off", autocapitalize: "off", spellcheck: "false" }),
    h("button", { type: "submit", class: "primary" }, "List"),
    button("Get", openExact),
  );
}

function readableLine(readable) {
  const link = ({ database, prefix }) => {
    const text = [
      prefix.length > 0 ? h("code", null, visible(prefix)) : "all keys",
      database !== 0 && ` in DB ${database}`,
    ];
    return button(text, () => browse(database, prefix), { class: "quiet" });
  };
  return readable && h("div", { id: "readable" }, h("span", { class: "muted" }, "You may read"), readable.map(link));
}

function keyList() {
  const { keys, error, prefix } = listing;
  if (error) {
    const hints = {
      403: "Choose one of the prefixes that you may read.",
      503: "A listing needs every group. You can still enter a whole key and choose Get.",
    };
    return [errorBox(error.message), error.status in hints && empty("The keys cannot be listed", hints[error.status])];
  }
  if (!keys) return empty("Loading…");
  if (keys.length === 0) return empty(prefix.length > 0 ? "No key has this prefix" : "There are no keys");
  // The list is one stop for the Tab key, so that the open key's buttons are near.
  const stop = keys.find(({ key }) => isOpen(key)) ?? keys[0];
  const item = (entry) => {
    const { key, collection } = entry;
    const text = [collection && h("span", { class: "muted" }, collection), visible(key)];
    const props = { "aria-current": isOpen(key), tabindex: entry === stop ? 0 : -1 };
    return h(
      "li",
      { key: percentEncode(key) },
      button(text, () => openKey(database, key), props),
    );
  };
  return h("ul", { class: "key-list", onkeydown: moveFocus }, keys.map(item));
}

function moveFocus(event) {
  const item = event.target.closest("li");
  const { firstChild: Home, lastChild: End } = event.currentTarget;
  const next = { ArrowUp: item?.previousSibling, ArrowDown: item?.nextSibling, Home, End }[event.key];
  if (!next) return;
  event.preventDefault();
  next.firstChild.focus();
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
