// The list of volumes.

import { addDisks } from "../actions/clusters.js";
import { upload } from "../actions/upload.js";
import { create } from "../actions/volumes.js";
import { button } from "../dialog.js";
import { count, list, short, size } from "../format.js";
import { tenant, volumes } from "../store.js";
import { table } from "../table.js";
import { badge, heading, link, quiet, stateOf } from "../widgets.js";
import { h } from "../dom.js";

const HEALTH = ["not-served", "failed", "degraded", "resync", "good"];

/** @param {Api["VolumeSummary"] | undefined} volume */
export const isDead = (volume) => volume?.health === "failed" || volume?.health === "not-served";

/**
 * The state of a volume, in the word of `volume list`.
 * @param {{health: string}} volume
 */
export const volumeState = ({ health }) => stateOf(health === "good" ? "online" : health);

/** @param {Api["VolumeSummary"]} volume */
const goodCopies = ({ mirrors, good_copies }) => Math.min(good_copies ?? mirrors, mirrors);

/**
 * `2 copies`, or `1 of 2 copies good`.
 * @param {Api["VolumeSummary"]} volume
 */
export function copiesOf(volume) {
  const all = count(volume.mirrors, "copy", "copies");
  return goodCopies(volume) < volume.mirrors ? `${goodCopies(volume)} of ${all} good` : all;
}

/** @param {Api["VolumeSummary"]} volume */
const reservation = ({ holders = [], refused = [], registered }) => h("div", { class: "badges" },
  holders.length > 0 && badge(`held by ${list(holders.map(short), 2)}`, "busy"),
  refused.length > 0 && badge(`${list(refused.map(short), 2)} refused`, "warn"),
  registered > 0 && quiet(`${registered} registered`));

/** @param {Api["VolumeSummary"]} volume */
const searched = ({ name, domain, devices, holders = [], refused = [], labels = {} }) =>
  [name, domain, ...devices, ...holders, ...refused, ...Object.entries(labels).map((label) => label.join("="))].join(" ");

/**
 * @param {Api["VolumeSummary"][]} rows
 * @param {Content} empty
 * @param {(volume: Api["VolumeSummary"]) => Content} [actions]
 */
export const volumeTable = (rows, empty, actions) => table({
  name: "volumes",
  rows,
  key: (it) => it.name,
  text: searched,
  filters: actions ? undefined : {
    "Not healthy": (it) => it.health !== "good",
    Reserved: (it) => Boolean(it.holders),
    Refusing: (it) => Boolean(it.refused),
    Thin: (it) => Boolean(it.thin),
    Unused: (it) => it.users === 0,
  },
  empty,
  actions,
  columns: [
    { title: "Name", cell: (it) => link(it.name, "volumes", it.name), by: (it) => it.name },
    { title: "State", cell: volumeState, by: (it) => HEALTH.indexOf(it.health) },
    { title: "Size", cell: (it) => [it.thin && quiet("thin "), size(it.size_bytes)], by: (it) => it.size_bytes, numeric: true },
    { title: "Copies", cell: (it) => (goodCopies(it) < it.mirrors ? `${goodCopies(it)} of ${it.mirrors}` : it.mirrors), by: goodCopies, numeric: true },
    { title: "LUN", cell: (it) => it.lun, by: (it) => it.lun, numeric: true },
    { title: "Users", cell: (it) => it.users, by: (it) => it.users, numeric: true },
    { title: "Reservation", cell: reservation, by: (it) => it.holders?.[0] ?? "" },
    { title: "Fence domain", cell: (it) => it.domain && link(it.domain, "domains", it.domain), by: (it) => it.domain ?? "" },
  ],
});

export function volumesView() {
  const all = volumes();
  return [
    heading("Volumes", all.length > 0 && `${count(all.length, "volume")} with ${size(all.reduce((sum, it) => sum + it.size_bytes, 0))}`,
      button("Import an image", upload), !tenant() && button("Make cluster disks", addDisks), button("Create a volume", create, "primary")),
    h("div", { class: "card" }, volumeTable(all, "There are no volumes yet. A volume is a disk that guests can share.")),
  ];
}
