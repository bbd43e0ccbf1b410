// The pool's space as a picture: what is used, shared, promised and free.

import { setSpace } from "../actions/pool.js";
import { button } from "../dialog.js";
import { h } from "../dom.js";
import { count, duration, list, size } from "../format.js";
import { problemsOf } from "../problems.js";
import { tenant, use } from "../store.js";
import { table } from "../table.js";
import { badge, card, facts, heading, link, loaded, meter, nothing, quiet } from "../widgets.js";

/** @typedef {Api["PoolSpace"]} Space */
/** @typedef {[kind: string, title: string, bytes: number]} Part */

/** @type {Record<Api["SpaceLevel"], Tone>} */
const TONES = { good: "good", low: "warn", full: "bad" };

/** @type {(part: number, whole: number) => string} */
const percent = (part, whole) => `${whole > 0 ? Math.floor((100 * part) / whole) : 0}%`;

/**
 * A bar of parts, with a legend. The marks are lines across it.
 * @param {Part[]} all
 * @param {number} scale the bytes that the whole width stands for
 * @param {[title: string, bytes: number][]} marks
 */
export function bar(all, scale, marks = []) {
  const parts = all.filter(([, , bytes]) => bytes > 0);
  /** @param {number} bytes */
  const share = (bytes) => `${(100 * bytes) / Math.max(scale, 1)}%`;
  return h("div", { class: "space" },
    h("div", { class: "bar", role: "img", "aria-label": parts.map(([, title, bytes]) => `${title}: ${size(bytes)}`).join(", ") || "Nothing" },
      parts.map(([kind, title, bytes]) => h("i", { class: `part-${kind}`, title, style: `width: ${share(bytes)}` })),
      marks.map(([title, bytes], position) => h("b", { class: `mark-${position}`, title, style: `left: ${share(bytes)}` }))),
    h("ul", { class: "legend" },
      parts.map(([kind, title, bytes]) => h("li", { class: `part-${kind}` }, `${title} `, quiet(size(bytes)))),
      marks.map(([title, bytes], position) => h("li", { class: `mark-${position}` }, `${title} `, quiet(size(bytes))))));
}

/** @param {Space} space */
const usedBar = (space) => bar([
  ["thick", "Thick volumes", space.thick_bytes],
  ["stores", tenant() ? "Snapshots" : "Snapshot stores", space.snapshot_store_bytes],
  ["thin", space.shared_bytes > 0 ? "Thin volumes, not shared" : "Thin volumes", space.thin_bytes - space.shared_bytes],
  ["shared", "Shared by thin volumes", space.shared_bytes],
  ["overhead", "Metadata and running jobs", space.overhead_bytes],
  ["slabs", "Free, set aside for thin volumes", space.free_in_slabs_bytes],
  ["free", "Free", space.free_bytes - space.free_in_slabs_bytes],
], Math.max(space.size_bytes, space.used_bytes),
tenant() || space.thin_volumes === 0 ? [] : [[`Warning at ${space.warn_at_percent}%`, (space.size_bytes * space.warn_at_percent) / 100]]);

/** @param {Space} space */
function promisedBar({ size_bytes, promised_bytes, promise_limit_bytes: limit }) {
  /** @type {[string, number][]} */
  const marks = [["Size of the pool", size_bytes]];
  if (limit && limit > size_bytes) marks.push(["Limit", limit]);
  return bar([
    ["thick", "Promised within the pool's size", Math.min(promised_bytes, size_bytes)],
    ["over", "Promised beyond it", promised_bytes - size_bytes],
  ], Math.max(size_bytes, promised_bytes, limit ?? 0), marks);
}

/** @param {Api["ThinGroup"][]} groups */
const groupTable = (groups) => table({
  name: "groups",
  rows: groups,
  key: (it) => it.uuid,
  empty: "",
  columns: [
    { title: "Volumes", cell: (it) => [link(it.first_volume, "volumes", it.first_volume), it.volumes > 1 && ` and ${it.volumes - 1} more`] },
    { title: "Copies", cell: (it) => it.copies, numeric: true },
    { title: "Devices", cell: (it) => (it.on.length > 0 ? list(it.on) : "any") },
    { title: "Data", cell: (it) => size(it.used_bytes), by: (it) => it.used_bytes, numeric: true },
    {
      title: "Space in use",
      cell: (it) => h("div", {}, meter(it.used_percent, 100, "In use"), quiet(`${it.used_percent}%, ${size(it.free_bytes)} free`)),
      by: (it) => it.used_percent,
    },
    {
      title: "State",
      cell: (it) => (it.trouble
        ? [badge("failing", "bad"), quiet(` ${it.trouble}`)]
        : [badge(it.level, TONES[it.level]), typeof it.full_in_s === "number" && quiet(` full in ${duration(it.full_in_s)}`)]),
    },
  ],
});

/** @param {Api["Room"][]} room */
const roomTable = (room) => table({
  name: "room",
  rows: room.filter((it) => it.size_bytes > 0),
  key: (it) => String(it.copies),
  empty: "No device takes new volumes.",
  columns: [
    { title: "Copies", cell: (it) => it.copies },
    { title: "Thick", cell: (it) => size(it.thick_bytes), numeric: true },
    { title: "Thin", cell: (it) => (typeof it.thin_bytes === "number" ? size(it.thin_bytes) : "any size"), numeric: true },
  ],
});

/** @type {(space: Space) => Api["ThinGroup"] | undefined} The thin volumes that can write the least. */
export const tightest = ({ groups }) => groups.filter((it) => it.volumes > 0).sort((a, b) => a.free_bytes - b.free_bytes)[0];

/** @param {Space} space */
function writable(space) {
  const least = tightest(space);
  if (!least) return `${size(space.free_bytes)} of ${size(space.size_bytes)} are free.`;
  const differs = space.groups.some((it) => it.volumes > 0 && it.free_bytes > least.free_bytes);
  return `${size(least.free_bytes)} can be written to ${differs ? `${least.first_volume}, and more to some other thin volumes` : "thin volumes"}.`;
}

/** @param {Api["Largest"]} largest */
const largestTables = ({ volumes, snapshots }) => [
  table({
    name: "largest-volumes",
    rows: volumes,
    key: (it) => it.volume,
    empty: "There are no volumes.",
    columns: [
      { title: "Volume", cell: (it) => link(it.volume, "volumes", it.volume) },
      { title: "Copies", cell: (it) => it.copies, numeric: true },
      { title: "Used", cell: (it) => typeof it.data_bytes === "number" && size(it.data_bytes), numeric: true },
      { title: "Shared", cell: (it) => size(it.shared_bytes), numeric: true },
      { title: "Snapshots", cell: (it) => size(it.snapshot_bytes), numeric: true },
    ],
  }),
  snapshots.length > 0 && table({
    name: "largest-snapshots",
    rows: snapshots,
    key: (it) => `${it.volume}@${it.name}`,
    empty: "",
    columns: [
      { title: "Snapshot", cell: (it) => link(it.name ? `${it.volume}@${it.name}` : `All of ${it.volume} together`, "volumes", it.volume, "snapshots") },
      { title: "Deleting it frees", cell: (it) => size(it.own_bytes), numeric: true },
    ],
  }),
];

/** @param {Api["Summary"]} summary */
export function spaceView({ pool: { space }, health }) {
  if (!space) return [heading("Space", ""), nothing("There is no pool yet.")];
  const { size_bytes, used_bytes, promised_bytes, overcommit_percent, full_in_s, groups } = space;
  const objects = new Set(health.problems.filter(({ id }) => /^(thin|slab|reclaim)-/.test(id)).map(({ id }) => id.split(":")[1] ?? id));
  return [
    heading("Space", `${writable(space)}${tenant() ? " A thin volume counts with its whole size." : ""}`),
    [...objects].map((object) => problemsOf(/^(thin|slab|reclaim)-/, object)),
    card("Used", null, usedBar(space), facts({
      "In use": `${size(used_bytes)} (${percent(used_bytes, size_bytes)}), with all copies`,
      "Free, but kept for keys": !!space.free_for_keys_bytes && size(space.free_for_keys_bytes),
      "Free, but on failed devices": !!space.free_out_of_use_bytes && size(space.free_out_of_use_bytes),
      "On a full file system": !!space.full_devices?.length && list(space.full_devices),
      "Full in": typeof full_in_s === "number" && `${duration(full_in_s)}, at the present rate`,
    })),
    !tenant() && card("What takes the most, with all copies", null, loaded(use("GET /pool/space/largest", {}, { stamp: "" }), largestTables)),
    !tenant() && card("Promised", button("Change the limits", () => setSpace(space)), promisedBar(space), facts({
      "If all volumes were full": `${size(promised_bytes)} (${percent(promised_bytes, size_bytes)})`,
      "Overcommit": typeof overcommit_percent === "number" ? `${overcommit_percent}%` : "Unlimited",
    })),
    groups.length > 0 && card(`${count(space.thin_volumes, "thin volume")} in ${count(groups.length, "group")}`, null,
      h("p", { class: "quiet" }, "Each group can run out of space on its own. The figures count one copy."), groupTable(groups)),
    card("Largest new volume", null, roomTable(space.room)),
  ];
}
