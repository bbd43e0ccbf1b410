// Grants, keys and sessions.

import { call } from "../api.js";
import { done, unchanged } from "../dialog.js";
import { flag, option, select, text } from "../form.js";
import { count, list, moment, ownerOf, sentence } from "../format.js";
import { state } from "../store.js";

export const ACCESS = { rw: "Read and write", ro: "Read only", none: "No access" };

const OFFERS_MAX = 8;

/** Anybody can try to log in under any name. One with `*` would become a grant to many, and one with control characters would deceive. */
const OFFERABLE = /^(iqn|eui|naa|nqn)\.[^*\p{C}]+$/iu;
const KEYS_STAY = "Its keys stay registered, and its reservation still keeps others out.";

/** @param {string} grantee */
export function whom(grantee) {
  if (grantee === "*") return "All other initiators";
  return grantee.startsWith("domain:") ? `Members of ${grantee.slice(7)}` : grantee;
}

/**
 * The initiators that have tried to log in or are logged in, the latest first.
 * @param {string} object the volume or domain that they are meant for
 * @param {string[]} known those to leave out
 */
export async function candidates(object, known) {
  const owner = ownerOf(object);
  const events = await call("GET /events", { kind: "not-granted,login-refused,session-started", since: "7d", last: "200" });
  const seen = [
    ...[...state.sessions.values()].map(({ initiator, address, tenant, since }) => ({ initiator, address, tenant, time: since })),
    ...events.map((it) => ({ initiator: it.initiator ?? it.party?.initiator, address: it.address ?? it.party?.address, tenant: it.tenant, time: it.time })),
  ].filter((it) => (it.tenant ?? undefined) === owner).sort((a, b) => Date.parse(b.time) - Date.parse(a.time));
  /** @type {Map<string, import("../form.js").Choice>} */
  const offers = new Map();
  for (const { initiator, address, time } of seen) {
    if (!initiator || !OFFERABLE.test(initiator) || known.includes(initiator) || offers.has(initiator)) continue;
    offers.set(initiator, [initiator, initiator, `seen ${moment(time)}${address ? ` from ${address.replace(/:\d+$/, "")}` : ""}`]);
  }
  return [...offers.values()].slice(0, OFFERS_MAX);
}

/**
 * @param {string} volume
 * @param {Api["Grant"]} [old] the grant to change
 * @returns {Promise<Action>}
 */
export async function grant(volume, old) {
  const granted = (await call("GET /volumes/{volume}/grants", { volume })).grants.map((it) => it.initiator);
  const offers = old ? [] : await candidates(volume, granted);
  const domain = state.volumes.get(volume)?.domain;
  if (domain && !granted.includes(`domain:${domain}`)) offers.unshift([`domain:${domain}`, `All members of ${domain}`]);
  /** @param {Form} form */
  const initiator = (form) => old?.initiator ?? (form.isPreview ? form.initiatorWord("initiator") : form.text("initiator"));
  return {
    title: old ? `Change the access of ${old.initiator}` : `Grant access to ${volume}`,
    role: "volumes",
    says: [old
      ? `If this takes access away, it ends when the initiator's I/O on ${volume} has ended. ${KEYS_STAY}`
      : "Guests that have tried to log in are offered. A guest can claim any name unless CHAP is on."],
    fields: [
      !old && text("initiator", "Initiator", {
        example: "iqn.2026-11.com.example:guest1",
        help: "From the guest's /etc/iscsi/initiatorname.iscsi or /etc/nvme/hostnqn. PREFIX* stands for all names that begin so.",
        offers,
      }),
      select("access", "Access", Object.entries(ACCESS), { value: old?.access }),
      !old && flag("only", "Refuse if anybody else has access", "For a disk that is not meant to be shared."),
    ],
    submit: old ? "Change" : "Grant",
    danger: Boolean(old),
    commands: (form) => [["grant", volume, initiator(form), form.text("access"), form.flag("only") && "--only"]],
    run: async (form) => {
      const access = /** @type {Api["AccessRight"]} */ (form.text("access"));
      const set = await call("PUT /volumes/{volume}/grants/{initiator}", { volume, initiator: initiator(form), access, only: form.flag("only") });
      const { exceptions = [], unknown, warnings = [] } = set;
      // It is usual to give access to a guest before its first login. A space in its name is not.
      if (unknown && (access === "none" || set.initiator.includes(" "))) {
        return `It is done, but "${set.initiator}" had no grant or key on ${volume}, and has no session. Compare the name with those under Sessions.`;
      }
      const kept = exceptions.length > 0 ? ` These keep their own grants: ${list(exceptions)}.` : "";
      if (warnings.length > 0) return `It is done, but ${warnings.join("; ")}.${kept}`;
      return kept !== "" && `It is done.${kept}`;
    },
  };
}

/** @type {(grant: Api["Grant"]) => Action} */
export const removeGrant = ({ volume, initiator, access }) => ({
  title: `Remove the grant of ${initiator}`,
  role: "volumes",
  says: [access === "none"
    ? `This grant keeps the initiator out of ${volume}. Without it, a wider grant may let it in.`
    : `The initiator loses ${volume} at once, unless a wider grant applies to it. ${KEYS_STAY}`],
  submit: "Remove",
  danger: true,
  commands: () => [["grant", volume, initiator, "--remove"]],
  run: () => done(call("DELETE /volumes/{volume}/grants/{initiator}", { volume, initiator })),
});

/**
 * The keys are read at the click. If they change before the confirmation, nothing is removed.
 * @param {string} volume
 * @param {string} [initiator] all, if it is left out
 * @returns {Promise<Action>}
 */
export async function removeKeys(volume, initiator) {
  const { generation, registrations, reservation, reason } = await call("GET /volumes/{volume}/keys", { volume });
  if (typeof generation !== "number") throw new Error(reason ?? "the keys cannot be read");
  const gone = registrations.filter((it) => !initiator || it.initiator === initiator);
  const endsReservation = gone.some((it) => it.holder) && registrations.every((it) => !it.holder || gone.includes(it));
  return {
    title: initiator ? `Remove the keys of ${initiator}` : `Clear all keys of ${volume}`,
    says: [
      `${count(gone.length, "registration")} on ${volume} will be removed. An initiator that has access can register again.`,
      endsReservation && "The reservation ends too. Every initiator with a grant can then write, including those that were preempted.",
    ],
    submit: initiator ? "Remove the keys" : "Clear all keys",
    danger: true,
    confirm: endsReservation ? volume : undefined,
    commands: () => [initiator ? ["keys", "remove", volume, initiator] : ["keys", "clear", volume]],
    run: async () => {
      // RESERVE and RELEASE do not change the generation.
      const now = await call("GET /volumes/{volume}/keys", { volume });
      unchanged(JSON.stringify(now.reservation) === JSON.stringify(reservation), `the reservation of ${volume}`);
      await call("POST /volumes/{volume}/keys/remove", { volume, generation, which: initiator ? { initiator } : "all" });
    },
  };
}

/** @type {(volume: string, from: string) => Promise<Action>} */
export async function recoverKeys(volume, from) {
  const { chosen, others, unreadable, proof, reason } = await call("GET /volumes/{volume}/keys/recovery", { volume, from });
  /** @param {Api["KeysCopy"]} copy */
  const contents = ({ registrations, reservation }) => [
    `Registered: ${list([...new Set(registrations.map((it) => it.initiator))], 20) || "nobody"}.`,
    `Reservation: ${reservation ? `${reservation.type}, held by ${reservation.holder ?? "all registrants"}` : "none"}.`,
  ].join(" ");
  return {
    title: `Recover the keys of ${volume} from ${from}`,
    says: [
      sentence(reason),
      `This copy (number ${chosen.sequence}) is used. ${contents(chosen)}`,
      ...others.map((copy) => `The copy on ${list(copy.devices)} (number ${copy.sequence}) is discarded. ${contents(copy)}`),
      unreadable.length > 0 && `The keys on ${list(unreadable.map((it) => it.device))} cannot be read, and are discarded. They may record later fences.`,
      !chosen.reservation && "This copy has no reservation. When the errors end, every initiator with a grant can write.",
      "First make sure that no fenced guest can write: power it off, or take its grant away.",
    ],
    fields: select("until", "Initiators get errors until", [["registered", "each has registered again"], ["replaced", "one sends REPLACE LOST RESERVATION"]]),
    submit: "Recover",
    danger: true,
    confirm: volume,
    commands: (form) => [["keys", "recover", volume, "--from", from, option("--until", form.text("until"))]],
    run: (form) => done(call("POST /volumes/{volume}/keys/recover", { volume, from, proof, until: /** @type {Api["LostUntil"]} */ (form.text("until")) })),
  };
}

/** @type {(volume: string) => Action} */
export const clearLost = (volume) => ({
  title: `Clear the recovered keys of ${volume}`,
  says: ["All registrations and the reservation are removed, and initiators get no more errors. Every initiator with a grant can then write."],
  submit: "Clear",
  danger: true,
  confirm: volume,
  commands: () => [["keys", "clear", volume]],
  run: () => done(call("POST /volumes/{volume}/keys/clear-lost", { volume })),
});

/** @type {(session: Api["Session"]) => Action} */
export const dropSession = ({ id, initiator, since }) => ({
  title: `Disconnect ${initiator}`,
  says: ["The session ends when its I/O has ended. This is no fence: the initiator keeps its grants and keys, and will probably log in again."],
  submit: "Disconnect",
  danger: true,
  commands: () => [["session", "drop", id]],
  run: async () => {
    // After a restart or a failover, another session has the number.
    unchanged((await call("GET /sessions", {})).some((it) => it.id === id && it.since === since), "the session");
    await call("DELETE /sessions/{id}", { id });
  },
});

/** @type {(initiator: string, old?: string) => Action} */
export const setAlias = (initiator, old) => ({
  title: `Name ${initiator}`,
  says: ["The alias is shown instead of the initiator's own name. It gives no access."],
  fields: text("alias", "Alias", { optional: Boolean(old), value: old, example: "db1", help: old && "Leave it empty to remove the alias." }),
  submit: "Save",
  commands: (form) => [["alias", initiator, form.text("alias") || "--remove"]],
  run: (form) => done(call("PUT /aliases/{initiator}", { initiator, alias: form.optional("alias") })),
});
