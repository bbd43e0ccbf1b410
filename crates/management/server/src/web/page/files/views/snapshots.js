// Snapshots and their schedules.

import { changeSchedule, clone, describeMatching, hold, remove, removeLost, rename, rollBack, schedule, scheduleAll, take, unschedule } from "../actions/snapshots.js";
import { button } from "../dialog.js";
import { h } from "../dom.js";
import { count, duration, list, moment, sentence, size } from "../format.js";
import { use } from "../store.js";
import { table } from "../table.js";
import { badge, card, heading, link, loaded, stateOf } from "../widgets.js";

/** @param {string} [volume] */
export const snapshotTable = (volume) => loaded(use("GET /snapshots", { volume }), (rows) => table({
  name: "snapshots",
  rows,
  key: (it) => it.uuid,
  text: (it) => `${it.volume}@${it.name} ${it.state}`,
  empty: "There are no snapshots.",
  columns: [
    { title: "Taken", cell: (it) => h("time", { datetime: it.time }, moment(it.time)), by: (it) => -Date.parse(it.time) },
    { title: "Volume", cell: (it) => link(it.volume, "volumes", it.volume, "snapshots"), by: (it) => it.volume },
    {
      title: "Name",
      cell: (it) => [it.name, " ", it.reserved && badge("reserved"), it.held && badge("held"), it.last_sent && badge("last sent")],
      by: (it) => it.name,
    },
    { title: "State", cell: (it) => [stateOf(it.state), it.reason && h("p", { class: "quiet" }, sentence(it.reason))], by: (it) => it.state },
    { title: "Own data", cell: (it) => typeof it.own_bytes === "number" && size(it.own_bytes), by: (it) => it.own_bytes ?? 0, numeric: true },
  ],
  actions: (it) => [
    it.state === "good" && [button("Clone", () => clone(it)), button("Roll back", () => rollBack(it), "risky")],
    it.state !== "lost" && !it.last_sent && button("Rename", () => rename(it)),
    it.state !== "lost" && !it.held && button("Hold", () => hold(it, true)),
    (it.held || it.last_sent) && button("Release", () => hold(it, false)),
    !it.held && button("Delete", () => remove(it), "risky"),
    it.state === "lost" && !it.held && button("Delete all lost", () => removeLost(rows.filter((one) => one.state === "lost" && !one.held)), "risky"),
  ],
}));

/** @param {Api["Schedule"]} schedule */
const period = ({ every_s, calendar }) =>
  [calendar?.months ? count(calendar.months, "month") : duration(every_s), calendar && ` at ${calendar.at} ${calendar.time_zone}`];

/** @param {(schedule: Api["Schedule"]) => boolean} isWanted */
export const scheduleTable = (isWanted) => loaded(use("GET /schedules", {}), (all) => table({
  name: "schedules",
  rows: all.filter(isWanted),
  key: (it) => it.name,
  text: (it) => [it.name, ...it.volumes, it.domain].join(" "),
  empty: "There are no schedules.",
  columns: [
    { title: "Name", cell: (it) => it.name, by: (it) => it.name },
    { title: "Of", cell: (it) => (it.matching ? `${describeMatching(it.matching)} (${it.volumes.length} now)` : it.domain ? link(it.domain, "domains", it.domain) : list(it.volumes)) },
    { title: "Every", cell: period, by: (it) => it.every_s },
    { title: "Keeps", cell: (it) => it.keep, by: (it) => it.keep, numeric: true },
    { title: "Next", cell: (it) => (it.failure ? badge(it.failure, "bad") : it.suspended && "Suspended while this site is the replica" || moment(it.next)), by: (it) => it.next },
  ],
  actions: (it) => [button("Change", () => changeSchedule(it)), button("Remove", () => unschedule(it.name), "risky")],
}));

export const snapshotsView = () => [
  heading("Snapshots", "A snapshot keeps the data of one instant. It is no backup, because it is on the same disks.",
    button("Add a schedule", () => schedule({})), button("Take a snapshot", () => take({}), "primary")),
  card("Schedules", button("Schedule all volumes", scheduleAll), scheduleTable(() => true)),
  card("All snapshots", null, snapshotTable()),
];
