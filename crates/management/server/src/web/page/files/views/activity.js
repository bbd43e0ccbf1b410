// Which guests, volumes and devices are busy or slow now: the figures of `ringfence top`.

import { h } from "../dom.js";
import { moment, naming, number, size } from "../format.js";
import { choose, here } from "../route.js";
import { tenant, use } from "../store.js";
import { table } from "../table.js";
import { card, heading, link, loaded, switcher } from "../widgets.js";

/** @typedef {Omit<Api["DeviceLoad"], "device">} Work */

const [LIVE, PAUSED] = ["Live", "Paused"];
const LEGEND = "Load is the average number of operations in flight. 99% of the operations took at most the time P99.";

/**
 * @param {string} title
 * @param {(work: Work) => number | null | undefined} value
 * @param {(value: number) => string} text
 * @returns {Column<Work>}
 */
const figure = (title, value, text = number) => ({
  title,
  cell(work) {
    const measured = value(work);
    return typeof measured === "number" ? text(measured) : "–";
  },
  by: (work) => value(work) ?? 0,
  numeric: true,
  greatestFirst: true,
});

/** @param {number} bytes */
const rate = (bytes) => `${size(bytes)}/s`;

/** @param {number} us */
const latency = (us) => `${number(us / 1000)} ms`;

const FIGURES = [
  figure("Load", (it) => it.load),
  figure("IOPS", (it) => it.all.per_second),
  figure("Read", (it) => it.read.bytes_per_second, rate),
  figure("Written", (it) => it.write.bytes_per_second, rate),
  figure("Median", (it) => it.all.p50_us, latency),
  figure("P99", (it) => it.all.p99_us, latency),
  figure("Errors", (it) => it.errors),
];
const CONFLICTS = figure("Conflicts", (it) => it.conflicts);

/** @type {Column<{volume: string}>} */
const VOLUME = { title: "Volume", cell: (it) => link(it.volume, "volumes", it.volume, "performance"), by: (it) => it.volume };

/** @param {Api["Load"]} load */
function tables({ initiators, volumes, devices }) {
  const nameOf = naming(initiators.map((it) => it.initiator));
  return [
    card("Guests", null, table({
      name: "guests",
      rows: initiators,
      key: (it) => `${it.volume} ${it.initiator}`,
      text: (it) => `${nameOf(it.initiator)} ${it.initiator} ${it.volume}`,
      empty: "All guests are idle.",
      sortedBy: "-Load",
      columns: [
        { title: "Guest", cell: (it) => h("span", { title: it.initiator }, nameOf(it.initiator)), by: (it) => nameOf(it.initiator) },
        VOLUME, ...FIGURES, CONFLICTS,
      ],
    })),
    card("Volumes", null, table({
      name: "volumes",
      rows: volumes,
      key: (it) => it.volume,
      text: (it) => it.volume,
      empty: "All volumes are idle.",
      sortedBy: "-Load",
      columns: [VOLUME, ...FIGURES, CONFLICTS],
    })),
    !tenant() && card("Devices", null, table({
      name: "devices",
      rows: devices,
      key: (it) => it.device,
      text: (it) => it.device,
      empty: "All devices are idle.",
      sortedBy: "-Load",
      columns: [{ title: "Device", cell: (it) => link(it.device, "devices", it.device), by: (it) => it.device }, ...FIGURES],
    })),
  ];
}

export function activityView() {
  const isPaused = here().query.has("paused");
  const load = use("GET /load", {}, { everyMs: isPaused ? Infinity : 2000, stamp: "" });
  return [
    heading("Activity", [load.data && `Measured for one second at ${moment(load.data.at)}. `, LEGEND],
      switcher("Updates", [LIVE, PAUSED], isPaused ? PAUSED : LIVE, (it) => choose({ paused: it === PAUSED ? "yes" : "" }))),
    loaded(load, tables),
  ];
}
