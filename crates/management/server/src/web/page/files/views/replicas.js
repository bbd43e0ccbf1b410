// Replication: the groups, their recovery points, and the other sites.

import * as actions from "../actions/replicas.js";
import * as sites from "../actions/sites.js";
import { button } from "../dialog.js";
import { h } from "../dom.js";
import { duration, list, moment, sentence, size } from "../format.js";
import { problemsOf } from "../problems.js";
import { use } from "../store.js";
import { table } from "../table.js";
import { badge, buttons, card, facts, heading, link, links, loaded, notice, quiet, stateOf } from "../widgets.js";
import { recent } from "./events.js";

/** @typedef {Api["ReplicaGroup"]} Group */

/** The age of a point changes without an event. */
const OFTEN = { everyMs: 3000 };

/** @param {Group} group */
function age({ last_point, age_s, every_s, left_bytes, dated_in_future, paused }) {
  if (dated_in_future) return [badge("In the future", "warn")];
  const text = last_point ? `${duration(age_s)} ago` : "None yet";
  return [age_s > 3 * every_s ? badge(text, "warn") : text, typeof left_bytes === "number" && quiet(` ${size(left_bytes)} to send`), paused && quiet(" (paused)")];
}

/** @param {Group} group */
function role(group) {
  const hasConflict = group.conflict || group.source_went_back || group.both_are_replicas;
  return [stateOf(group.role), " ", hasConflict ? badge("conflict", "bad") : group.failure && badge("failing", "warn")];
}

/** @param {Api["Sites"]} all */
const siteTable = (all) => [
  all.failure && notice("warn", sentence(all.failure)),
  table({
    name: "sites",
    rows: all.sites,
    key: (it) => it.name,
    empty: "There are no other sites. Create an invitation at the site that is to receive the replicas, and add it at the other one.",
    columns: [
      { title: "Site", cell: (it) => it.name, by: (it) => it.name },
      { title: "Addresses", cell: (it) => list(it.addresses) },
      { title: "Its replicas here", cell: (it) => size(it.used_bytes) + (it.quota_bytes ? ` of ${size(it.quota_bytes)}` : ""), by: (it) => it.used_bytes },
    ],
    actions: (it) => [button("Change", () => sites.set(it)), button("Adopt a volume", () => actions.adopt(it.name)), button("Remove", () => sites.remove(it), "risky")],
  }),
  all.sites.length > 0 && buttons(quiet(all.listen ? `This pool listens on ${all.listen}.` : "This pool does not listen."), button("Change the port", () => sites.listen(all.listen))),
];

export function replicasView() {
  const paired = use("GET /sites", {});
  const names = paired.data?.sites.map((it) => it.name) ?? [];
  return [
    heading("Replication", "Volumes and fence domains are copied to another site, which can take them over.",
      names.length > 0 && button("Replicate", () => actions.create(names), "primary")),
    card("Groups", null, loaded(use("GET /replicas", {}, OFTEN), (rows) => table({
      name: "replicas",
      rows,
      key: (it) => it.name,
      empty: "Nothing is replicated.",
      columns: [
        { title: "Group", cell: (it) => link(it.name, "replicas", it.name), by: (it) => it.name },
        { title: "This site is", cell: role, by: (it) => it.role },
        { title: "Other site", cell: (it) => it.site, by: (it) => it.site },
        { title: "Last recovery point", cell: age, by: (it) => it.age_s },
        { title: "Volumes", cell: (it) => list(it.volumes), by: (it) => it.volumes.length },
      ],
    }))),
    card("Sites", [button("Invite a site", sites.invite), button("Add a site", sites.add)], loaded(paired, siteTable)),
  ];
}

/** @param {Group} group What can be done in its role. */
function roleButtons(group) {
  const { role, conflict } = group;
  const isOwn = ["leaving", "superseded"].includes(role) && !conflict && !group.source_went_back;
  return [
    role === "primary" && !conflict && [button("Send now", () => actions.sync(group)), button("Switch", () => actions.switchOver(group), "risky")],
    isOwn && button("Serve here again", () => actions.serveAgain(group)),
    conflict && button("Rejoin", () => actions.rejoin(group), "risky"),
    (conflict === "other" || group.source_went_back || ["replica", "handing-over"].includes(role)) && button("Promote", () => actions.promote(group), "risky"),
    button("Remove", () => actions.remove(group), "risky"),
  ];
}

/** @param {Group} group */
const details = (group) => [
  problemsOf(/^replica-/, group.name),
  h("div", { class: "columns" },
    card("Settings", [
      button("Change", () => actions.set(group)),
      group.domain && group.role === "replica" && button("Quorum device", () => actions.quorum(group)),
    ], facts({
      "Last recovery point": age(group),
      "Last failure": group.failure && sentence(group.failure),
      "Last comparison": typeof group.corrected_bytes === "number" && `${size(group.corrected_bytes)} differed, and were sent again`,
      "Possibly damaged here": group.disputed?.map((it) => `${it.volume}, ${size(it.length_bytes)} at byte ${it.offset_bytes}`).join("; "),
      "For a takeover": group.lacks.length > 0 && group.lacks.map((it) => h("p", {}, sentence(it.what))),
      "Volumes": links("volumes", group.volumes),
      "Fence domain": group.domain,
      "Every": duration(group.every_s),
      "Rate": group.rate_bytes_per_second && `at most ${size(group.rate_bytes_per_second)}/s`,
      "Received points are kept for": duration(group.keep_s),
      "Drill": group.test_volumes.length > 0 && links("volumes", group.test_volumes),
    })),
    card("Recovery points",
      group.test_volumes.length > 0 ? button("End the drill", () => actions.endDrill(group), "risky") : button("Start a drill", () => actions.drill(group)),
      table({
        name: "points",
        rows: [...group.points ?? []].reverse(),
        key: (it) => it.name,
        empty: "The first copy is not complete.",
        columns: [
          { title: "Taken", cell: (it) => moment(it.time) },
          { title: "Name", cell: (it) => it.name },
          { title: "State", cell: (it) => (it.damaged ? badge("damaged", "bad") : stateOf(it.usable ? "good" : "lost")) },
        ],
      }))),
  card("History", null, recent({ kind: "replica", last: "300" }, "The log has nothing recent about it.", (event) => event.group === group.name)),
];

/** @param {string} name */
export function replicaView(name) {
  const shown = use("GET /replicas/{name}", { name }, OFTEN);
  const group = shown.data;
  return [
    heading(name, group ? [role(group), ` other site: ${group.site} · epoch ${group.epoch}`] : link("All groups", "replicas"), group && roleButtons(group)),
    loaded(shown, details),
  ];
}
