// The entry point. It polls `/api/overview`, and renders the page that the URL's fragment names from the newest reply.

import { hasToken, requestJson, setToken } from "./api.js";
import { activeBackup, backups, continuousBackup, schedule } from "./backups.js";
import { charts } from "./charts.js";
import { classes, h, mount, redraw } from "./dom.js";
import { events, recentEvents } from "./events.js";
import { groups } from "./groups.js";
import { applyTheme, header } from "./header.js";
import { clusterState, disconnected, health } from "./health.js";
import { keys, openKeys } from "./keys.js";
import { keyspaces } from "./keyspaces.js";
import { login } from "./login.js";
import { moves, recordArrivals } from "./moves.js";
import { nodes } from "./nodes.js";
import { scheduler } from "./scheduler.js";
import { shardMap } from "./shard-map.js";
import { empty } from "./widgets.js";

const POLL_INTERVAL_MS = 1000;
const POLL_TIMEOUT_MS = 10_000;

const PAGES = [
  { id: "overview", title: "Overview", view: overviewPage },
  {
    id: "backups",
    title: "Backups",
    view: (overview) => [schedule(overview), continuousBackup(overview), backups(overview)],
  },
  { id: "events", title: "Events", view: events },
  { id: "keys", title: "Keys", view: keys, open: openKeys },
];

/** The newest reply. It stays on the page, marked as outdated, while polls fail. */
let overview = null;
/** The error of the last poll, or null if it succeeded. */
let failure = null;
/** Why the node refused the last token. */
let refusal = null;
let pollTimer;
let isPolling = false;

const currentPage = () => PAGES.find(({ id }) => location.hash === `#${id}`) ?? PAGES[0];
const needsToken = () => failure?.status === 401;

function overviewPage(overview) {
  return [
    health(overview, failure !== null),
    activeBackup(overview),
    continuousBackup(overview),
    charts(overview),
    h("div", { key: "placement", class: "placement" }, shardMap(overview), moves(overview)),
    scheduler(overview),
    nodes(overview),
    groups(overview),
    keyspaces(overview),
    recentEvents(overview),
  ];
}

function content(page) {
  if (needsToken()) return login(refusal, signIn);
  return [
    failure && disconnected(failure, overview),
    overview
      ? h("div", { key: page.id, class: classes("page", failure && "outdated") }, page.view(overview))
      : !failure && empty("Loading…"),
  ];
}

function app() {
  const page = currentPage();
  const state = overview && clusterState(overview, failure !== null);
  // A hidden tab does not poll, so its title must not claim a state.
  document.title = state && !document.hidden ? `${state.label} · Flotilla` : "Flotilla";
  return [header({ pages: PAGES, page, overview, state }), h("main", null, content(page))];
}

function signIn(token) {
  setToken(token);
  poll();
}

/** Fetches the overview, and schedules the next poll. A hidden tab puts no load on the cluster. */
async function poll() {
  clearTimeout(pollTimer);
  if (isPolling || document.hidden) return;
  isPolling = true;
  const previous = overview;
  try {
    overview = await requestJson("GET", "/api/overview", { timeoutMs: POLL_TIMEOUT_MS });
    failure = null;
  } catch (error) {
    failure = error;
  }
  isPolling = false;
  if (needsToken() && previous) {
    // A reload discards every dialog, key and value of a user who has lost access. The first poll then says why.
    return location.reload();
  } else if (needsToken()) {
    refusal = hasToken() ? failure.message : null;
    setToken(null);
  } else {
    pollTimer = setTimeout(poll, POLL_INTERVAL_MS);
  }
  if (previous && overview) recordArrivals(previous, overview);
  else if (overview) currentPage().open?.(overview);
  redraw();
}

applyTheme();
mount(document.getElementById("app"), app);
addEventListener("hashchange", () => {
  if (overview) currentPage().open?.(overview);
  redraw();
  scrollTo(0, 0);
});
document.addEventListener("visibilitychange", () => {
  redraw();
  if (!needsToken()) poll();
});
poll();
