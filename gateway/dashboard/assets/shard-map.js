// The shard map: one cell per shard, in the row of the group that holds it. A moving shard also has a placeholder in
// the other group's row. To the keyboard and to screen readers, the whole map is one list box.

import { moveShard, moveTargets } from "./actions.js";
import { classes, h, memo, redraw } from "./dom.js";
import { bytes, compact, count, groupName, plural } from "./format.js";
import { badge, button, card, choice, empty, facts, icon } from "./widgets.js";

const OWNER_COLORS = 6;
const HEAT_LEVELS = 5;
/** With more groups than this, they are laid out side by side. */
const FULL_WIDTH_ROWS_MAX = 6;

/** What the colour of a cell can stand for, besides its owner. */
const MEASURES = {
  Size: { field: "bytes", format: bytes },
  Load: { field: "ops_per_second", format: (value) => `${compact(value)} ops/s` },
};

let colorBy = "Owner";
/** The number of the selected shard, or null. */
let selected = null;

/** During a handoff or an election, requests wait briefly instead of failing, so it is not shown as an outage. */
export function isAvailable(shard) {
  return shard.served || shard.in_cutover || shard.waiting;
}

export function shardMap(overview) {
  return view(overview, colorBy, selected);
}

// With thousands of shards this is the largest view, so other changes to the page skip it.
const view = memo((overview) => {
  const { shards } = overview;
  const head = { id: "shards", title: "Shards" };
  if (shards.length === 0) return card(head, empty("No shards are known", "The problems above say why."));
  const measure = MEASURES[colorBy];
  const top = measure && shards.reduce((top, shard) => (shard[measure.field] > top[measure.field] ? shard : top));
  const rows = rowsOf(overview);
  const size = shards.length <= 256 ? "large" : shards.length <= 1024 ? "medium" : "small";
  const shard = shards.find(({ shard }) => shard === selected);
  const map = {
    class: classes("map", size, rows.length > FULL_WIDTH_ROWS_MAX && "side-by-side"),
    role: "listbox",
    tabindex: 0,
    "aria-label": "Shards by group",
    "aria-activedescendant": shard && `shard-${selected}`,
    onclick: (event) => select(shardAt(event) ?? selected),
    onkeydown: (event) => onKey(event, shard, overview),
    onpointerover: (event) => setTooltip(event, shards),
  };
  const tools = [
    size !== "large" && shardField(shards),
    choice("Colour the shards by", ["Owner", ...Object.keys(MEASURES)], colorBy, (name) => (colorBy = name)),
  ];
  return card(
    { ...head, note: count(shards.length), tools },
    h(
      "div",
      map,
      rows.map((row) => groupRow(row, measure, top)),
    ),
    legend(measure, top, overview.hot_shards.length > 0),
    h(
      "div",
      { id: "selection" },
      shard ? details(shard, overview) : h("p", { class: "muted" }, "Select a shard to see its size and load."),
    ),
  );
});

/** Returns the cells of each group. Shards without an owner are in a row with gid 0. */
function rowsOf({ groups, shards, moves, hot_shards }) {
  const rows = new Map(groups.filter(({ gid }) => gid !== 0).map(({ gid }) => [gid, []]));
  const add = (gid, cell) => (rows.get(gid) ?? rows.set(gid, []).get(gid)).push(cell);
  const movesByShard = new Map(moves.map((move) => [move.shard, move]));
  for (const shard of shards) {
    const move = movesByShard.get(shard.shard);
    add(shard.owner, { shard, move, isHot: hot_shards.some((hot) => hot.shard === shard.shard) });
    for (const gid of move ? [move.from, move.to] : []) {
      if (gid !== shard.owner && gid !== 0) add(gid, { shard, move, isPlaceholder: true });
    }
  }
  const all = [...rows].map(([gid, cells], index) => ({ gid, cells, color: `owner-${index % OWNER_COLORS}` }));
  // A map of many groups scrolls, so those that are down come first.
  const isDown = ({ cells }) => cells.length > 0 && cells.every(({ shard }) => !isAvailable(shard));
  return all.length > FULL_WIDTH_ROWS_MAX ? all.sort((a, b) => isDown(b) - isDown(a)) : all;
}

function groupRow({ gid, cells, color }, measure, top) {
  const name = gid === 0 ? "No owner" : groupName(gid);
  const held = cells.filter((cell) => !cell.isPlaceholder).length;

  return h(
    "div",
    { key: gid, class: `map-row ${color}`, role: "group", "aria-label": name },
    h(
      "div",
      { class: "map-label", "aria-hidden": true },
      h("strong", null, name),
      h("span", { class: "muted" }, plural(held, "shard")),
    ),
    h(
      "div",
      { class: "cells" },
      cells.map((item) => cell(item, gid, measure && heatClass(item.shard[measure.field], top[measure.field]))),
    ),
  );
}

/** The scale is a square root, so that one outlier does not give all other shards the same colour. */
function heatClass(value, peak) {
  return `heat-${Math.min(Math.floor(Math.sqrt(value / (peak || 1)) * HEAT_LEVELS), HEAT_LEVELS - 1)}`;
}

function cell({ shard, move, isHot, isPlaceholder }, gid, heat) {
  const number = shard.shard;
  const common = { key: number, "data-shard": number };
  if (isPlaceholder) {
    const style = { "--copied": `${gid === move.to ? (move.percent ?? 0) : 0}%` };
    return h("span", { ...common, class: "cell placeholder", style, "aria-hidden": true }, number);
  }
  const states = [move && "moving", isHot && "overloads its group", !isAvailable(shard) && "not served"];
  const props = {
    ...common,
    id: `shard-${number}`,
    class: classes("cell", heat, move && "moving", isHot && "hot", !isAvailable(shard) && "unserved"),
    role: "option",
    "aria-label": [`Shard ${number}`, ...states.filter(Boolean)].join(", "),
    "aria-selected": number === selected,
  };
  return h("span", props, number);
}

function legend(measure, top, hasHotShard) {
  const swatch = (name) => h("span", { class: `cell ${name}` });
  const levels = Array.from({ length: HEAT_LEVELS }, (_, level) => swatch(`heat-${level}`));
  return h(
    "ul",
    { class: "legend map-legend" },
    h("li", null, swatch("moving"), "Moving"),
    h("li", null, swatch("placeholder"), "Copy in the other group"),
    h("li", null, swatch("unserved"), "Not served"),
    hasHotShard && h("li", null, swatch("hot"), "Overloads its group"),
    measure &&
      h(
        "li",
        { class: "scale" },
        "0",
        h("span", null, levels),
        measure.format(top[measure.field]),
        top[measure.field] > 0 &&
          button(`Shard ${top.shard}`, () => select(top.shard), { class: "quiet", title: "Select the highest" }),
      ),
  );
}

function canMove(shard, { admin, groups, moves }) {
  const isMoving = moves.some((move) => move.shard === shard.shard);
  return admin && !isMoving && shard.owner !== 0 && moveTargets(shard, groups).length > 0;
}

function details(shard, overview) {
  const move = overview.moves.find((move) => move.shard === shard.shard);
  const hot = overview.hot_shards.find((hot) => hot.shard === shard.shard);
  return [
    h("h3", null, `Shard ${shard.shard}`),
    facts([
      ["Group", [shard.owner || "none", move && move.to !== shard.owner && [icon("arrow"), move.to]]],
      ["Keys", count(shard.keys)],
      ["Size", bytes(shard.bytes)],
      ["Load", MEASURES.Load.format(shard.ops_per_second)],
    ]),
    hot && badge("warning", `${hot.traffic_percent}% of all traffic`),
    !isAvailable(shard) && badge("critical", "Not served"),
    overview.admin &&
      button("Move…", () => canMove(shard, overview) && moveShard(shard, overview.groups), {
        "aria-disabled": !canMove(shard, overview),
      }),
    hot?.busy_keys.length > 0 && h("p", { class: "busy-keys" }, "Busiest keys", hot.busy_keys.map(busyKey)),
  ];
}

function busyKey({ key, database, percent }) {
  return h("span", null, h("code", null, key), ` ${percent}%`, database > 0 && ` (database ${database})`);
}

/** A field that selects a shard by its number, for cells that are too small to show theirs. */
function shardField(shards) {
  const oninput = ({ target }) => select(Number.isInteger(target.valueAsNumber) ? target.valueAsNumber : null);
  const props = { type: "number", min: 0, max: shards.length - 1, placeholder: "Shard", oninput };
  return h("input", { ...props, "aria-label": "Select a shard by its number" });
}

function select(number) {
  selected = number;
  redraw();
  document.getElementById(`shard-${number}`)?.scrollIntoView({ block: "nearest" });
}

function shardAt({ target }) {
  return target.dataset.shard === undefined ? null : Number(target.dataset.shard);
}

/** Sets a cell's tooltip when the pointer reaches it, which is cheaper than updating them all every second. */
function setTooltip(event, shards) {
  const number = shardAt(event);
  const shard = shards.find(({ shard }) => shard === number);
  if (!shard) return;
  const load = MEASURES.Load.format(shard.ops_per_second);
  event.target.title = `Shard ${number}: ${plural(shard.keys, "key")}, ${bytes(shard.bytes)}, ${load}`;
}

function onKey(event, shard, overview) {
  if (event.altKey || event.ctrlKey || event.metaKey) return;
  if (event.key === "Enter" && shard && canMove(shard, overview)) {
    event.preventDefault();
    moveShard(shard, overview.groups);
    return;
  }
  const cells = [...event.currentTarget.querySelectorAll("[role=option]")];
  const index = cells.findIndex((cell) => cell.id === `shard-${selected}`);
  const destination = {
    ArrowLeft: () => cells[index - 1],
    ArrowRight: () => cells[index + 1],
    ArrowUp: () => verticalNeighbor(cells, cells[index], -1),
    ArrowDown: () => verticalNeighbor(cells, cells[index], 1),
    Home: () => cells[0],
    End: () => cells.at(-1),
  }[event.key];
  if (!destination) return;
  event.preventDefault();
  const next = index < 0 && event.key !== "End" ? cells[0] : destination();
  if (next) select(Number(next.dataset.shard));
}

/** Returns the nearest cell above (`direction` -1) or below (1) the cell `from`. */
function verticalNeighbor(cells, from, direction) {
  let nearest = { distance: Infinity };
  for (const cell of cells) {
    const ahead = (cell.offsetTop - from.offsetTop) * direction;
    const distance = ahead * 10 + Math.abs(cell.offsetLeft - from.offsetLeft);
    if (ahead > 0 && distance < nearest.distance) nearest = { cell, distance };
  }
  return nearest.cell;
}
