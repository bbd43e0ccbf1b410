// Sizes, times and names as people read and type them.

import { state, tenant, use } from "./store.js";

const PREFIXES = ["", "K", "M", "G", "T", "P", "E"];

/**
 * `1.5 TiB`.
 * @param {number} bytes
 */
export function size(bytes) {
  const power = bytes < 1024 ? 0 : Math.floor(Math.log2(bytes) / 10);
  const value = bytes / 1024 ** power;
  return `${Number(value.toFixed(value < 10 && power > 0 ? 1 : 0))} ${PREFIXES[power]}${power > 0 ? "iB" : "B"}`;
}

/**
 * A size for the command line, exactly: `1536G`.
 * @param {number} bytes
 */
export function exactSize(bytes) {
  const power = PREFIXES.findLastIndex((_, power) => bytes % 1024 ** power === 0 && bytes >= 1024 ** power);
  return power > 0 ? `${bytes / 1024 ** power}${PREFIXES[power]}` : `${bytes}B`;
}

/**
 * A time for the command line, exactly: `36h`.
 * @param {number} seconds
 */
export function exactTime(seconds) {
  const [unit, length] = Object.entries({ d: 86_400, h: 3600, m: 60 }).find(([, length]) => seconds % length === 0) ?? ["s", 1];
  return `${seconds / length}${unit}`;
}

/** @param {number} value */
export const number = (value) => value.toLocaleString("en", { maximumFractionDigits: value < 10 ? 2 : 0 });

/**
 * A time of today without its date, and any other with it.
 * @param {string | number} when
 */
export function moment(when) {
  const time = new Date(when);
  const now = new Date();
  const year = time.getFullYear() === now.getFullYear() ? undefined : "numeric";
  const day = time.toDateString() === now.toDateString() ? "" : `${time.toLocaleDateString("en", { year, month: "short", day: "numeric" })}, `;
  return day + time.toTimeString().slice(0, 8);
}

/**
 * `2 h 5 min`.
 * @param {number} seconds
 */
export function duration(seconds) {
  const minutes = Math.round(seconds / 60);
  if (seconds < 90) return `${Math.round(seconds)} s`;
  if (minutes < 60) return `${minutes} min`;
  if (minutes >= 48 * 60) return `${Math.round(minutes / 1440)} days`;
  return `${Math.floor(minutes / 60)} h${minutes % 60 > 0 ? ` ${minutes % 60} min` : ""}`;
}

/**
 * @param {number} amount
 * @param {string} one
 */
export const count = (amount, one, many = `${one}s`) => `${number(amount)} ${amount === 1 ? one : many}`;

/**
 * `a, b and c`, or `a, b, c and 7 more`.
 * @param {string[]} names
 */
export function list(names, most = 4) {
  const shown = names.length > most ? [...names.slice(0, most - 1), `${number(names.length - most + 1)} more`] : names;
  return shown.length < 2 ? shown.join("") : `${shown.slice(0, -1).join(", ")} and ${shown.at(-1)}`;
}

/**
 * The part of an initiator's name after the last colon.
 * @param {string} initiator
 */
export const short = (initiator) => initiator.slice(initiator.lastIndexOf(":") + 1) || initiator;

/** The end of a name that the guest's installer has generated, such as Debian's `8f3a2b1c9d4e` or a UUID. */
const GENERATED = /^[0-9a-f-]{8,}$/i;

/**
 * The alias that the operator has given to an initiator. Tenants have none.
 * @param {string} initiator
 */
export const aliasOf = (initiator) => (tenant() ? undefined : use("GET /aliases", {}).data?.find((it) => it.initiator === initiator)?.alias);

/**
 * What an operator knows an initiator by: its alias, its member's name, a meaningful end of its name, or its address.
 * @param {string} initiator
 */
function label(initiator) {
  /** @param {string[]} all Tenants may use the same initiator name for different guests. */
  const only = (all) => (new Set(all).size === 1 ? all[0] : undefined);
  const members = [...state.domains.values()].flatMap((it) => it.members).filter((it) => it.initiators.includes(initiator));
  const sessions = [...state.sessions.values()].filter((it) => it.initiator === initiator);
  const addresses = sessions.map((it) => it.address.replace(/^\[|\]?:\d+$/g, "")).sort();
  const isGenerated = GENERATED.test(short(initiator)) && only(sessions.map((it) => it.tenant ?? "")) !== undefined;
  return aliasOf(initiator) ?? only(members.map((it) => it.member)) ?? (isGenerated ? addresses[0] : short(initiator));
}

/**
 * Gives initiators short names. Two of them never look the same.
 * @param {string[]} all
 * @returns {(initiator: string) => string}
 */
export function naming(all) {
  const labels = new Map([...new Set(all)].map((name) => [name, label(name)]));
  /** @param {Map<string, string>} shown */
  const repeated = (shown) => {
    const seen = new Set();
    return new Set([...shown.values()].filter((it) => seen.has(it) || !seen.add(it)));
  };
  const shared = repeated(labels);
  for (const [name, it] of labels) if (shared.has(it) && it !== short(name)) labels.set(name, `${it} (${short(name)})`);
  const unclear = repeated(labels);
  return (name) => (unclear.has(labels.get(name) ?? "") ? name : labels.get(name) ?? name);
}

/** @param {string} text */
function startsWithName(text) {
  const [, word] = /^([a-z]+)[,:]?(?: |$)/.exec(text) ?? [];
  if (!word || /^([b-z]\b|a (reports|serves|does|cannot|is|has)\b)/.test(text)) return true;
  const { heads = [], machines = [], devices = [] } = state.summary ?? {};
  // Many messages begin with the kind of an object, and the witness's device is called "witness".
  if (/^(a|witness|server|guest|device|volume|domain)$/.test(word)) return false;
  return state.volumes.has(word) || state.domains.has(word) || heads.some((it) => it.head === word) || [...machines, ...devices].some((it) => it.name === word);
}

/**
 * A message of the daemon as a sentence. A name at its start keeps its spelling.
 * @param {string} text
 */
export const sentence = (text) => (startsWithName(text) ? text : text.charAt(0).toUpperCase() + text.slice(1)) + (/[.?!]$/.test(text) ? "" : ".");

/**
 * The tenant of `TENANT/NAME`.
 * @param {string} name
 */
export const ownerOf = (name) => (name.includes("/") ? name.split("/")[0] : undefined);

/**
 * A path as the command line takes it: `SERVER:/path` in a pool of several servers.
 * @type {(server: string | null | undefined, path: string | null | undefined) => string}
 */
export const onServer = (server, path) => (server && path ? `${server}:${path}` : path ?? "");
