// One volume.

import { clearLost, grant, recoverKeys } from "../actions/access.js";
import { release } from "../actions/replicas.js";
import { schedule, take } from "../actions/snapshots.js";
import * as actions from "../actions/volumes.js";
import { performance } from "../chart.js";
import { button } from "../dialog.js";
import { h } from "../dom.js";
import { duration, moment, number, sentence, size } from "../format.js";
import { problemsOf } from "../problems.js";
import { state, tenant, use } from "../store.js";
import { table } from "../table.js";
import { buttons, card, facts, failure, heading, link, links, loaded, notice, quiet, stateOf, tabs } from "../widgets.js";
import { connectTab } from "./connect.js";
import { eventTable } from "./events.js";
import { fencingTab } from "./fencing.js";
import { allJobs, jobTable } from "./jobs.js";
import { scheduleTable, snapshotTable } from "./snapshots.js";
import { bar } from "./space.js";
import { copiesOf, volumeState } from "./volumes.js";

/** @typedef {Api["Volume"]} Volume */

/** @param {{iops?: number | null, rate_bytes_per_second?: number | null}} limited */
export const limits = ({ iops, rate_bytes_per_second: rate }) =>
  [iops && `${number(iops)} IOPS`, rate && `${size(rate)}/s`].filter(Boolean).join(", ") || "None";

/** @param {Api["KeysReplica"]} replica */
function replicaState({ state }) {
  const [word, ...reason] = state.split(": ");
  return [stateOf(word), reason.length > 0 && h("p", { class: "quiet" }, sentence(reason.join(": ")))];
}

/** @param {Volume} volume */
const keysCard = ({ name }) => card("Copies of the keys", null, loaded(use("GET /volumes/{volume}/keys", { volume: name }), (keys) => [
  keys.reason && notice("bad", sentence(keys.reason)),
  keys.lost_until && notice("warn",
    h("p", {}, "The keys were recovered. Initiators get errors until they confirm them."),
    buttons(button("Clear the keys instead", () => clearLost(name), "risky"))),
  h("p", { class: "quiet" }, `${keys.quorum.current} of ${keys.quorum.of} are current. The volume needs ${keys.quorum.needed}.`),
  keys.replicas.length > 0 && table({
    name: "keys",
    rows: keys.replicas,
    key: (it) => it.device,
    empty: "",
    columns: [{ title: "Device", cell: (it) => link(it.device, "devices", it.device) }, { title: "State", cell: replicaState }],
    actions: (it) => keys.reason && it.sequence !== null && button("Recover from this copy", () => recoverKeys(name, it.device), "risky"),
  }),
]));

/** @param {Volume} volume */
function copiesTab(volume) {
  const jobs = allJobs(state.summary).filter((job) => job.volume === volume.name);
  return [
    jobs.length > 0 && card("Job", null, jobTable(jobs)),
    tenant() && card("Copies of the data", null, facts({ Copies: volume.mirrors, State: volumeState(volume) }),
      h("p", { class: "quiet" }, "Your provider manages the disks that they are on.")),
    !tenant() && card("Copies of the data",
      [
        button("Verify", () => actions.verify(volume.name)), button("Move", () => actions.migrate(volume)),
        button("Add a copy", () => actions.addCopy(volume)), button(volume.thin ? "Make thick" : "Make thin", () => actions.convert(volume)),
      ],
      table({
        name: "copies",
        rows: volume.plexes,
        key: (it) => it.uuid,
        empty: "It has no copy of its own.",
        columns: [
          { title: "Copy", cell: (it) => it.plex },
          { title: "Devices", cell: (it) => links("devices", it.devices) },
          { title: "State", cell: (it) => [stateOf(it.state), it.reason && h("p", { class: "quiet" }, sentence(it.reason))] },
          { title: "Layout", cell: (it) => it.layout },
          { title: "Up to date", cell: (it) => (it.state === "detached" || volume.state !== "online" ? quiet("not known") : `${it.synced_percent}%`), numeric: true },
        ],
        actions: (it) => volume.mirrors > 1 && it.state !== "filling" && (actions.goodBeside(volume.plexes, it.uuid) > 0
          ? button("Remove", () => actions.removeCopy(volume, it), "risky")
          : actions.isGood(it) && quiet("The only good copy")),
      })),
    keysCard(volume),
  ];
}

/** @param {Volume} volume */
const snapshotsTab = ({ name, snapshots }) => [
  snapshots?.rollback && notice("busy", `Rolling back to ${snapshots.rollback.snapshot}: ${size(snapshots.rollback.done_bytes)} done.`),
  card("Snapshots", button("Take a snapshot", () => take({ volume: name })), snapshotTable(name)),
  card("Schedules", button("Add a schedule", () => schedule({ volume: name })),
    scheduleTable((it) => it.volumes.includes(name) || (Boolean(it.domain) && it.domain === state.volumes.get(name)?.domain))),
];

/** @param {Volume} volume */
function checksumState({ checksums }) {
  if (!checksums) return "Off";
  if (checksums.computing) return `On; being computed, ${size(checksums.unprotected_bytes)} left`;
  return checksums.unprotected_bytes > 0 ? `On; up to ${size(checksums.unprotected_bytes)} are unprotected` : "On";
}

/** @param {Volume} volume */
const settingsTab = (volume) => card("Settings", [
  button("Change", () => actions.settings(volume)), button("Grow", () => actions.grow(volume)),
  button("Rename", () => actions.rename(volume.name)),
  Boolean(volume.on) && button("Allow any device", () => actions.allowAnyDevice(volume.name)),
  !volume.mailbox && button(volume.protected ? "End the protection" : "Protect", () => actions.setProtected(volume.name, !volume.protected)),
  !volume.protected && button("Delete", () => actions.remove(volume), "risky"),
], facts({
  "Size": `${size(volume.size_bytes)}, in blocks of ${volume.block_size_bytes} bytes`,
  "Thin": volume.thin && [
    `In chunks of ${size(volume.chunk_bytes ?? 0)}`,
    typeof volume.used_bytes === "number" && bar([
      ["thin", "Its own", volume.used_bytes - (volume.shared_bytes ?? 0)],
      ["shared", "Shared", volume.shared_bytes ?? 0],
      ["free", "Not written", volume.size_bytes - volume.used_bytes],
    ], volume.size_bytes),
  ],
  "Allocated": !volume.thin && typeof volume.allocated_bytes === "number" && size(volume.allocated_bytes),
  "Only on": volume.on?.join(", "),
  "Writes are acknowledged": volume.writes === "durable" ? "When they are on the disk" : "From the cache",
  "Writes that wait for the log": typeof volume.log_wait_percent === "number" ? `${volume.log_wait_percent}%` : undefined,
  "One registrant is": `Each ${volume.registrants}`,
  "Keys survive a reboot": volume.persist === "always" ? "Always" : "If they were registered with APTPL",
  "Rate limits": limits(volume),
  ...(volume.provider_limits && { "Provider's limits": limits(volume.provider_limits) }),
  "Checksums": !volume.origin?.view && checksumState(volume),
  "Damaged in every copy": volume.damaged && actions.damagedRanges(volume.damaged),
  "Verified": volume.verify && `Every ${duration(volume.verify.every_s)}${volume.verify.of_pool ? ", by the pool's schedule" : ""}`,
  "Last verified": volume.last_verified && moment(volume.last_verified),
  "Protected": volume.protected && "From deletion and rollback",
  [volume.origin?.view ? "View of" : "Clone of"]: volume.origin?.snapshot,
  "Zeroed": volume.zeroing && `${size(volume.zeroing.done_bytes)} of ${size(volume.zeroing.total_bytes)}; the rest reads as zeroes`,
  "Labels": Object.entries(volume.labels ?? {}).map((label) => label.join("=")).join(", "),
  "NAA identifier": volume.naa,
  "Serial number": volume.serial,
  "UUID": volume.uuid,
}));

/**
 * @param {string} name
 * @param {string} [tab]
 */
export function volumeView(name, tab) {
  const { data: volume, error } = use("GET /volumes/{name}", { name });
  const brief = state.volumes.get(name);
  /** @param {(volume: Volume) => Content} draw */
  const whole = (draw) => () => loaded({ data: volume, error }, draw);
  if (!brief) return [heading(name, link("All volumes", "volumes")), error ? failure(error) : quiet("Loading…")];
  return [
    heading(name, [
      volumeState(brief), ` ${size(brief.size_bytes)}${brief.thin ? " thin" : ""} · ${copiesOf(brief)} · LUN ${brief.lun}`,
      volume?.protected && " · protected",
      brief.domain && [" · fence domain ", link(brief.domain, "domains", brief.domain)],
    ], button("Grant access", () => grant(name), "primary")),
    problemsOf(/^(volume|keys|snapshots?-(?!schedule)|rollback|verify|origin|io-stuck|writes|qemu)/, name),
    volume?.replica_of && notice("busy", `This is a replica, which site ${volume.replica_of} writes. No guest sees it. `,
      buttons(link("Replication", "replicas"), button("Release", () => release(name)))),
    tabs(["volumes", name], tab, {
      Fencing: () => fencingTab(name),
      Connect: whole(connectTab),
      Snapshots: whole(snapshotsTab),
      Copies: whole(copiesTab),
      Performance: () => performance({ volume: name }),
      Events: () => eventTable(name),
      Settings: whole(settingsTab),
    }),
  ];
}
