// The devices of the pool.

import * as actions from "../actions/devices.js";
import { performance } from "../chart.js";
import { button } from "../dialog.js";
import { h } from "../dom.js";
import { count, moment, number, onServer, sentence, size } from "../format.js";
import { problemsOf } from "../problems.js";
import { state, use, volumes } from "../store.js";
import { table } from "../table.js";
import { badge, card, facts, heading, link, loaded, meter, nothing, notice, quiet, stateOf } from "../widgets.js";
import { volumeTable } from "./volumes.js";

/** @typedef {Api["Device"]} Device */

/** @param {Device} device */
export const isOut = (device) => ["failed", "missing"].includes(device.state);

/** @param {Device} device */
const deviceState = (device) => (device.locked ? badge("locked", "warn") : stateOf(device.state));

/** @param {Api["Summary"]} summary The space of the pool, without the devices that have failed or are missing. */
export function spaceNow({ pool, devices }) {
  const out = devices.filter((it) => it.role === "data" && isOut(it));
  /** @param {"size_bytes" | "used_bytes" | "free_bytes"} field */
  const sum = (field) => (out.length === 0 ? pool[field] : devices.reduce((sum, it) => sum + (it.role === "data" && !isOut(it) ? it[field] : 0), 0));
  return { total: sum("size_bytes"), used: sum("used_bytes"), free: sum("free_bytes"), out: out.length };
}

/** @param {Api["Summary"]} summary */
function freeSpace(summary) {
  const { free, total, out } = spaceNow(summary);
  return `${size(free)} of ${size(total)} are ${summary.pool.space?.thin_volumes ? "not allocated" : "free"}${out > 0 ? `, not counting ${count(out, "device")} out of use` : ""}.`;
}

/** @param {Device} device */
const errors = (device) => Object.values(device.errors).reduce((sum, some) => sum + some, 0);

/** @param {Device} device Its worst symptom, or whether its disks have SMART data at all. */
function health({ symptoms = [], disks = [] }) {
  if (symptoms.length > 0) return badge(symptoms[0].kind.replace("disk-", "").replaceAll("-", " "), "warn");
  return disks.some((it) => it.smart) ? stateOf("ok") : quiet("no SMART data");
}

/** @param {Api["OperationLatency"] | null | undefined} latency */
const latencyText = (latency) => latency && `${number(latency.mean_us / 1000)} ms, 99% within ${number(latency.p99_us / 1000)} ms`;

/**
 * @param {number | null | undefined} value
 * @param {string} unit
 */
const measured = (value, unit = "") => typeof value === "number" && `${number(value)}${unit}`;

/** @param {Api["PhysicalDisk"]} disk */
const diskCard = ({ kernel_name, model, serial, smart, no_smart }) => card(`Disk ${kernel_name}`, null,
  facts({
    Model: model,
    "Serial number": serial,
    "SMART verdict": typeof smart?.passed === "boolean" && (smart.passed ? badge("passed", "good") : badge("failed", "bad")),
    Wear: measured(smart?.wear_percent, "%"),
    "Spare space": measured(smart?.spare_percent, "%"),
    Temperature: measured(smart?.temperature_celsius, " °C"),
    "Reallocated sectors": measured(smart?.reallocated_sectors),
    "Pending sectors": measured(smart?.pending_sectors),
    "Media errors": measured(smart?.media_errors),
    "Uncorrectable sectors": measured(smart?.offline_uncorrectable_sectors),
    "End-to-end errors": measured(smart?.end_to_end_errors),
    "Failed self-tests": measured(smart?.failed_self_tests),
    "New cable errors": measured(smart?.new_cable_errors),
    "Powered on": measured(smart?.power_on_hours, " h"),
    "Last read": smart && moment(smart.read_at),
    [smart ? "No newer data" : "No SMART data"]: no_smart && sentence(no_smart),
  }));

/** @param {Device} device */
const space = ({ role, used_bytes, free_bytes, size_bytes }) => (role === "witness"
  ? quiet("keys and configuration only")
  : h("div", {}, meter(used_bytes, used_bytes + free_bytes, "Used"), quiet(`${size(used_bytes)} of ${size(size_bytes)}`)));

/**
 * What the failure of a device would take away. The daemon looks at every volume for this, so it is asked only after a change.
 * @param {string} name
 */
export function impactOf(name) {
  const { devices, pool, jobs } = state.summary ?? {};
  const breaksTies = [...state.domains.values()].some((it) => it.quorum?.device === name);
  const stamp = JSON.stringify([devices?.map((it) => [it.state, it.used_bytes]), pool?.state, pool?.config, jobs?.length, breaksTies]);
  return use("GET /devices/{name}/impact", { name }, { stamp, everyMs: 60_000 });
}

/** @param {Api["Machine"][]} machines */
function addButtons(machines) {
  const servers = machines.filter((it) => it.role === "server");
  return servers.length < 2
    ? button("Add disks", () => actions.add(), "primary")
    : servers.map(({ name }) => button(`Add disks of ${name}`, () => actions.add(name)));
}

/** @param {Api["Summary"]} summary */
export const devicesView = (summary) => [
  heading("Devices", summary.devices.length > 0 && freeSpace(summary), addButtons(summary.machines)),
  h("div", { class: "card" }, table({
    name: "devices",
    rows: summary.devices,
    key: (it) => it.name,
    text: (it) => [it.name, it.path, it.head, ...(it.disks ?? []).flatMap((disk) => [disk.model, disk.serial])].join(" "),
    filters: { "Not online": (it) => it.state !== "online" },
    empty: "The pool has no devices yet.",
    columns: [
      { title: "Name", cell: (it) => link(it.name, "devices", it.name), by: (it) => it.name },
      { title: "State", cell: deviceState, by: (it) => it.state },
      { title: "Used", cell: space, by: (it) => it.used_bytes },
      { title: "Errors", cell: errors, by: errors, numeric: true },
      { title: "Checksum errors", cell: (it) => it.checksum_errors ?? 0, by: (it) => it.checksum_errors ?? 0, numeric: true },
      { title: "Health", cell: health, by: (it) => it.symptoms?.[0]?.kind ?? "" },
      { title: "Encryption", cell: (it) => it.encryption, by: (it) => it.encryption ?? "" },
      { title: "Where", cell: (it) => h("span", { class: "quiet path" }, onServer(it.head, it.path)), by: (it) => `${it.head} ${it.path}` },
    ],
    actions: (it) => it.role === "data" && [
      isOut(it) && button("Bring online", () => actions.online(it.name)),
      button("Replace", () => actions.replace(it.name)),
    ],
  })),
];

/**
 * @param {Api["Summary"]} summary
 * @param {string} name
 */
export function deviceView({ devices }, name) {
  const device = devices.find((it) => it.name === name);
  if (!device) return [heading(name, link("All devices", "devices")), nothing("There is no such device.")];
  return [
    heading(name, [deviceState(device), ` ${device.role === "witness" ? "tiebreaker" : size(device.size_bytes)}`, device.head && ` in ${device.head}`],
      device.state !== "online" && button("Bring online", () => actions.online(name)),
      device.role === "data" && [button("Replace", () => actions.replace(name)), button("Evacuate", () => actions.evacuate(name))],
      device.symptoms?.some((it) => /checksum|self-test|sectors|worn|cable/.test(it.kind)) && button("Clear errors", () => actions.clearErrors(name)),
      device.role === "data" && !isOut(device) && button("Rename", () => actions.rename(name)),
      !isOut(device) && button("Mark as failed", () => actions.fail(name), "risky"),
      button("Remove", () => actions.remove(name), "risky")),
    problemsOf(/^(device|disk)-/, name),
    h("div", { class: "columns" },
      card("Device", null, facts({
        Path: h("span", { class: "path" }, onServer(device.head, device.path)),
        Used: space(device),
        Errors: Object.entries(device.errors).filter(([, some]) => some > 0).map(([kind, some]) => count(some, kind)).join(", ") || "None",
        "Checksum errors": device.checksum_errors ?? 0,
        "Read latency": latencyText(device.latency?.read),
        "Write latency": latencyText(device.latency?.write),
        "Flush latency": latencyText(device.latency?.flush),
        Disks: device.no_disks && `Unknown: ${device.no_disks}.`,
        State: device.reason && sentence(device.reason),
        Encryption: device.encryption,
        UUID: device.uuid,
      })),
      !isOut(device) && card("If it failed now", null, loaded(impactOf(name), (impact) => (actions.losses(impact).length === 0
        ? notice("good", "Nothing would be lost, and all volumes would continue.")
        : actions.losses(impact).map((loss) => notice("bad", loss)))))),
    h("div", { class: "columns" }, (device.disks ?? []).map(diskCard)),
    performance({ device: name }),
    card("Volumes on it", null, volumeTable(volumes().filter((it) => it.devices.includes(name)), "No volume has data on it.")),
  ];
}
