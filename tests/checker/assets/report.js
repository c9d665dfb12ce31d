// Draws the charts of a report from its embedded JSON (`ChartData` in src/report/mod.rs). Times are in milliseconds.
// Text from the history is untrusted, so it is only inserted as text, never as markup.
//
//   Sections: helpers, shared time axis, traffic (uPlot), timeline (SVG), counterexamples, sequence diagram.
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
  const css = (name) => getComputedStyle(root).getPropertyValue(name).trim();
  const color = (gid) => `var(--g${gid === 0 ? 0 : 1 + (gid - 1) % 8})`;
  const group = (gid) => (gid === 0 ? "controller" : `group ${gid}`);
  const swatch = (background, caption, kind) =>
    el("span", { class: "key" }, el("i", { class: kind, style: `background:${background};border-color:${background}` }), caption);

  function time(ms, digits = 3) {
    if (ms === null || ms === undefined) return "never";
    return `${(ms / 1000).toFixed(digits)} s`;
  }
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

  const copy = document.getElementById("copy");
  if (copy && navigator.clipboard) {
    copy.hidden = false;
    copy.addEventListener("click", () => navigator.clipboard.writeText(document.getElementById("command").textContent));
  }

  // ---- the time axis, shared by all charts -------------------------------------------------------------------------

  const whole = { from: 0, to: Math.max(data.span, 1) };
  const range = { ...whole };
  const charts = [];
  function zoom(from, to) {
    const least = Math.max(whole.to / 1e5, 0.05);
    range.from = Math.max(whole.from, Math.min(from, to - least));
    range.to = Math.min(whole.to, Math.max(to, range.from + least));
    charts.forEach((part) => part.redraw());
  }
  // Moves the cursor of every chart but `except` to time `at`, or hides it if `at` is null.
  const point = (at, except) => charts.forEach((part) => part !== except && part.point(at));

  const ANNOTATION_KINDS = [
    { kind: "election", name: "elections", color: "--g4" },
    { kind: "move", name: "moves, joins, leaves", color: "--g3" },
    { kind: "other", name: "other events", color: "--grey" },
  ];
  for (const annotation of data.annotations) annotation.kind = ANNOTATION_KINDS.findIndex(({ kind }) => kind === annotation.kind);
  const describeAnnotation = (annotation) => [
    `${time(annotation.at)}: ${annotation.name.replaceAll("_", " ")}`,
    [annotation.gid !== undefined && group(annotation.gid), annotation.node !== undefined && `node ${annotation.node}`, annotation.shard !== undefined && `shard ${annotation.shard}`].filter(Boolean).join(", "),
    annotation.detail,
  ].filter(Boolean).join("\n");
  const describeFault = (fault) => [
    `${fault.kind}${fault.nodes.length ? ` on node ${fault.nodes.join(", ")}` : ""}`,
    fault.until === null ? time(fault.at) : span(fault.at, fault.until), fault.detail,
    fault.evidence ? `evidence: ${fault.evidence}` : "no evidence that it took effect",
  ].filter(Boolean).join("\n");

  // ---- throughput and latency (uPlot) -----------------------------------------------------------------------------

  function bands(plot) {
    const { ctx, bbox } = plot;
    const x = (ms) => plot.valToPos(ms, "x", true);
    ctx.save();
    ctx.beginPath();
    ctx.rect(bbox.left, bbox.top, bbox.width, bbox.height);
    ctx.clip();
    for (const fault of data.faults) {
      const from = x(fault.at), to = fault.until === null ? from + 2 : x(fault.until);
      ctx.globalAlpha = 0.13;
      ctx.fillStyle = css(`--${fault.effect}`);
      ctx.fillRect(from, bbox.top, Math.max(to - from, 1), bbox.height);
    }
    ctx.globalAlpha = 0.75;
    for (const annotation of data.annotations) {
      if (annotation.kind > 1) continue;
      ctx.fillStyle = css(ANNOTATION_KINDS[annotation.kind].color);
      ctx.fillRect(x(annotation.at) - devicePixelRatio, bbox.top, 2 * devicePixelRatio, 9 * devicePixelRatio);
    }
    vertical(ctx, bbox, data.violations.map(x), "--red");
    if (data.healed !== null) vertical(ctx, bbox, [x(data.healed)], "--green");
    ctx.restore();
  }
  function vertical(ctx, bbox, places, name) {
    ctx.globalAlpha = 0.9;
    ctx.fillStyle = css(name);
    for (const x of places) ctx.fillRect(x, bbox.top, Math.max(1, devicePixelRatio), bbox.height);
  }

  function chart(place, height, series, values, scale, labels) {
    const part = { place };
    const soft = css("--soft"), faint = css("--line");
    const axis = { stroke: soft, font: "11px system-ui, sans-serif", grid: { stroke: faint, width: 1 }, ticks: { stroke: faint, width: 1 } };
    const options = {
      width: place.clientWidth, height, padding: [6, MARGIN, 0, 0], legend: { show: false },
      scales: { x: { time: false, range: () => [range.from, range.to] }, y: scale },
      cursor: { y: false, drag: { x: true, y: false, setScale: false }, bind: { dblclick: () => () => zoom(whole.from, whole.to) } },
      axes: [
        { ...axis, size: 28, splits: (_, __, from, to) => ticks(from, to, 12).found, values: (_, found) => found.map((at) => formatTick(at, found.length > 1 ? found[1] - found[0] : 1000)) },
        { ...axis, size: GUTTER, space: 26, ...labels },
      ],
      series: [{}, ...series],
      hooks: {
        drawAxes: [bands],
        setSelect: [(plot) => { if (plot.select.width > 3) zoom(plot.posToVal(plot.select.left, "x"), plot.posToVal(plot.select.left + plot.select.width, "x")); plot.setSelect({ left: 0, top: 0, width: 0, height: 0 }, false); }],
        setCursor: [(plot) => { if (part.quiet) return; const left = plot.cursor.left; point(left >= 0 ? plot.posToVal(left, "x") : null, part); }],
        draw: [() => { place.dataset.points = values[1].filter((value) => value !== null).length; }],
      },
    };
    part.plot = new uPlot(options, values, place);
    part.plot.over.addEventListener("pointermove", () => { part.plot.over.tip = describeBucket(part.plot.cursor.idx); });
    part.redraw = () => part.plot.batch(() => { part.plot.setSize({ width: place.clientWidth, height }); part.plot.setData(values); });
    part.point = (at) => { part.quiet = true; part.plot.setCursor({ left: at === null ? -10 : part.plot.valToPos(at, "x"), top: 0 }, false); part.quiet = false; };
    charts.push(part);
  }

  function decades(from, to) {
    const found = [];
    for (let power = Math.floor(Math.log10(from)); power <= Math.ceil(Math.log10(to)); power++) found.push(10 ** power);
    return found.filter((value) => value >= from * 0.999 && value <= to * 1.001);
  }
  const formatDecade = (ms) => (ms < 0.9 ? `${Math.round(ms * 1000)} µs` : ms < 900 ? `${Math.round(ms)} ms` : `${Math.round(ms / 1000)} s`);

  function describeBucket(at) {
    const { traffic } = data;
    if (at === null || at === undefined) return null;
    const ms = (value) => (value === null ? "-" : length(value));
    const from = traffic.at[at], to = from + traffic.width;
    const here = data.faults.filter((fault) => fault.at <= to && (fault.until === null ? fault.at : fault.until) >= from);
    return [
      `${time(from)} to ${time(to)}`,
      `${traffic.ok[at]} acknowledged, ${traffic.fail[at]} failed, ${traffic.unknown[at]} unknown per second`,
      `latency p50 ${ms(traffic.p50[at])}, p99 ${ms(traffic.p99[at])}, max ${ms(traffic.max[at])}`,
      ...here.slice(0, 6).map((fault) => `${fault.kind}${fault.nodes.length ? ` on ${fault.nodes.join(", ")}` : ""}`),
      ...data.annotations.filter((annotation) => annotation.at >= from && annotation.at < to).slice(0, 6).map((annotation) => describeAnnotation(annotation).replaceAll("\n", " ")),
    ].join("\n");
  }

  function title(parent, name, unit, ...keys) {
    parent.append(el("div", { class: "bar chart-title" }, el("span", {}, el("b", {}, name), ` ${unit}`), ...keys));
    return parent.appendChild(el("div", {}));
  }

  function traffic(parent) {
    const { at, width, ok, fail, unknown, p50, p99, max } = data.traffic;
    const middle = at.map((from) => from + width / 2);
    const line = (name, extra) => ({ stroke: css(name), width: 1.5, points: { show: false }, ...extra });
    const step = length(width);
    const rates = title(parent, "Throughput", `operations per second, in buckets of ${step}`,
      swatch("var(--read)", "acknowledged", "line"), swatch("var(--fail)", "failed", "line"), swatch("var(--unknown)", "outcome unknown", "line"));
    chart(rates, 150, [line("--read", { fill: `${css("--read")}22` }), line("--fail"), line("--unknown")], [middle, ok, fail, unknown],
      { range: (_, __, most) => [0, Math.max(most * 1.08, 1)] }, { values: (_, found) => found.map((value) => (Number.isInteger(value) ? String(value) : null)) });
    const shown = (value) => (value === null ? null : Math.max(value, 0.001));
    const latencies = title(parent, "Latency", `of acknowledged operations, log scale`,
      swatch("var(--p50)", "p50", "line"), swatch("var(--p99)", "p99", "line"), swatch("var(--max)", "max", "line"));
    chart(latencies, 150, [line("--max", { width: 1 }), line("--p99"), line("--p50")], [middle, max.map(shown), p99.map(shown), p50.map(shown)],
      { distr: 3, log: 10 }, { splits: (_, __, from, to) => decades(from, to), filter: (_, found) => found, values: (_, found) => found.map(formatDecade) });
  }

  // ---- timeline (SVG) ----------------------------------------------------------------------------------------------

  const PATTERNS = { be_pulling: "M-2,2 l4,-4 M0,8 l8,-8 M6,10 l4,-4", sealed: "M0,0 l8,8 M8,0 l-8,8", gcing: "M2,2 h1 M6,6 h1" };
  const definitions = () => svg("defs", {}, ...Object.entries(PATTERNS).map(([name, d]) =>
    svg("pattern", { id: `p-${name}`, width: 8, height: 8, patternUnits: "userSpaceOnUse" }, svg("path", { d, stroke: "var(--card)", "stroke-width": name === "gcing" ? 1.6 : 1.3 }))));
  const PHASES = { serving: "serving", be_pulling: "serving, being pulled", sealed: "sealed for cutover", gcing: "serving, source deletion pending" };
  const EFFECTS = { down: "down", paused: "paused", partitioned: "partitioned", degraded: "degraded" };

  function timeline(parent) {
    const place = parent.appendChild(el("div", { id: "timeline" }));
    const part = { redraw: () => drawTimeline(place, part), point: (at) => moveLine(place, part, at) };
    charts.push(part);
    place.addEventListener("dblclick", () => zoom(whole.from, whole.to));
    place.addEventListener("pointerdown", (event) => { part.dragFrom = timeAtPointer(place, event); event.preventDefault(); });
    place.addEventListener("pointermove", (event) => { const at = timeAtPointer(place, event); point(at, null); drag(part, at); });
    place.addEventListener("pointerleave", () => point(null, null));
    addEventListener("pointerup", (event) => {
      const from = part.dragFrom, to = timeAtPointer(place, event, true);
      part.dragFrom = null;
      if (part.selection) part.selection.setAttribute("width", 0);
      if (from !== null && from !== undefined && part.dragged) zoom(Math.min(from, to), Math.max(from, to));
      part.dragged = false;
    });
  }
  const plotWidth = (place) => Math.max(place.clientWidth - GUTTER - MARGIN, 50);
  function timeAtPointer(place, event, clamped) {
    const x = event.clientX - place.getBoundingClientRect().left - GUTTER;
    if (!clamped && (x < 0 || x > plotWidth(place))) return null;
    return range.from + (range.to - range.from) * Math.min(Math.max(x / plotWidth(place), 0), 1);
  }
  function drag(part, at) {
    if (part.dragFrom === null || part.dragFrom === undefined || at === null || !part.selection) return;
    const [a, b] = [part.dragFrom, at].map(part.x).sort((a, b) => a - b);
    part.dragged = b - a > 3;
    part.selection.setAttribute("x", a);
    part.selection.setAttribute("width", b - a);
  }
  function moveLine(place, part, at) {
    if (!part.cursor) return;
    const x = at === null ? -9 : part.x(at);
    part.cursor.setAttribute("x1", x);
    part.cursor.setAttribute("x2", x);
  }

  function drawTimeline(place, part) {
    const width = plotWidth(place), total = width + GUTTER + MARGIN;
    part.x = (ms) => GUTTER + (ms - range.from) / (range.to - range.from) * width;
    const canvas = { x: part.x, width, y: 4, annotations: svg("g", {}), body: svg("g", { "clip-path": "url(#plot)" }), labels: svg("g", {}), back: svg("g", { "clip-path": "url(#plot)" }) };
    drawFaults(canvas);
    for (const track of data.timeline.nodes) drawNode(canvas, track);
    canvas.y += 8;
    for (const track of data.timeline.shards) drawShard(canvas, track);
    const height = canvas.y + 4;
    drawBackground(canvas, height);
    const { step, found } = ticks(range.from, range.to, 12);
    for (const at of found) canvas.labels.append(text(part.x(at), height + 14, formatTick(at, step), { class: "soft", "text-anchor": "middle" }));
    part.cursor = line(-9, 0, -9, height, { stroke: "var(--soft)", "stroke-dasharray": "3 3", "pointer-events": "none" });
    part.selection = rect(0, 0, 0, height, { fill: "#80808033", "pointer-events": "none" });
    const clip = svg("clipPath", { id: "plot" }, rect(GUTTER, 0, width, height + 20));
    place.replaceChildren(svg("svg", { width: total, height: height + 20, role: "img", "aria-label": "timeline of nodes and shards" },
      svg("defs", {}, clip), definitions(), canvas.back, canvas.body, svg("g", { "clip-path": "url(#plot)" }, canvas.annotations), canvas.labels, part.cursor, part.selection));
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
      const seen = drawInterval(canvas, from, to, top, height - 1, { fill: `var(--${effect})`, "fill-opacity": solid ? 0.85 : 0.3, stroke: `var(--${effect})`, "stroke-width": solid ? 0 : 1, "data-state": effect, tip: `node ${track.node} ${EFFECTS[effect]}: ${kind}\n${span(from, to)}` });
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
      line(x, y - 1, x, y + height + 1, { stroke: `var(${ANNOTATION_KINDS[annotation.kind].color})`, "stroke-width": annotation.kind === 2 ? 1 : 2, "data-annotation": annotation.name }),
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

  function run() {
    const parent = document.getElementById("run");
    const bar = el("div", { class: "bar" }, "drag to zoom, double-click to reset", el("span", { class: "push" }));
    const button = (caption, act) => { const made = el("button", {}, caption); made.addEventListener("click", act); bar.append(made); };
    button("whole run", () => zoom(whole.from, whole.to));
    if (data.violations.length) button("around the first violation", () => zoom(data.violations[0] - whole.to / 40, data.violations[0] + whole.to / 80));
    if (data.healed !== null) button("after healing", () => zoom(data.healed, whole.to));
    const effects = Object.entries(EFFECTS).filter(([effect]) => data.faults.some((fault) => fault.effect === effect));
    const keys = el("div", { class: "bar" }, ...effects.map(([effect, caption]) => swatch(`var(--${effect})`, caption)), swatch("var(--unresponsive)", "unresponsive"),
      ...ANNOTATION_KINDS.filter((_, kind) => data.annotations.some((annotation) => annotation.kind === kind)).map((kind) => swatch(`var(${kind.color})`, kind.name, "tick")),
      data.violations.length ? swatch("var(--red)", "violation", "tick") : null, data.healed !== null ? swatch("var(--green)", "healed", "tick") : null);
    const card = el("div", { class: "card" }, bar, keys);
    parent.append(el("h2", {}, "Timeline"), card);
    traffic(card);
    const patterned = (phase) => el("span", { class: "key" }, svg("svg", { width: 24, height: 10 }, rect(0, 0, 24, 10, { fill: "var(--g1)", "fill-opacity": phase === "sealed" ? 0.55 : 1 }), rect(0, 0, 24, 10, { fill: `url(#p-${phase})` })), PHASES[phase]);
    card.append(el("div", { class: "bar chart-title" }, el("span", {}, el("b", {}, "Nodes and shards"), ` as sampled${data.timeline.omitted ? `; ${data.timeline.omitted} short segments omitted` : ""}`),
      ...data.timeline.groups.map((gid) => swatch(color(gid), group(gid))),
      el("span", { class: "key" }, svg("svg", { width: 48, height: 10 }, rect(0, 0, 24, 10, { fill: "var(--g1)" }), rect(24, 0, 24, 10, { fill: "var(--g1)", "fill-opacity": 0.26 })), "leader (with term), follower"), swatch("var(--amber)", "candidate")),
      el("div", { class: "bar chart-title" }, ...["be_pulling", "sealed", "gcing"].map(patterned),
        el("span", { class: "key" }, svg("svg", { width: 24, height: 10 }, rect(0, 7, 24, 3, { fill: "var(--g2)" })), "thin bar: the group pulling the shard")));
    timeline(card);
    let width = 0;
    new ResizeObserver(() => { if (width !== card.clientWidth) { width = card.clientWidth; charts.forEach((part) => part.redraw()); } }).observe(card);
    charts.forEach((part) => part.redraw());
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

  // ---- sequence diagram: one row per message, in send order --------------------------------------------------------

  function diagram() {
    if (!data.diagram) return;
    const { nodes, messages, violation } = data.diagram, ROW = 17, TOP = 26, STAMP = 84;
    const gap = Math.max(70, Math.min(130, 640 / nodes.length)), column = new Map(nodes.map((node, at) => [node, STAMP + 40 + at * gap]));
    const captionX = STAMP + 40 + (nodes.length - 1) * gap + 46;
    const sent = messages.map((message) => message.sent), height = TOP + messages.length * ROW + 20;
    const y = (at) => {
      let low = 0, high = sent.length;
      while (low < high) { const middle = (low + high) >> 1; if (sent[middle] <= at) low = middle + 1; else high = middle; }
      const before = low - 1, after = Math.min(low, sent.length - 1);
      const share = after > before && sent[after] > sent[before] ? (at - sent[before]) / (sent[after] - sent[before]) : 1;
      return TOP + (before + Math.min(share, 1)) * ROW;
    };
    const head = svg("svg", { width: captionX + 420, height: TOP });
    const picture = svg("svg", { width: captionX + 420, height, class: "messages" });
    for (const [node, x] of column) {
      head.append(text(x, 16, node === 0 ? "clients" : `node ${node}`, { "text-anchor": "middle" }));
      picture.append(line(x, 0, x, height, { stroke: "var(--line)", "stroke-width": 2 }));
    }
    picture.append(svg("defs", {}, ...["--g1", "--red"].map((name) => svg("marker", { id: `arrow${name}`, viewBox: "0 0 8 8", refX: 8, refY: 4, markerWidth: 6, markerHeight: 6, orient: "auto" }, svg("path", { d: "M0,0 L8,4 L0,8 z", fill: `var(${name})` })))));
    messages.forEach((message, at) => arrow(picture, message, TOP + at * ROW, y, column, captionX));
    const lost = messages.filter((message) => message.arrived === null).length;
    const title = `The last ${messages.length} messages${violation === null ? " of the history" : ` before the first violation, at ${time(violation)}`}`;
    const scroll = el("div", { class: "scroll" }, picture);
    const card = el("div", { class: "card" }, el("div", { class: "bar" }, swatch("var(--g1)", "delivered", "line"), swatch("var(--red)", `lost (${lost})`, "line"), "one row per message, in send order; not to scale"), el("div", { style: "overflow:hidden" }, head), scroll);
    const box = el("details", { open: data.violations.length ? "" : null }, el("summary", {}, el("h2", { style: "display:inline-block" }, title)), card);
    document.getElementById("diagram").append(box);
    scroll.addEventListener("scroll", () => { head.style.marginLeft = `${-scroll.scrollLeft}px`; });
    requestAnimationFrame(() => { scroll.scrollTop = scroll.scrollHeight; });
  }

  function arrow(picture, message, top, y, column, captionX) {
    const from = column.get(message.from), to = column.get(message.to), lost = message.arrived === null;
    const name = (node) => (node === 0 ? "client" : `node ${node}`);
    const caption = `${message.description}\n${name(message.from)} to ${name(message.to)}\nsent ${time(message.sent, 6)}, ${lost ? "lost" : `arrived after ${length(message.arrived - message.sent)}`}`;
    const paint = lost ? "--red" : "--g1", end = lost ? from + (to - from) * 0.55 : to, bottom = lost ? top + 8 : Math.max(y(message.arrived), top + 3);
    picture.append(
      text(4, top + 4, time(message.sent), { class: "soft small" }),
      svg("path", { d: from === to ? `M${from},${top} q26,6 0,12` : `M${from},${top} L${end},${bottom}`, fill: "none", stroke: `var(${paint})`, "stroke-width": 1.2, "stroke-dasharray": lost ? "4 3" : null, "marker-end": lost ? null : `url(#arrow${paint})`, class: lost ? "arrow lost" : "arrow", tip: caption }),
      svg("circle", { cx: from, cy: top, r: 2.2, fill: `var(${paint})` }),
      text(captionX, top + 4, `${name(message.from).replace("node ", "")} → ${name(message.to).replace("node ", "")}  ${message.description}`, { class: "small", style: lost ? "fill:var(--red)" : "", tip: caption }));
    if (lost) picture.append(svg("path", { d: `M${end - 3.5},${bottom - 3.5} l7,7 m0,-7 l-7,7`, stroke: "var(--red)", "stroke-width": 1.6, class: "cross" }));
  }

  for (const part of [counterexamples, diagram, run]) {
    try { part(); } catch (error) { reportError(`${part.name}: ${error.stack}`); console.error(error); }
  }
  matchMedia("(prefers-color-scheme: dark)").addEventListener("change", () => location.reload());
  root.dataset.drawn = "yes";
})();
