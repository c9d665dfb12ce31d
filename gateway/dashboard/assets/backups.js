// Backups, which the cluster runs as cloud migrations.

import { cancelBackup, startBackup } from "./actions.js";
import { h } from "./dom.js";
import { bytes, capitalize, count, dateTime, duration, latency, sentence, time } from "./format.js";
import { badge, bar, button, callout, card, empty, facts, phases } from "./widgets.js";

/** The states of a job that succeeds, in order. */
const STATES = ["init", "setup", "dump", "upload", "done"];
const OUTCOMES = { done: ["ok", "Done"], error: ["critical", "Failed"], cancelled: ["neutral", "Cancelled"] };

const isActive = (job) => !(job.state in OUTCOMES);

/** The running backup, if there is one, for the overview. */
export function activeBackup({ migrations, admin, now_ms }) {
  const job = migrations?.find(isActive);
  return job && card({ id: "active-backup", title: "Backup in progress" }, jobItem(job, admin, now_ms));
}

export function backups({ migrations, admin, now_ms }) {
  const head = { id: "backup-list", title: "Backups", note: "Cloud migrations, newest first" };
  if (!admin) return card(head, empty("Only admins can see backups", "Sign in with the token of an admin."));

  const isBusy = migrations.some(isActive);
  const tools = button("Back up…", () => isBusy || startBackup(), { class: "primary", "aria-disabled": isBusy });
  const hint = "Take one now, or schedule them with `flotilla backup schedule`.";
  return card(
    { ...head, tools },
    migrations.length === 0
      ? empty("There are no backups", hint)
      : migrations.map((job) => jobItem(job, admin, now_ms)),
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
