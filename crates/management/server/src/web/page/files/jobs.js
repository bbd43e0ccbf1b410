// Long work on volumes, with how far it is.

import { path } from "./api.js";
import { act, ask, button } from "./dialog.js";
import { element, keep } from "./dom.js";
import { duration, list, size } from "./words.js";

const WORK = {
  "add-mirror": (job) => `Adding a copy of ${job.volume}`,
  migrate: (job) => `Migrating ${job.volume}`,
  evacuate: (job) => `Moving ${job.volume} off ${job.device}`,
  replace: (job) => `Moving ${job.volume} off ${job.device}`,
  repair: (job) => `Rebuilding the copy of ${job.volume} that was on ${job.device}`,
  resync: (job) => `Resyncing ${job.volume}`,
  clone: (job) => `Filling the clone ${job.volume}`,
};
const steer = (job, action) => act("POST", path`/jobs/${job.volume}`, { action });

function pause(job) {
  ask({
    title: `Pause the job of ${job.volume}`,
    says: [
      "Copying stops until you resume the job, even after a restart. Guests keep running.",
      "Until the job finishes, the volume has fewer good copies than it should, or stays on its current devices.",
    ],
    action: "Pause",
    run: () => steer(job, "pause"),
  });
}

function resume(job) {
  ask({
    title: `Resume the job of ${job.volume}`,
    says: ["The job continues where it stopped, and yields to guest I/O automatically."],
    action: "Resume",
    run: () => steer(job, "resume"),
  });
}

/** What becomes of the volume. */
const WITHOUT = {
  "add-mirror": (job) => `The new copy is discarded. ${job.volume} keeps its existing copies.`,
  migrate: (job) => `${job.volume} stays where it was. The partial copy is discarded.`,
  evacuate: (job) => `${job.volume} stays on ${job.device}. The partial copy is discarded.`,
  replace: (job) => `${job.volume} stays on ${job.device}. The partial copy is discarded.`,
  repair: (job) => `${job.volume} stays one good copy short until ${job.device} is back, or you run 'ringfence pool repair resume'.`,
};

function cancel(job) {
  ask({
    title: `Cancel the job of ${job.volume}`,
    says: [WITHOUT[job.job](job), "Guests keep running."],
    action: "Cancel the job",
    danger: true,
    run: () => steer(job, "cancel"),
  });
}

function draw(job) {
  const facts = [
    `${size(job.done_bytes)} of ${size(job.total_bytes)}`,
    job.rate_bytes_per_second > 0 && `${size(job.rate_bytes_per_second)}/s`,
    job.eta_s !== null && job.state === "running" && `${duration(job.eta_s)} left`,
    job.to.length > 0 && `to ${list(job.to)}`,
  ];
  const isPaused = job.state === "paused";
  return element("li", { class: "job" },
    element("div", { class: "head" },
      element("strong", {}, WORK[job.job]?.(job) ?? `${job.job} of ${job.volume}`),
      element("span", { class: `state ${job.state === "running" ? "busy" : "warn"}` }, job.state),
      element("span", { class: "actions" },
        job.job in WITHOUT && button("Cancel…", "cancel", () => cancel(job)),
        isPaused
          ? button("Resume…", "steer", () => resume(job))
          : button("Pause…", "steer", () => pause(job)))),
    element("progress", { max: 100, value: job.percent, "aria-label": `${job.percent}%` }),
    element("p", { class: "quiet" }, `${job.percent}%, `, facts.filter(Boolean).join(", ")),
    job.reason && element("p", { class: "reason" }, job.reason));
}

/** Shows the jobs, when there are any. */
export function show(section, { jobs }) {
  section.hidden = jobs.length === 0;
  keep(section.querySelector("ul"), jobs, (job) => `${job.volume} ${job.id}`, draw);
}
