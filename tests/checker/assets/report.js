// Draws the charts of a report from its embedded JSON (`ChartData` in src/report/mod.rs). Times are in milliseconds.
// Text from the history is untrusted, so it is only inserted as text, never as markup.
//
//   Sections: helpers, timeline, counterexamples.
"use strict";
(() => {
  const root = document.documentElement;
  // Errors are stored in the DOM, where the browser test finds them.
  const reportError = (message) => { root.dataset.errors = `${root.dataset.errors || ""}${message}\n`; };
  window.addEventListener("error", (event) => reportError(event.message));

  const data = JSON.parse(document.getElementById("data").textContent);
  const SVG = "http://www.w3.org/2000/svg";
  const GUTTER = 118, MARGIN = 26;

  // ---- helpers ----------------------------------------------------------------------------------------------------

  function fill(node, attributes, children) {
    for (const [name, value] of Object.entries(attributes || {})) {
      if (name === "tip") node.tip = value;
      else if (value !== undefined && value !== null && value !== false) node.setAttribute(name, value);
    }
    for (const child of children) if (child !== null && child !== undefined) node.append(child);
    return node;
  }
  const el = (tag, attributes, ...children) => fill(document.createElement(tag), attributes, children);
  const svg = (tag, attributes, ...children) => fill(document.createElementNS(SVG, tag), attributes, children);
  const rect = (x, y, width, height, attributes) => svg("rect", { x, y, width: Math.max(width, 0), height, ...attributes });
  const line = (x1, y1, x2, y2, attributes) => svg("line", { x1, y1, x2, y2, ...attributes });
  const text = (x, y, content, attributes) => svg("text", { x, y, ...attributes }, content);
  const color = (gid) => `var(--g${gid === 0 ? 0 : 1 + (gid - 1) % 8})`;
  const group = (gid) => (gid === 0 ? "controller" : `group ${gid}`);
  const swatch = (background, caption, kind) =>
    el("span", { class: "key" }, el("i", { class: kind, style: `background:${background};border-color:${background}` }), caption);

  const time = (ms) => `${(ms / 1000).toFixed(3)} s`;
  function length(ms) {
    return ms < 1 ? `${Math.round(ms * 1000)} µs` : ms < 1000 ? `${ms < 10 ? ms.toFixed(1) : Math.round(ms)} ms` : `${(ms / 1000).toFixed(2)} s`;
  }
  const span = (from, to) => `${time(from)} to ${to === null ? "the end" : time(to)}${to === null ? "" : ` (${length(to - from)})`}`;

  // Returns a round step and the tick positions for a time axis with about `most` ticks at most.
  function ticks(from, to, most) {
    const steps = [1, 2, 5, 10, 20, 50, 100, 200, 500, 1e3, 2e3, 5e3, 1e4, 2e4, 3e4, 6e4, 12e4, 3e5, 6e5, 12e5, 18e5, 36e5, 72e5, 216e5, 864e5];
    const step = steps.find((step) => (to - from) / step <= most) || (to - from) / most;
    const found = [];
    for (let at = Math.ceil(from / step) * step; at <= to; at += step) found.push(at);
    return { step, found };
  }
  function formatTick(ms, step) {
    if (step >= 6e4) return `${Math.round(ms / 6e4)} min`;
    return `${(ms / 1000).toFixed(step >= 1000 ? 0 : step >= 100 ? 1 : step >= 10 ? 2 : 3)} s`;
  }

  const tip = el("div", { class: "tip", hidden: "" });
  document.body.append(tip);
  function showTip(event, caption) {
    tip.hidden = !caption;
    if (!caption) return;
    tip.textContent = caption;
    const box = tip.getBoundingClientRect();
    const left = event.clientX + 14 + box.width > innerWidth ? event.clientX - 14 - box.width : event.clientX + 14;
    const top = event.clientY + 16 + box.height > innerHeight ? event.clientY - 12 - box.height : event.clientY + 16;
    tip.style.left = `${Math.max(4, left)}px`;
    tip.style.top = `${Math.max(4, top)}px`;
  }
  document.addEventListener("pointermove", (event) => showTip(event, event.target.tip));

  // ---- timeline ----------------------------------------------------------------------------------------------------

  const whole = { from: 0, to: Math.max(data.span, 1) };
  const range = { ...whole };
  const place = el("div", { id: "timeline" });
  const plotWidth = () => Math.max(place.clientWidth - GUTTER - MARGIN, 50);
  function zoom(from, to) {
    const least = Math.max(whole.to / 1e5, 0.05);
    range.from = Math.max(whole.from, Math.min(from, to - least));
    range.to = Math.min(whole.to, Math.max(to, range.from + least));
    drawTimeline();
  }

  const describeAnnotation = (annotation) => [
    `${time(annotation.at)}: ${annotation.name.replaceAll("_", " ")}`,
    [annotation.gid !== null && group(annotation.gid), annotation.node !== null && `node ${annotation.node}`, annotation.shard !== null && `shard ${annotation.shard}`].filter(Boolean).join(", "),
    annotation.detail,
  ].filter(Boolean).join("\n");
  const describeFault = (fault) => [
    `${fault.kind}${fault.nodes.length ? ` on node ${fault.nodes.join(", ")}` : ""}`,
    fault.until === null ? time(fault.at) : span(fault.at, fault.until), fault.detail,
    fault.evidence ? `evidence: ${fault.evidence}` : "no evidence that it took effect",
  ].filter(Boolean).join("\n");

  const PATTERNS = { be_pulling: "M-2,2 l4,-4 M0,8 l8,-8 M6,10 l4,-4", sealed: "M0,0 l8,8 M8,0 l-8,8", gcing: "M2,2 h1 M6,6 h1" };
  const definitions = () => svg("defs", {}, ...Object.entries(PATTERNS).map(([name, d]) =>
    svg("pattern", { id: `p-${name}`, width: 8, height: 8, patternUnits: "userSpaceOnUse" }, svg("path", { d, stroke: "var(--card)", "stroke-width": name === "gcing" ? 1.6 : 1.3 }))));
  const PHASES = { serving: "serving", be_pulling: "serving, being pulled", sealed: "sealed for handoff", gcing: "serving, source deletion pending" };
  const EFFECTS = ["down", "paused", "partitioned", "degraded"];

  function zoomOnDrag() {
    const selection = el("div", { class: "selection" });
    const xOf = (event) => event.clientX - place.getBoundingClientRect().left;
    const timeAt = (x) => range.from + (range.to - range.from) * (x - GUTTER) / plotWidth();
    let start = null;
    place.addEventListener("dblclick", () => zoom(whole.from, whole.to));
    place.addEventListener("pointerdown", (event) => { start = xOf(event); event.preventDefault(); });
    place.addEventListener("pointermove", (event) => {
      if (start === null) return;
      selection.style.left = `${Math.min(start, xOf(event))}px`;
      selection.style.width = `${Math.abs(xOf(event) - start)}px`;
      place.append(selection);
    });
    addEventListener("pointerup", (event) => {
      const end = xOf(event);
      if (start !== null && Math.abs(end - start) > 3) zoom(timeAt(Math.min(start, end)), timeAt(Math.max(start, end)));
      start = null;
      selection.remove();
    });
  }

  function drawTimeline() {
    const width = plotWidth(), total = width + GUTTER + MARGIN;
    const x = (ms) => GUTTER + (ms - range.from) / (range.to - range.from) * width;
    const canvas = { x, width, y: 4, annotations: svg("g", {}), body: svg("g", { "clip-path": "url(#plot)" }), labels: svg("g", {}), back: svg("g", { "clip-path": "url(#plot)" }) };
    drawFaults(canvas);
    for (const track of data.timeline.nodes) drawNode(canvas, track);
    canvas.y += 8;
    for (const track of data.timeline.shards) drawShard(canvas, track);
    const height = canvas.y + 4;
    drawBackground(canvas, height);
    const { step, found } = ticks(range.from, range.to, 12);
    for (const at of found) canvas.labels.append(text(x(at), height + 14, formatTick(at, step), { class: "soft", "text-anchor": "middle" }));
    const clip = svg("clipPath", { id: "plot" }, rect(GUTTER, 0, width, height + 20));
    place.replaceChildren(svg("svg", { width: total, height: height + 20, role: "img", "aria-label": "timeline of nodes and shards" },
      svg("defs", {}, clip), definitions(), canvas.back, canvas.body, svg("g", { "clip-path": "url(#plot)" }, canvas.annotations), canvas.labels));
  }

  // Draws the visible part of a time interval, widened if necessary so that it stays visible.
  function drawInterval(canvas, from, to, y, height, attributes) {
    if (to < range.from || from > range.to) return null;
    const a = Math.max(canvas.x(from), GUTTER - 2), b = Math.min(canvas.x(to), GUTTER + canvas.width + 2);
    const box = rect(a, y, Math.max(b - a, 0.8), height, attributes);
    canvas.body.append(box);
    return { a, b, box };
  }
  function label(canvas, y, caption, className) {
    canvas.labels.append(text(GUTTER - 8, y, caption, { "text-anchor": "end", class: className }));
  }

  function drawFaults(canvas) {
    if (!data.faults.length) return;
    const rows = 1 + Math.max(...data.faults.map((fault) => fault.row));
    label(canvas, canvas.y + 11, "faults");
    for (const fault of data.faults) {
      const y = canvas.y + fault.row * 15, to = fault.until === null ? fault.at : fault.until;
      const seen = drawInterval(canvas, fault.at, to, y, 13, { fill: `var(--${fault.effect})`, rx: 2, "data-fault": fault.kind, tip: describeFault(fault) });
      if (!seen) continue;
      const caption = fault.nodes.length && fault.nodes.length < 4 ? `${fault.kind} ${fault.nodes.join(",")}` : fault.kind;
      if (fault.until === null) seen.box.setAttribute("width", 3);
      if (seen.b - seen.a > caption.length * 5.4 + 6) canvas.body.append(text(seen.a + 4, y + 10, caption, { class: "inside" }));
    }
    canvas.y += rows * 15 + 8;
  }

  const ROLE_ALPHA = { leader: 1, candidate: 1, follower: 0.26, learner: 0.12, starting: 0.06, stopped: 0.9 };
  function drawNode(canvas, track) {
    const row = 12, top = canvas.y, height = Math.max(track.rows.length * row, 14);
    canvas.labels.append(text(4, top + height / 2 + 4, `node ${track.node}`), line(0, top + height + 2.5, GUTTER + canvas.width, top + height + 2.5, { stroke: "var(--line)" }));
    track.rows.forEach(({ gid, segments }, at) => {
      const y = top + at * row;
      label(canvas, y + 9.5, gid === 0 ? "controller" : `group ${gid}`, "soft small");
      for (const [from, to, now] of segments) drawRole(canvas, track.node, gid, y, row - 2, from, to, now);
    });
    for (const [from, to] of track.unresponsive) drawInterval(canvas, from, to, top, height - 1, { fill: "var(--unresponsive)", "fill-opacity": 0.55, "data-state": "unresponsive", tip: `node ${track.node} did not respond\n${span(from, to)}` });
    for (const [from, to, { effect, kind }] of track.states) {
      const solid = effect === "down";
      const seen = drawInterval(canvas, from, to, top, height - 1, { fill: `var(--${effect})`, "fill-opacity": solid ? 0.85 : 0.3, stroke: `var(--${effect})`, "stroke-width": solid ? 0 : 1, "data-state": effect, tip: `node ${track.node} ${effect}: ${kind}\n${span(from, to)}` });
      if (seen && seen.b - seen.a > kind.length * 6 + 6) canvas.body.append(text((seen.a + seen.b) / 2, top + height / 2 + 3, kind, { class: solid ? "inside" : "small", "text-anchor": "middle", "pointer-events": "none" }));
    }
    const annotations = data.annotations.filter((annotation) => annotation.node === track.node && annotation.at >= range.from && annotation.at <= range.to);
    for (const annotation of annotations) {
      const at = Math.max(0, track.rows.findIndex(({ gid }) => gid === annotation.gid));
      drawAnnotation(canvas, annotation, top + at * row, row - 2);
    }
    canvas.y += height + 5;
  }
  function drawRole(canvas, node, gid, y, height, from, to, now) {
    const fills = { candidate: "var(--amber)", stopped: "var(--red)" };
    const caption = `node ${node}, ${group(gid)}: ${now.role} in term ${now.term}, member ${now.member}${now.problem ? `\n${now.problem}` : ""}\n${span(from, to)}`;
    const seen = drawInterval(canvas, from, to, y, height, { fill: fills[now.role] || color(gid), "fill-opacity": ROLE_ALPHA[now.role] ?? 0.15, "data-role": now.role, tip: caption });
    if (seen && now.role === "leader" && seen.b - seen.a > 24) canvas.body.append(text(seen.a + 4, y + height - 2, `t${now.term}`, { class: "inside" }));
  }
  function drawAnnotation(canvas, annotation, y, height) {
    const x = canvas.x(annotation.at);
    canvas.annotations.append(
      line(x, y - 1, x, y + height + 1, { stroke: "var(--text)", "data-annotation": annotation.name }),
      rect(x - 3, y, 6, height, { fill: "transparent", tip: describeAnnotation(annotation) }));
  }

  function drawShard(canvas, track) {
    const many = data.timeline.shards.length > 24, row = many ? 10 : 16, main = many ? 6 : 11, top = canvas.y;
    label(canvas, top + main - 1, `shard ${track.shard}`, "small");
    for (const [from, to, now] of track.owner) {
      const caption = `shard ${track.shard}: group ${now.gid}, ${PHASES[now.phase] || now.phase} (${now.phase}), config ${now.config}\n${span(from, to)}`;
      const seen = drawInterval(canvas, from, to, top, main, { fill: color(now.gid), "fill-opacity": now.phase === "sealed" ? 0.55 : 1, "data-phase": now.phase, tip: caption });
      if (seen && PATTERNS[now.phase]) canvas.body.append(rect(seen.a, top, Math.max(seen.b - seen.a, 0.8), main, { fill: `url(#p-${now.phase})`, "pointer-events": "none" }));
      if (seen && !many && seen.b - seen.a > 26) canvas.body.append(text(seen.a + 4, top + main - 2.5, `g${now.gid}`, { class: "inside" }));
    }
    for (const [from, to, gid] of track.pulling) drawInterval(canvas, from, to, top + main, row - main - 2, { fill: color(gid), "data-phase": "pulling", tip: `shard ${track.shard}: group ${gid} is pulling it\n${span(from, to)}` });
    for (const annotation of data.annotations) if (annotation.shard === track.shard && annotation.at >= range.from && annotation.at <= range.to) drawAnnotation(canvas, annotation, top, main);
    canvas.y += row;
  }

  function drawBackground(canvas, height) {
    for (const fault of data.faults) {
      if (fault.until === null || fault.until < range.from || fault.at > range.to) continue;
      canvas.back.append(rect(canvas.x(fault.at), 0, canvas.x(fault.until) - canvas.x(fault.at), height, { fill: `var(--${fault.effect})`, "fill-opacity": 0.1 }));
    }
    for (const at of data.violations) canvas.annotations.append(line(canvas.x(at), 0, canvas.x(at), height, { stroke: "var(--red)", "stroke-width": 1.5, "data-violation": at }));
    if (data.healed !== null) canvas.annotations.append(line(canvas.x(data.healed), 0, canvas.x(data.healed), height, { stroke: "var(--green)", "stroke-width": 1.5, "data-healed": data.healed }));
  }

  function timeline() {
    const parent = document.getElementById("run");
    const bar = el("div", { class: "bar" }, "drag to zoom, double-click to reset", el("span", { class: "push" }));
    const button = (caption, act) => { const made = el("button", {}, caption); made.addEventListener("click", act); bar.append(made); };
    button("whole run", () => zoom(whole.from, whole.to));
    if (data.violations.length) button("around the first violation", () => zoom(data.violations[0] - whole.to / 40, data.violations[0] + whole.to / 80));
    if (data.healed !== null) button("after healing", () => zoom(data.healed, whole.to));
    const effects = EFFECTS.filter((effect) => data.faults.some((fault) => fault.effect === effect));
    const keys = el("div", { class: "bar" }, ...[...effects, "unresponsive"].map((state) => swatch(`var(--${state})`, state)), swatch("var(--text)", "event", "tick"),
      data.violations.length ? swatch("var(--red)", "violation", "tick") : null, data.healed !== null ? swatch("var(--green)", "healed", "tick") : null);
    const card = el("div", { class: "card" }, bar, keys);
    parent.append(el("h2", {}, "Timeline"), card);
    const patterned = (phase) => el("span", { class: "key" }, svg("svg", { width: 24, height: 10 }, rect(0, 0, 24, 10, { fill: "var(--g1)", "fill-opacity": phase === "sealed" ? 0.55 : 1 }), rect(0, 0, 24, 10, { fill: `url(#p-${phase})` })), PHASES[phase]);
    card.append(el("div", { class: "bar" }, el("span", {}, el("b", {}, "Nodes and shards"), ` as sampled${data.timeline.omitted ? `; ${data.timeline.omitted} short segments omitted` : ""}`),
      ...data.timeline.groups.map((gid) => swatch(color(gid), group(gid))),
      el("span", { class: "key" }, svg("svg", { width: 48, height: 10 }, rect(0, 0, 24, 10, { fill: "var(--g1)" }), rect(24, 0, 24, 10, { fill: "var(--g1)", "fill-opacity": 0.26 })), "leader (with term), follower"), swatch("var(--amber)", "candidate")),
      el("div", { class: "bar" }, ...["be_pulling", "sealed", "gcing"].map(patterned),
        el("span", { class: "key" }, svg("svg", { width: 24, height: 10 }, rect(0, 7, 24, 3, { fill: "var(--g2)" })), "thin bar: the group pulling the shard")));
    card.append(place);
    zoomOnDrag();
    addEventListener("resize", drawTimeline);
    drawTimeline();
  }

  // ---- counterexamples: calls and returns in order, not to scale ---------------------------------------------------

  function counterexamples() {
    const parent = document.getElementById("counterexamples");
    if (!data.counterexamples.length) return;
    parent.append(el("h2", {}, data.counterexamples.length === 1 ? "Counterexample" : "Counterexamples"), el("p", { class: "note" },
      "Each bar is an operation, from its call to its return. The horizontal axis shows the order of calls and returns and is not to scale. Overlapping operations are concurrent and may take effect in any order."));
    for (const example of data.counterexamples) parent.append(counterexampleCard(example));
  }

  function counterexampleCard(example) {
    const where = example.shard === null ? "" : ` in shard ${example.shard}`;
    const left = example.before + example.after;
    const card = el("div", { class: "card" }, el("p", {}, "key ", el("code", {}, example.key), `${where}, ${example.operations.length} operations${left ? ` (${example.before} before and ${example.after} after them omitted)` : ""}`));
    for (const finding of example.findings) card.append(el("p", { class: "bad reason" }, `${finding.check} at ${time(finding.at)}: ${finding.reason}`));
    card.append(el("div", { class: "bar" }, swatch("var(--read)", "read"), swatch("var(--write)", "write"), swatch("var(--unknown)", "outcome unknown: may take effect at any later time"), swatch("var(--fail)", "failed"), swatch("var(--red)", "violation")));
    const scroll = card.appendChild(el("div", { class: "scroll" }));
    const rows = el("tbody", {});
    scroll.append(bars(example, rows, scroll));
    card.append(el("h3", {}, "Operations"), el("div", { class: "scroll low" }, el("table", { class: "ops" }, rows)));
    return card;
  }

  // Assigns each client a row. A row is reused after its client's last operation has returned.
  function rowsOf(operations) {
    const rows = new Map(), free = [];
    let count = 0;
    operations.forEach((operation, at) => {
      if (!rows.has(operation.client)) rows.set(operation.client, free.length ? free.shift() : count++);
      const later = operations.slice(at + 1).some((other) => other.client === operation.client);
      if (!later && operation.returned !== null) free.push(rows.get(operation.client));
    });
    return { row: (client) => rows.get(client), count };
  }

  function bars(example, table, scroll) {
    const { operations } = example, STEP = 18, ROW = 30, LEFT = 34;
    const timestamps = [...operations.flatMap((one) => (one.returned === null ? [one.called] : [one.called, one.returned])), ...example.findings.map((one) => one.at)];
    const order = [...new Set(timestamps)].sort((a, b) => a - b);
    const place = new Map(order.map((at, rank) => [at, LEFT + rank * STEP]));
    const { row, count } = rowsOf(operations);
    const right = LEFT + order.length * STEP + 90, height = count * ROW + 34;
    const picture = svg("svg", { width: right + 20, height, class: "history" });
    let shown = -1e9;
    for (const at of order) {
      const x = place.get(at);
      if (x - shown < 78) continue;
      shown = x;
      picture.append(line(x, 0, x, height - 18, { stroke: "var(--line)" }), text(x, height - 6, time(at), { class: "soft small", "text-anchor": "middle" }));
    }
    const next = new Map();
    let target = null;
    for (const operation of [...operations].reverse()) {
      const x = place.get(operation.called), y = row(operation.client) * ROW + 16;
      const end = operation.returned === null ? right : Math.max(place.get(operation.returned), x + 5);
      const fill = operation.impossible ? "var(--red)" : `var(--${operation.class})`;
      const open = operation.returned === null;
      const box = rect(x, y, (open ? Math.min(end, (next.get(row(operation.client)) ?? end) - 4) : end) - x, 8, { fill, "fill-opacity": open ? 0.35 : 1, rx: 2, class: operation.impossible ? "operation impossible" : "operation", tip: operation.description });
      const charsMax = ((next.get(row(operation.client)) ?? right + 200) - x) / 5.6;
      const first = operations.find((other) => other.client === operation.client) === operation;
      const full = first ? `c${operation.client}: ${operation.label}` : operation.label;
      const fitted = full.length > charsMax ? `${full.slice(0, Math.max(charsMax - 1, 0))}…` : full;
      picture.append(box, text(x, y - 3, charsMax < 3 ? "" : fitted, { class: "small", style: operation.impossible ? "fill:var(--red);font-weight:600" : "", tip: operation.description }));
      next.set(row(operation.client), x);
      const tableRow = el("tr", { class: operation.impossible ? "impossible" : "" }, el("td", {}, operation.description));
      table.prepend(tableRow);
      box.addEventListener("pointerenter", () => tableRow.classList.add("lit"));
      box.addEventListener("pointerleave", () => tableRow.classList.remove("lit"));
      if (operation.impossible) target = { x, tableRow };
    }
    for (const finding of example.findings) if (!target) picture.append(line(place.get(finding.at), 0, place.get(finding.at), height - 18, { stroke: "var(--red)", "stroke-dasharray": "4 3" }));
    if (target) requestAnimationFrame(() => { scroll.scrollLeft = target.x - scroll.clientWidth / 2; const box = target.tableRow.closest(".scroll"); box.scrollTop = target.tableRow.offsetTop - box.clientHeight / 2; });
    return picture;
  }

  for (const part of [counterexamples, timeline]) {
    try { part(); } catch (error) { reportError(`${part.name}: ${error.stack}`); console.error(error); }
  }
  root.dataset.drawn = "yes";
})();
