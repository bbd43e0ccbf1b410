// Copies that are being made.

import { limitJob, steer } from "../actions/devices.js";
import { button } from "../dialog.js";
import { h } from "../dom.js";
import { duration, list, sentence, size } from "../format.js";
import { tenant } from "../store.js";
import { table } from "../table.js";
import { card, heading, link, meter, quiet, stateOf } from "../widgets.js";

/** @type {Record<Api["JobKind"], string>} */
const WORK = {
  "add-mirror": "Adding a copy", migrate: "Moving", evacuate: "Evacuating", replace: "Replacing a device", repair: "Rebuilding a lost copy",
  resync: "Resynchronizing", clone: "Filling the clone", job: "Copying",
};

/** @param {Api["Job"]} job */
const progress = ({ percent, done_bytes, total_bytes, rate_bytes_per_second: rate, eta_s, state }) => h("div", {},
  meter(percent, 100, "Done"),
  quiet([`${size(done_bytes)} of ${size(total_bytes)}`, rate && `${size(rate)}/s`, state === "running" && eta_s && `${duration(eta_s)} left`].filter(Boolean).join(", ")));

/** @param {Api["Job"][]} rows */
export const jobTable = (rows) => table({
  name: "jobs",
  rows,
  key: (job) => job.id,
  text: (job) => `${job.volume} ${job.job} ${job.state}`,
  empty: "No job is in progress.",
  columns: [
    { title: "Volume", cell: (job) => link(job.volume, "volumes", job.volume.split(":")[0], "copies"), by: (job) => job.volume },
    { title: "Work", cell: (job) => [WORK[job.job], job.to.length > 0 && quiet(` to ${list(job.to)}`)], by: (job) => job.job },
    { title: "State", cell: (job) => [stateOf(job.state), job.reason && h("p", { class: "quiet" }, sentence(job.reason))], by: (job) => job.state },
    { title: "Progress", cell: progress, by: (job) => job.percent },
  ],
  actions: (job) => !tenant() && [
    job.state === "paused" ? button("Resume", () => steer(job, "resume")) : button("Pause", () => steer(job, "pause")),
    button("Limit", () => limitJob(job)),
    !["resync", "clone"].includes(job.job) && button("Cancel", () => steer(job, "cancel"), "risky"),
  ],
});

/** @param {Api["Summary"]} summary */
export function jobsView({ jobs, pool }) {
  const waiting = pool.repair?.volumes.filter((it) => it.state !== "running") ?? [];
  return [
    heading("Jobs", "Jobs copy data while guests keep running."),
    card("In progress", null, jobTable(jobs)),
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
  ];
}
