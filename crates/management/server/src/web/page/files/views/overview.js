// The first page: health, what to do next, space, fences and load.

import { grant } from "../actions/access.js";
import { add } from "../actions/devices.js";
import { join } from "../actions/servers.js";
import { create } from "../actions/volumes.js";
import { performance } from "../chart.js";
import { button } from "../dialog.js";
import { h } from "../dom.js";
import { count, duration, list, number, short, size } from "../format.js";
import { causesFirst, incidentList, problemRow } from "../problems.js";
import { href } from "../route.js";
import { isCurrent, lacksAddress, state, tenant, use, volumes } from "../store.js";
import { table } from "../table.js";
import { badge, card, heading, link, linkButton, meter, nothing, quiet, steps } from "../widgets.js";
import { spaceNow } from "./devices.js";
import { recent } from "./events.js";
import { jobTable } from "./jobs.js";
import { tightest } from "./space.js";
import { isDead } from "./volumes.js";

const FENCES_MAX = 6;
const NOTABLE = "preempted,cleared,member-fenced,member-unfenced,fence-proven,fence-not-proven,race-decided,device-failed,device-hung,"
  + "device-back,volume-not-served,snapshot-lost,machine-unreachable,head-serves";

/** @param {Api["Health"]} health */
export const verdict = ({ level, incidents = [] }) =>
  ({ ok: "All is well", warning: `${count(incidents.length, "problem")}`, critical: `Critical: ${count(incidents.length, "problem")}` })[level];

/**
 * @param {Api["Summary"]} summary
 * @param {Api["VolumeSummary"] | undefined} first
 */
function firstSteps({ devices }, first) {
  const isGranted = first && use("GET /volumes/{volume}/grants", { volume: first.name }).data?.grants.some((it) => it.access !== "none");
  const hasRoom = devices.length > 0 || Boolean(tenant());
  return card("Get started", !hasRoom && [button("Join a pool", join), linkButton("Import a pool", "pool")], steps([
    { title: "Add disks", about: "They form the pool that volumes are made from.", done: hasRoom, action: button("Add disks", () => add(), "primary") },
    { title: "Create a volume", about: "Guests see it as a disk.", done: Boolean(first), action: hasRoom && button("Create a volume", create, "primary") },
    {
      title: "Grant access",
      about: "A new volume admits nobody.",
      done: Boolean(isGranted),
      action: first && button("Grant access", () => grant(first.name), "primary"),
    },
    {
      title: "Connect a guest",
      about: "Copy the commands for Linux, Windows, QEMU or NVMe.",
      done: false,
      action: first && linkButton("Show the commands", "volumes", first.name, "connect"),
    },
  ].slice(tenant() ? 1 : 0)));
}

/**
 * @param {string} view
 * @param {string} title
 * @param {string} value
 * @param {...Content} more
 */
const tile = (view, title, value, ...more) => h("a", { class: "tile", href: href(view) }, quiet(title), h("strong", {}, value), more);

/** @param {Api["Head"][]} heads */
function failoverTile(heads) {
  const standbys = heads.filter((it) => !it.serving && it.automatic).map((it) => it.head);
  const [value, more] = heads.length < 2 ? ["None", quiet("a single server")]
    : standbys.length === 0 ? ["Not ready", quiet("no server would take over")]
      : lacksAddress() ? ["No pool address", badge("guests would lose their disks", "warn")]
        : ["Automatic", quiet(`to ${list(standbys)}`)];
  return tile("servers", "Failover", value, more);
}

/**
 * The oldest of the last good backups.
 * @param {Api["Summary"]} summary
 */
function backupTile({ pool: { backups = [] }, health }) {
  const oldest = Math.min(...backups.map((it) => (it.last_good ? Date.parse(it.last_good) : 0)));
  const value = backups.length === 0 || oldest === 0 ? "None" : `${duration(Math.max(60, (Date.now() - oldest) / 1000))} old`;
  return tile("pool", "Last good backup", value, health.problems.some((it) => it.id.startsWith("backup:"))
    ? badge(backups.some((it) => it.failure) ? "the last one has failed" : "overdue", "warn")
    : quiet(backups.length > 0 ? `in ${list([...new Set(backups.map((it) => it.directory))])}` : "of the data"));
}

/** @param {Api["Summary"]} summary */
function tiles(summary) {
  const { total, out, ...allocated } = spaceNow(summary);
  const { space } = summary.pool;
  const inSlabs = out === 0 ? space?.free_in_slabs_bytes ?? 0 : 0;
  const [used, free] = [allocated.used - inSlabs, allocated.free + inSlabs];
  const thin = space && tightest(space);
  const isFull = space?.level === "full";
  const disks = summary.devices.filter((it) => it.role === "data").length;
  const all = volumes();
  const unwell = all.filter((it) => it.health !== "good").length;
  const initiators = new Set([...state.sessions.values()].filter((it) => it.kind === "normal").map((it) => it.initiator));
  return h("div", { class: "tiles" },
    tile(out > 0 ? "devices" : "space", tenant() ? "Quota" : `Space on ${out > 0 ? `${disks - out} of ` : ""}${count(disks, "device")}`,
      thin ? `${size(thin.free_bytes)} writable` : `${size(free)} free`, meter(used, total, "Used"), quiet(`${size(used)} of ${size(total)} used`),
      space && space.promised_bytes > total && space.thin_volumes > 0 && quiet(`${size(space.promised_bytes)} promised`)),
    tile("volumes", "Volumes", number(all.length),
      isFull && badge("no room for writes", "bad"),
      unwell > 0 ? badge(`${number(unwell)} not healthy`, all.some(isDead) ? "bad" : "warn") : quiet(all.length > 0 && isCurrent() && !isFull && "all healthy")),
    tile("sessions", "Initiators logged in", number(initiators.size), quiet(count(state.sessions.size, "session"))),
    !tenant() && [failoverTile(summary.heads), backupTile(summary)]);
}

function fences() {
  const rows = [
    ...[...state.domains.values()].flatMap(({ name, members }) => members.filter((it) => it.fence).map((it) =>
      () => [badge(it.state, "bad"), h("span", {}, h("strong", {}, it.member), " in the domain ", link(name, "domains", name))])),
    ...volumes().filter((it) => it.refused).map(({ name, refused = [], holders = [] }) => () => [
      badge("refused", "warn"),
      h("span", {}, h("strong", {}, list(refused.map(short))), " on ", link(name, "volumes", name),
        holders.length > 0 && quiet(`, reserved by ${list(holders.map(short))}`)),
    ]),
  ];
  return card("Kept out now", rows.length > FENCES_MAX && h("a", { href: `${href("volumes")}?volumes.filter=Refusing` }, `All ${number(rows.length)}`),
    rows.length === 0
      ? nothing(isCurrent() ? "No domain has fenced a member, and no guest that is logged in is refused." : "This is not known now.")
      : h("ul", { class: "rows" }, rows.slice(0, FENCES_MAX).map((draw) => h("li", {}, draw()))));
}

/** @param {Api["Summary"]} summary */
export function overviewView(summary) {
  const { health, pool } = summary;
  const jobs = summary.combined_jobs ?? [];
  const all = volumes();
  const isEmpty = pool.state === "empty";
  const isNew = all.length <= 1 && all.every((it) => it.users === 0);
  return [
    heading("Overview", isEmpty ? "This server has no storage yet." : health.level === "ok" && isCurrent() && "All is well.",
      !isNew && button("Create a volume", create, "primary")),
    incidentList(health),
    isNew && firstSteps(summary, all[0]),
    !isEmpty && tiles(summary),
    jobs.length > 0 && card("Jobs", jobs.length > 3 && link(`All ${number(jobs.length)}`, "jobs"), jobTable(jobs.slice(0, 3))),
    all.length > 0 && [
      performance({}),
      h("div", { class: "columns" },
        fences(),
        card("Recent fences and failures", link("All events", "events"), recent({ last: "5", kind: NOTABLE }, "The log has none."))),
    ],
  ];
}

/** @param {Api["Summary"]} summary */
export const problemsView = ({ health }) => [
  heading("Problems", isCurrent() && `${verdict(health)}.`),
  table({
    name: "problems",
    rows: causesFirst(health),
    key: (it) => it.id,
    text: (it) => it.what,
    filters: { Critical: (it) => it.level === "critical" },
    empty: isCurrent() ? "There are no problems." : "This is not known now.",
    columns: [{ title: "Problem", cell: problemRow }],
  }),
];
