// What happened: fences, races and failures, as marks over the last day and in words.

import { lines } from "./api.js";
import { element, fill, keep } from "./dom.js";
import { forgetKeys } from "./volumes.js";
import { moment } from "./words.js";

/** What is shown, by lane, and how bad each is. */
const LANES = {
  Fences: {
    fenced: "bad", preempted: "bad", cleared: "bad", "member-fenced": "bad", "fence-proven": "good", "fence-not-proven": "bad",
    "fence-attempt-failed": "warn", "revoke-failed": "bad", "member-unfenced": "good", "grant-changed": "plain",
    "grant-removed": "plain",
  },
  Races: {
    "race-claimed": "plain", "race-decided": "warn", "member-suspect": "warn", "member-back": "good",
    "quorum-device-lost": "bad", "quorum-device-back": "good",
  },
  Failures: {
    "device-failed": "bad", "device-hung": "bad", "device-full": "bad", "device-path-lost": "warn", "device-not-opened": "bad",
    "device-back": "good", "device-replaced": "good", "plex-detached": "warn", "last-copy-fails": "bad",
    "snapshot-lost": "bad", "keys-replica-lost": "warn",
    "quorum-lost": "bad", "quorum-back": "good", "volume-not-served": "bad", "volume-served": "good", "job-stalled": "warn",
    "resync-done": "good", "daemon-started": "plain", "daemon-stopped": "plain",
    "device-rolled-back": "bad", "rollback-accepted": "warn", "repair-blocked": "warn", "repair-abandoned": "plain",
  },
  Heads: {
    "head-serves": "good", "head-stands-by": "warn", "head-switched": "plain", "head-hands-over": "warn", "head-fenced": "bad",
    "head-not-fenced": "bad", "head-declared-dead": "bad", "head-joined": "plain", "head-left": "plain", "head-removed": "plain",
  },
};
const KINDS = new Map(Object.entries(LANES).flatMap(([lane, kinds]) =>
  Object.entries(kinds).map(([kind, weight]) => [kind, { lane, weight }])));
const DAY_MS = 86_400_000;
const SHOWN_MAX = 60;

/** Oldest first. */
let events = [];
let newest = 0;

async function read() {
  const kinds = [...KINDS.keys()].join(",");
  const found = await lines(`/events?words=true&last=500&since=7d&after=${newest}&kind=${kinds}`);
  const fresh = found.filter((event) => KINDS.has(event.event));
  for (const event of fresh) if (event.volume) forgetKeys(event.volume);
  events = [...events, ...fresh].slice(-500);
  newest = found.at(-1)?.sequence ?? newest;
}

function drawLane(name) {
  const now = Date.now();
  const marks = events
    .filter((event) => KINDS.get(event.event).lane === name && now - Date.parse(event.time) < DAY_MS)
    .map((event) => {
      const mark = element("i", { class: KINDS.get(event.event).weight, title: `${moment(event.time)}  ${event.words}` });
      mark.style.left = `${100 - (100 * (now - Date.parse(event.time))) / DAY_MS}%`;
      return mark;
    });
  return element("div", { class: "lane" }, element("span", {}, name), element("div", { class: "track" }, marks));
}

/** The newest first; what is told again and again is one line. */
function told() {
  const lines = [];
  for (const event of events.slice(-SHOWN_MAX).reverse()) {
    if (lines.at(-1)?.words === event.words) lines.at(-1).times += 1;
    else lines.push({ ...event, times: 1 });
  }
  return lines;
}

/** Shows what happened. */
export async function show(section) {
  await read();
  section.hidden = false;
  const hours = ["24 h ago", "18 h", "12 h", "6 h", "now"].map((text) => element("span", {}, text));
  // Most pools have only one head.
  const lanes = Object.keys(LANES).filter((name) => name !== "Heads" || events.some((event) => event.event.startsWith("head-")));
  fill(section.querySelector(".lanes"), lanes.map(drawLane), element("div", { class: "hours" }, hours));
  const list = section.querySelector("ol");
  keep(list, told(), (event) => event.sequence, (event) =>
    element("li", { class: KINDS.get(event.event).weight },
      element("time", { datetime: event.time }, moment(event.time)),
      element("span", {}, event.words, event.times > 1 && element("small", {}, ` ${event.times} times`))));
  if (events.length === 0) fill(list, element("li", {}, element("span", {}, "No events in the last seven days.")));
}
