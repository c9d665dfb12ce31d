// Backups, which the cluster runs as cloud migrations.

import { cancelBackup, startBackup } from "./actions.js";
import { h } from "./dom.js";
import { bytes, capitalize, count, dateTime, duration, latency, sentence, time } from "./format.js";
import { badge, bar, button, callout, card, empty, facts, phases, prose } from "./widgets.js";

/** The states of a job that succeeds, in order. */
const STATES = ["init", "setup", "dump", "upload", "done"];
const CUTOVER_STATES = ["preparing", "fencing", "fenced", "committed", "done"];
const OUTCOMES = { done: ["ok", "Done"], error: ["critical", "Failed"], cancelled: ["neutral", "Cancelled"] };

const isActive = (job) => !(job.state in OUTCOMES);

/** The running backup, if there is one, for the overview. */
export function activeBackup({ migrations, admin, now_ms }) {
  const job = migrations?.find(isActive);
  return job && card({ id: "active-backup", title: "Backup in progress" }, jobItem(job, admin, now_ms));
}

/** The backup schedule, for admins. */
export function schedule({ schedule, admin, now_ms }) {
  const head = { id: "schedule", title: "Schedule" };
  if (!admin) return null;
  if (!schedule) {
    const hint = "No backups are scheduled. Set a schedule with `flotilla backup schedule URL`.";
    return card(head, h("p", { class: "job muted" }, h("span", null, prose(hint))));
  }
  const { url, interval_ms, keep, kept, last_at, next_at, error } = schedule;
  return card(
    head,
    h(
      "div",
      { class: "job" },
      h("div", { class: "job-head" }, h("code", null, url)),
      error && callout("warning", `The last attempt failed: ${error}`),
      facts([
        ["Every", duration(interval_ms)],
        ["Next", next_at === null ? "Running" : next_at <= now_ms ? "Due now" : dateTime(next_at)],
        ["Last", last_at === null ? "None yet" : dateTime(last_at)],
        ["Kept", `${count(kept)} of ${count(keep)}`],
      ]),
    ),
  );
}

/** The cards for the continuous backup that the cluster writes or follows, and for its cutover. */
export function continuousBackup({ continuous }) {
  const { chain, standby, cutover } = continuous ?? {};
  return [cutover && cutoverCard(cutover), standby && standbyCard(standby), chain && chainCard(chain)];
}

function chainCard({ url, age_ms, point, error }) {
  return card(
    { id: "chain", title: "Continuous backup" },
    h(
      "div",
      { class: "job" },
      h("div", { class: "job-head" }, h("code", null, url)),
      error && callout("warning", error),
      facts([
        ["Last restorable point", age_ms == null ? "None yet" : `${duration(age_ms)} ago`],
        ["Point", count(point)],
      ]),
    ),
  );
}

function standbyCard({ url, lag_ms, point, base_bytes, base_bytes_total, error }) {
  return card(
    { id: "standby", title: "Standby", note: "It serves no requests until it is opened" },
    h(
      "div",
      { class: "job" },
      h("div", { class: "job-head" }, h("code", null, url)),
      error && callout("warning", error),
      lag_ms == null && bar(Math.floor((100 * base_bytes) / (base_bytes_total || 1)), "Progress of the base"),
      facts([
        ["Lag", lag_ms == null ? "Loading the base" : duration(lag_ms)],
        ["Point", count(point)],
        ["Base", `${bytes(base_bytes)} of ${bytes(base_bytes_total)}`],
      ]),
    ),
  );
}

function cutoverCard({ state, standby, fenced_at, unavailable_ms }) {
  const target = standby ? ["To", h("code", null, standby)] : "To an unknown cluster";
  const isDone = state === "done";
  const current = isDone ? CUTOVER_STATES.length : CUTOVER_STATES.indexOf(state);
  return card(
    { id: "cutover", title: "Cutover" },
    h(
      "div",
      { class: "job" },
      h("div", { class: "job-head" }, badge(isDone ? "ok" : "info", capitalize(state)), target),
      current >= 0 && phases(CUTOVER_STATES.map(capitalize), current),
      facts([
        ["Fenced since", fenced_at > 0 ? dateTime(fenced_at) : state === "preparing" ? "Not yet" : "Unknown"],
        isDone && unavailable_ms != null && ["Unavailable for", latency(unavailable_ms)],
      ]),
    ),
  );
}

export function backups({ migrations, admin, now_ms }) {
  const head = { id: "backup-list", title: "Backups", note: "Cloud migrations, newest first" };
  if (!admin) return card(head, empty("Only admins can see backups", "Sign in with the token of an admin."));

  const isBusy = migrations.some(isActive);
  const tools = button("Back up…", () => isBusy || startBackup(), { class: "primary", "aria-disabled": isBusy });
  return card(
    { ...head, tools },
    migrations.length === 0 ? empty("There are no backups") : migrations.map((job) => jobItem(job, admin, now_ms)),
  );
}

function jobItem(job, admin, nowMs) {
  const [tone, label] = OUTCOMES[job.state] ?? ["info", "Running"];
  const active = isActive(job);
  const readOnlyMs = job.freeze?.read_only_ms;
  return h(
    "article",
    { key: job.id, class: "job" },
    h(
      "div",
      { class: "job-head" },
      h("h3", null, `Backup ${job.id}`),
      badge(tone, label),
      h("code", null, job.target),
      admin && active && button("Cancel…", cancelBackup, { "aria-label": `Cancel backup ${job.id}` }),
    ),
    active && [
      phases(STATES.map(capitalize), STATES.indexOf(job.state)),
      bar(job.progress, `Progress of backup ${job.id}`),
      h("div", { class: "spread muted" }, h("span", null, capitalize(job.detail)), `${job.progress}%`),
    ],
    job.error &&
      callout(
        "critical",
        `${sentence(job.error.message)} The code is \`${job.error.code}\`, in the phase ${job.error.phase}.`,
      ),
    !active &&
      job.cleanup_pending.length > 0 &&
      callout("warning", `Cleanup is pending: ${job.cleanup_pending.join(", ")}.`),
    facts([
      ["Started", dateTime(job.created_at)],
      ["Duration", duration((active ? nowMs : job.updated_at) - job.created_at)],
      job.freeze && [
        "Writes paused",
        readOnlyMs == null ? "Now" : readOnlyMs < 60_000 ? latency(readOnlyMs) : duration(readOnlyMs),
      ],
      ["Files", `${count(job.files_done)} of ${count(job.files)}`],
      ["Uploaded", `${bytes(job.bytes_uploaded)} of ${bytes(job.bytes_files)}`],
      ["Rows", count(job.rows)],
    ]),
    timeline(job),
  );
}

function timeline(job) {
  const entry = ({ at, description }) =>
    h("li", null, h("time", { class: "muted" }, time(at)), capitalize(description));
  return h("details", { key: "timeline" }, h("summary", null, "Timeline"), h("ol", null, job.timeline.map(entry)));
}
