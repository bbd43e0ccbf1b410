// The jobs of the pool.

import { limitJob, limitJobs, steer } from "../actions/devices.js";
import { button } from "../dialog.js";
import { h } from "../dom.js";
import { duration, list, moment, sentence, size } from "../format.js";
import { tenant, use } from "../store.js";
import { table } from "../table.js";
import { card, heading, link, loaded, meter, quiet, stateOf } from "../widgets.js";
import { verificationCard } from "./administration.js";

/** @type {Record<Api["JobKind"], string>} */
const WORK = {
  "add-mirror": "Adding a copy", migrate: "Moving", evacuate: "Evacuating", replace: "Replacing a device", repair: "Rebuilding a lost copy",
  resync: "Resynchronizing", clone: "Filling the clone", zero: "Zeroing", rollback: "Rolling back", verify: "Verifying",
  send: "Sending a snapshot", receive: "Receiving", checksums: "Computing checksums", job: "Copying",
};

/** @type {(summary: Api["Summary"] | undefined) => Api["Job"][]} */
export const allJobs = (summary) => [...summary?.jobs ?? [], ...summary?.more_jobs ?? []];

/** @param {Api["Job"]} job */
const work = ({ job, device, to, combined }) => [WORK[job], device && !combined && quiet(` from ${device}`), to.length > 0 && quiet(` to ${list(to)}`)];

/** @param {Api["Job"]} job */
function subject({ volume, device, combined }) {
  if (!combined) return link(volume, "volumes", volume.split(":")[0], "copies");
  if (device) return link(`Device ${device}`, "devices", device);
  return volume === "pool" ? link("The pool", "pool") : link("Thin volumes", "space");
}

/** @param {Api["Job"]} job */
const stateWord = (job) => (job.waits_for ? "queued" : job.state);

/** @param {Api["Job"]} job */
function stateCell(job) {
  const why = job.waits_for ? `It waits for ${job.waits_for}` : job.reason;
  return [stateOf(stateWord(job)), why && h("p", { class: "quiet" }, sentence(why))];
}

/** @param {Api["Job"]} job */
const progress = ({ percent, done_bytes, total_bytes, rate_bytes_per_second: rate, eta_s, state }) => h("div", {},
  meter(percent, 100, "Done"),
  quiet([`${size(done_bytes)} of ${size(total_bytes)}`, rate && `${size(rate)}/s`, state === "running" && eta_s && `${duration(eta_s)} left`].filter(Boolean).join(", ")));

/** @param {Api["Job"][]} rows */
export const jobTable = (rows) => table({
  name: "jobs",
  rows,
  key: (job) => job.id,
  text: (job) => `${job.volume} ${job.job} ${stateWord(job)}`,
  empty: "No job is in progress.",
  columns: [
    { title: "Name", cell: subject, by: (job) => job.volume },
    { title: "Work", cell: work, by: (job) => job.job },
    { title: "State", cell: stateCell, by: stateWord },
    { title: "Progress", cell: progress, by: (job) => job.percent },
  ],
  actions: (job) => !tenant() && [
    job.state === "paused" ? button("Resume", () => steer(job, "resume")) : button("Pause", () => steer(job, "pause")),
    button("Limit", () => limitJob(job)),
    !["resync", "clone", "zero", "rollback"].includes(job.job) && button("Cancel", () => steer(job, "cancel"), "risky"),
  ],
});

/**
 * The finished jobs, as `job list --all` shows them. The parts of a device's job, or of work on slabs, share a row if they have
 * the same result and at most a minute lies between them.
 * @param {Api["Job"][]} jobs the newest first
 */
function combineFinished(jobs) {
  /** @type {Api["Job"][]} */
  const rows = [];
  /** @param {string | null | undefined} time */
  const ms = (time) => Date.parse(time ?? "");
  for (const job of jobs.filter((it) => it.ended)) {
    const name = job.device ? `Device ${job.device}` : job.volume.startsWith("slab:") && "Thin volumes";
    const row = rows.findLast((it) => it.volume === name && it.job === job.job && it.state === job.state && ms(it.started) - ms(job.ended) <= 60_000);
    if (row) {
      row.to = [...new Set([...row.to, ...job.to])];
      if (ms(job.started) < ms(row.started)) row.started = job.started;
    } else rows.push(name ? { ...job, volume: name, combined: true } : job);
  }
  return rows;
}

/** @param {Api["Job"][]} jobs */
const finishedTable = (jobs) => table({
  name: "finished-jobs",
  rows: combineFinished(jobs),
  key: (job) => `${job.volume} ${job.job} ${job.ended}`,
  text: (job) => `${job.volume} ${job.job} ${job.device ?? ""} ${job.state}`,
  empty: "No job has finished.",
  sortedBy: "-Ended",
  columns: [
    { title: "Name", cell: (job) => job.volume, by: (job) => job.volume },
    { title: "Work", cell: work, by: (job) => job.job },
    { title: "Result", cell: stateCell, by: stateWord },
    { title: "Started", cell: (job) => job.started && moment(job.started), by: (job) => Date.parse(job.started ?? "") || 0 },
    { title: "Ended", cell: (job) => job.ended && moment(job.ended), by: (job) => Date.parse(job.ended ?? "") },
  ],
});

/** @param {Api["Summary"]} summary */
export function jobsView(summary) {
  const waiting = summary.pool.repair?.volumes.filter((it) => it.state !== "running") ?? [];
  const limit = tenant() ? undefined : use("GET /job-limit", {}).data?.limit;
  const about = limit ? `Jobs run in the background, at most ${limit} at a time.` : "Jobs run in the background.";
  return [
    heading("Jobs", about, limit !== undefined && button("Change the number", () => limitJobs(limit))),
    card("In progress", null, jobTable(summary.combined_jobs ?? [])),
    waiting.length > 0 && card("Lost copies that wait for repair", link("Settings", "pool"), table({
      name: "repairs",
      rows: waiting,
      key: (it) => it.volume,
      text: (it) => it.volume,
      empty: "",
      columns: [
        { title: "Volume", cell: (it) => link(it.volume, "volumes", it.volume.split(":")[0], "copies"), by: (it) => it.volume },
        { title: "Why", cell: (it) => sentence(it.reason), by: (it) => it.state },
        { title: "Needs", cell: (it) => size(it.needed_bytes), by: (it) => it.needed_bytes, numeric: true },
      ],
    })),
    !tenant() && summary.pool.uuid && verificationCard(),
    card("Finished", null, loaded(use("GET /jobs", { show: "all" }), finishedTable)),
  ];
}
