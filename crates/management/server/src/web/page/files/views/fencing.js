// Who may use a volume now, and why.

import { ACCESS, grant, removeGrant, removeKeys, whom } from "../actions/access.js";
import { button } from "../dialog.js";
import { h } from "../dom.js";
import { count, list, moment, naming } from "../format.js";
import { state, use } from "../store.js";
import { table } from "../table.js";
import { badge, buttons, card, facts, loaded, nothing, notice, quiet } from "../widgets.js";
import { recent, useEvents } from "./events.js";

const DAY_MS = 86_400_000;
const HISTORY = "registered,unregistered,reserved,released,reservation,preempted,cleared,fenced,scsi2,grant,keys-recovered,lost-reservation,volume-renamed";

/** @type {Record<Api["ReservationType"], string>} */
const RULES = {
  "write-exclusive": "Only the holder may write.",
  "exclusive-access": "Only the holder may read and write.",
  "write-exclusive-registrants-only": "Only registered initiators may write.",
  "exclusive-access-registrants-only": "Only registered initiators may read and write.",
  "write-exclusive-all-registrants": "Only registered initiators may write.",
  "exclusive-access-all-registrants": "Only registered initiators may read and write.",
};

/** @typedef {(initiator: string) => string} Naming */

/**
 * @param {Api["Fencing"]} fencing
 * @param {Naming} named
 */
function rule({ reservation, scsi2, initiators }, named) {
  const holders = initiators.filter((it) => it.holder).map((it) => named(it.initiator));
  const holds = h("strong", {}, !scsi2 && reservation?.endsWith("all-registrants")
    ? "Every registered initiator holds the reservation. "
    : `${list(holders)} ${holders.length === 1 ? "holds" : "hold"} the reservation. `);
  if (scsi2) return [holds, "Only the holder may read and write. ", quiet("SCSI-2 RESERVE")];
  if (reservation) return [holds, `${RULES[reservation]} `, quiet(reservation)];
  return [h("strong", {}, "There is no reservation. "), "Every initiator with a grant may use the volume, unless a fence domain has fenced it."];
}

/**
 * Who took a key away, and when.
 * @param {LogEvent} loss
 * @param {Naming} named
 */
function story({ by, time }, named) {
  if (!by) return moment(time);
  const who = by.initiator ? named(by.initiator) : by.domain ? `the domain ${by.domain}` : by.token ?? by.certificate ?? "an operator";
  return `by ${who}, ${moment(time)}`;
}

/** @param {string} volume */
const hasFailed = (volume) => state.volumes.get(volume)?.health === "failed";

/**
 * @param {string} volume
 * @param {string} what
 * @param {number} refused
 * @param {number} paths
 */
function right(volume, what, refused, paths) {
  if (refused === 0) return hasFailed(volume) ? badge(`${what}s can fail`, "bad") : badge(`may ${what}`, "good");
  return badge(refused < paths ? `cannot ${what} on ${refused} of ${paths} paths` : `cannot ${what}`, "bad");
}

/**
 * @param {string} volume
 * @param {Api["FencingInitiator"]} one
 * @param {{loss?: LogEvent, isOut: boolean, named: Naming}} more when it last lost a key to somebody else, and whether that still keeps it out
 */
function party(volume, { initiator, keys, holder, fenced, paths, reads_refused, writes_refused, read_only, conflicts }, { loss, isOut, named }) {
  const isRefused = reads_refused + writes_refused > 0;
  const [word, tone] = fenced ? ["Fenced", "bad"]
    : holder ? ["Holds the reservation", isRefused ? "warn" : "busy"]
      : keys.length > 0 ? ["Registered", isRefused ? "warn" : "good"]
        : isOut && (isRefused || paths === 0) ? ["Preempted", "bad"]
          : ["Not registered", isRefused ? "warn" : "quiet"];
  return h("li", { class: `party ${tone}`, "data-key": initiator },
    h("div", { class: "top" }, h("h3", {}, named(initiator)), h("span", { class: `state ${tone}` }, word)),
    h("p", { class: "quiet name" }, initiator),
    h("div", { class: "badges" }, paths === 0 ? badge("not connected") : [
      right(volume, "read", reads_refused, paths),
      read_only ? badge("granted read only") : right(volume, "write", writes_refused, paths),
    ]),
    facts({
      "Key": keys.length > 0 && h("code", {}, keys.map((key) => key.replace(/^0x0*(?=.)/, "0x")).join(", ")),
      [loss?.event === "cleared" ? "Last cleared" : "Last preempted"]: loss && story(loss, named),
      "Refused so far": conflicts > 0 && count(conflicts, "command"),
    }),
    keys.length > 0 && buttons(button("Remove its keys", () => removeKeys(volume, initiator), "risky")));
}

/**
 * @param {string} volume
 * @param {Api["Fencing"]} fencing
 * @param {LogEvent[]} losses
 * @param {LogEvent[]} registrations
 */
function parties(volume, fencing, losses, registrations) {
  if (!fencing.known) return notice("bad", "The volume is not served, so no initiator can use it, and its keys are not shown. See Copies.");
  const last = new Map(losses.map((loss) => [loss.party?.initiator ?? "", loss]));
  const registered = new Map(registrations.map((it) => [it.party?.initiator, it.sequence]));
  /** @param {string} name A preempt keeps an initiator out only while there is a reservation, and until it registers again. */
  const isOut = (name) => Boolean(fencing.reservation) && last.get(name)?.event === "preempted" && (last.get(name)?.sequence ?? 0) > (registered.get(name) ?? 0);
  const gone = [...last]
    .filter(([name, loss]) => Date.now() - Date.parse(loss.time) < DAY_MS && fencing.initiators.every((it) => it.initiator !== name))
    .map(([initiator]) => ({
      initiator, keys: [], holder: false, fenced: false, paths: 0, reads_refused: 0, writes_refused: 0, read_only: false, conflicts: 0,
    }));
  const all = [...fencing.initiators, ...gone];
  const named = naming([...all.map((it) => it.initiator), ...losses.flatMap((it) => it.by?.initiator ?? [])]);
  return [
    hasFailed(volume) && notice("bad", "The volume has failed, so even an initiator that is not kept out can get I/O errors. See Copies."),
    h("p", { class: "rule" }, rule(fencing, named)),
    all.length === 0
      ? nothing("No guest uses this volume, and none is registered.")
      : h("ul", { class: "parties" }, all.map((one) => party(volume, one, { loss: last.get(one.initiator), isOut: isOut(one.initiator), named }))),
  ];
}

/** @param {string} volume */
export function fencingTab(volume) {
  const fencing = use("GET /volumes/{name}/fencing", { name: volume }, { everyMs: 0 });
  const losses = useEvents({ volume, kind: "preempted,cleared", last: "100" });
  const registrations = useEvents({ volume, kind: "registered", last: "100" });
  const hasKeys = fencing.data?.initiators.some((it) => it.keys.length > 0);
  return [
    card("Who may use it now", hasKeys && button("Clear all keys", () => removeKeys(volume), "risky"),
      loaded(fencing, (now) => parties(volume, now, losses.data ?? [], registrations.data ?? []))),
    card("Grants", null, loaded(use("GET /volumes/{volume}/grants", { volume }), ({ grants }) => table({
      name: "grants",
      // No access for all others is the default, and is listed even if nobody has set it.
      rows: grants.filter((it) => it.initiator !== "*" || it.access !== "none"),
      key: (it) => it.initiator,
      text: (it) => it.initiator,
      empty: "Nobody has access yet.",
      columns: [
        { title: "Initiator", cell: (it) => whom(it.initiator), by: (it) => it.initiator },
        { title: "Access", cell: (it) => ACCESS[it.access], by: (it) => it.access },
      ],
      actions: (it) => [button("Change", () => grant(volume, it)), button("Remove", () => removeGrant(it), "risky")],
    }))),
    card("How it came to this", null, recent({ volume, kind: HISTORY, last: "12" }, "The log has no grants, registrations or reservations of this volume.")),
  ];
}
