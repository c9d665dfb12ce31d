// The bar at the top: navigation, the state of the cluster on every page, the user and the theme.

import { hasToken, setToken } from "./api.js";
import { h } from "./dom.js";
import { badge, button, icon } from "./widgets.js";

const THEME = "flotilla-theme";
const prefersDark = matchMedia("(prefers-color-scheme: dark)");

/** Applies the theme that the user chose. Without a choice, the page follows the system. */
export function applyTheme() {
  document.documentElement.dataset.theme = localStorage.getItem(THEME) ?? "system";
}

function toggleTheme() {
  const system = prefersDark.matches ? "dark" : "light";
  const next = (localStorage.getItem(THEME) ?? system) === "dark" ? "light" : "dark";
  if (next === system) localStorage.removeItem(THEME);
  else localStorage.setItem(THEME, next);
  applyTheme();
}

function signOut() {
  setToken(null);
  // A reload also discards the keys and values that the page holds.
  location.reload();
}

/** `overview` is null until the first one has arrived. `state` is the result of `clusterState`. */
export function header({ pages, page, overview, state }) {
  const link = ({ id, title }) => h("a", { href: `#${id}`, "aria-current": id === page.id ? "page" : null }, title);
  return h(
    "header",
    null,
    h("h1", null, h("img", { src: "/assets/icon.svg", alt: "", width: 24, height: 24 }), "Flotilla"),
    overview && h("nav", { "aria-label": "Pages" }, pages.map(link)),
    h(
      "div",
      { class: "session" },
      overview && h("span", { id: "state", role: "status" }, badge(state.tone, state.label)),
      overview && h("span", { class: "muted wide" }, `via node ${overview.node}`),
      overview?.user &&
        h("span", { id: "user" }, overview.user, !overview.admin && h("small", null, " (not an admin)")),
      overview && hasToken() && button("Sign out", signOut, { class: "quiet" }),
      button(icon("theme"), toggleTheme, { class: "quiet square", "aria-label": "Switch between light and dark" }),
    ),
  );
}
