// The event log.

import { h } from "../dom.js";
import { moment } from "../format.js";
import { use } from "../store.js";
import { table } from "../table.js";
import { choose, here } from "../route.js";
import { card, heading, loaded, nothing, quiet, switcher } from "../widgets.js";

/** @type {Record<string, string | undefined>} The kinds of events under each filter. */
const KINDS = {
  All: undefined,
  Fences: "preempted,cleared,fenced,member-fenced,member-unfenced,fence,race,revoke-failed",
  Reservations: "registered,unregistered,reserved,released,reservation,preempted,cleared,scsi2",
  Logins: "session,login-refused,not-granted,grant",
  Storage: "device,plex,quorum,job,repair,resync,keys,last-copy-fails",
  Servers: "head,machine,link,daemon",
};

const BAD = /^(preempted|cleared|fenced|member-fenced|fence-not-proven|.*-(failed|fails|hung|full|lost|unreachable|not-served|rolled-back))$/;
const WARN = /^(not-granted|.*-(refused|detached|stalled|blocked|suspect|down|missed|at-risk))$/;

/** @param {LogEvent} entry */
const words = ({ event, words }) => h("span", { class: `event ${BAD.test(event) ? "bad" : WARN.test(event) ? "warn" : "quiet"}` }, h("span", {}, words));

/**
 * The last events of a selection, the newest first.
 * @param {Arguments<"GET /events">} selection
 * @param {string} empty
 * @param {(event: LogEvent) => boolean} [isWanted]
 */
export const recent = (selection, empty, isWanted = () => true) => loaded(use("GET /events", { ...selection, words: "true" }), (all) => {
  const shown = all.filter(isWanted).reverse().slice(0, 12);
  return shown.length === 0 ? nothing(empty) : h("ol", { class: "events" }, shown.map((event) =>
    h("li", { "data-key": event.sequence }, h("time", { datetime: event.time }, moment(event.time)), words(event))));
});

/** @param {string} [volume] */
export function eventTable(volume) {
  const chosen = Object.keys(KINDS).find((it) => it === here().query.get("kind")) ?? "All";
  const events = use("GET /events", { last: "500", words: "true", kind: KINDS[chosen], volume });
  return card("The last 500 events", switcher("Kind of events", Object.keys(KINDS), chosen, (kind) => choose({ kind })), loaded(events, (rows) => table({
    name: "events",
    rows: rows.toReversed(),
    key: (event) => String(event.sequence),
    text: (event) => `${event.event} ${event.words}`,
    empty: "There are no such events.",
    columns: [
      { title: "Time", cell: (event) => h("time", { datetime: event.time }, moment(event.time)), by: (event) => -event.sequence },
      { title: "What happened", cell: words },
      { title: "Kind", cell: (event) => quiet(event.event), by: (event) => event.event },
    ],
  })));
}

export const eventsView = () => [heading("Events", "What happened on this machine, and who did it."), eventTable()];
