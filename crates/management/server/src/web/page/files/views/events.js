// The event log.

import { h } from "../dom.js";
import { moment, naming } from "../format.js";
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

/** An initiator in the words of an event, with its key, its session and its address. */
const PARTY = /(\S+) \((?:key 0x0*(\w+), )?(?:host ID [^,)]+|all sessions|isid [^,)]+, port \d+)(?:, from [^)]+)?\)/g;

/**
 * The events of a selection. The daemon follows a volume through its renames. This also leaves out deleted volumes of the same name.
 * @param {Arguments<"GET /events">} selection
 * @returns {{data?: LogEvent[], error?: import("../api.js").Refusal}}
 */
export function useEvents(selection) {
  if (!selection.volume) return use("GET /events", selection);
  const changes = use("GET /events", { volume: selection.volume, kind: "volume-created,volume-renamed,volume-deleted", last: "100" });
  const events = use("GET /events", selection);
  if (!changes.data || !events.data) return { error: changes.error ?? events.error };
  /** @type {LogEvent[]} */
  const found = [];
  let [volume, end] = [selection.volume, Infinity];
  for (;;) {
    const change = changes.data.findLast((it) => it.sequence < end && (it.volume === volume || it.name === volume));
    const before = change?.event === "volume-renamed" && change.volume !== volume && change.volume;
    const start = !change ? 0 : before || change.event === "volume-created" ? change.sequence : change.sequence + 1;
    found.unshift(...events.data.filter((it) => it.sequence >= start && it.sequence < end && (it.sequence === start || (it.volume ?? volume) === volume)));
    if (!before) return { data: found };
    [volume, end] = [before, start];
  }
}

/** @param {LogEvent} entry */
const words = ({ event, words, copied_from: from }) =>
  h("span", { class: `event ${BAD.test(event) ? "bad" : WARN.test(event) ? "warn" : "quiet"}` }, h("span", {}, words, from && quiet(` (on ${from.head})`)));

/**
 * The last events of a selection, the newest first, with short names for initiators.
 * @param {Arguments<"GET /events">} selection
 * @param {string} empty
 * @param {(event: LogEvent) => boolean} [isWanted]
 */
export const recent = (selection, empty, isWanted = () => true) => loaded(useEvents({ ...selection, words: "true" }), (all) => {
  const shown = all.filter(isWanted).reverse().slice(0, 12);
  const named = naming(shown.flatMap((event) => [...event.words.matchAll(PARTY)].map(([, initiator]) => initiator)));
  /** @param {LogEvent} event */
  const brief = (event) => ({ ...event, words: event.words.replace(PARTY, (_, initiator, key) => named(initiator) + (key ? ` (key 0x${key})` : "")) });
  return shown.length === 0 ? nothing(empty) : h("ol", { class: "events" }, shown.map((event) =>
    h("li", { "data-key": event.sequence, title: event.words }, h("time", { datetime: event.time }, moment(event.time)), words(brief(event)))));
});

/** @param {string} [volume] */
export function eventTable(volume) {
  const chosen = Object.keys(KINDS).find((it) => it === here().query.get("kind")) ?? "All";
  const events = useEvents({ last: "500", words: "true", kind: KINDS[chosen], volume });
  return card("The last 500 events", switcher("Kind of events", Object.keys(KINDS), chosen, (kind) => choose({ kind })), loaded(events, (rows) => table({
    name: "events",
    rows: rows.toReversed(),
    key: (event) => String(event.sequence),
    text: (event) => `${event.event} ${event.words}`,
    empty: "There are no such events.",
    columns: [
      { title: "Time", cell: (event) => h("time", { datetime: event.time }, moment(event.time)), by: (event) => -Date.parse(event.time) },
      { title: "What happened", cell: words },
      { title: "Kind", cell: (event) => quiet(event.event), by: (event) => event.event },
    ],
  })));
}

export const eventsView = () => [heading("Events", "What happened, and who did it."), eventTable()];
