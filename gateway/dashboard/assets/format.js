// Numbers, times and names as text. A figure that is unknown (`null`) is shown as a dash.

const UNKNOWN = "–";

const orUnknown = (format) => (value) => (value == null ? UNKNOWN : format(value));
const threeDigits = (value) => String(Number(value.toPrecision(3)));

/** 12,345 */
export const count = orUnknown((value) => Math.round(value).toLocaleString("en-US"));

/** 0.5, 950, 12.3k, 1.2M */
export const compact = orUnknown((value) => {
  if (value >= 999.5e6) return `${threeDigits(value / 1e9)}B`;
  if (value >= 999.5e3) return `${threeDigits(value / 1e6)}M`;
  if (value >= 999.5) return `${threeDigits(value / 1e3)}k`;
  return String(Number(value.toFixed(value < 10 ? 1 : 0)));
});

/** 1.5 MiB */
export const bytes = orUnknown((value) => {
  const units = ["B", "KiB", "MiB", "GiB", "TiB", "PiB"];
  const power = Math.min(Math.floor(Math.log2(Math.max(value, 1)) / 10), units.length - 1);
  const scaled = value / 1024 ** power;
  return `${scaled.toFixed(power > 0 && scaled < 100 ? 1 : 0)} ${units[power]}`;
});

/** 0.42 ms, 1.5 s */
export const latency = orUnknown((ms) =>
  ms < 999.5 ? `${threeDigits(Number(ms.toFixed(2)))} ms` : `${threeDigits(ms / 1000)} s`,
);

/** 45 s, 3 min 20 s, 2 d 4 h */
export const duration = orUnknown((ms) => {
  const seconds = Math.max(0, Math.round(ms / 1000));
  const pair = (total, ratio, large, small) =>
    `${Math.floor(total / ratio)} ${large}` + (total % ratio ? ` ${total % ratio} ${small}` : "");
  if (seconds < 60) return `${seconds} s`;
  if (seconds < 3600) return pair(seconds, 60, "min", "s");
  if (seconds < 86_400) return pair(Math.floor(seconds / 60), 60, "h", "min");
  return pair(Math.floor(seconds / 3600), 24, "d", "h");
});

const twoDigits = (value) => String(value).padStart(2, "0");

/** 14:03:59, in the browser's time zone. */
export function time(unixMs) {
  const date = new Date(unixMs);
  return [date.getHours(), date.getMinutes(), date.getSeconds()].map(twoDigits).join(":");
}

/** 2026-12-30 14:03:59, in the browser's time zone. */
export function dateTime(unixMs) {
  const date = new Date(unixMs);
  return `${[date.getFullYear(), date.getMonth() + 1, date.getDate()].map(twoDigits).join("-")} ${time(unixMs)}`;
}

/** 1 shard, 2 shards */
export function plural(value, noun) {
  return `${count(value)} ${noun}${value === 1 ? "" : "s"}`;
}

export function capitalize(text) {
  return text.charAt(0).toUpperCase() + text.slice(1);
}

/** Makes a sentence of a server's message, which may start in lower case and lack the full stop. */
export function sentence(text) {
  return capitalize(text) + (/[.!?]$/.test(text) ? "" : ".");
}

export function groupName(gid) {
  return gid === 0 ? "Controller" : `Group ${gid}`;
}
