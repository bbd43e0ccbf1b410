// Sizes, times and names as people read and type them.

import { state } from "./store.js";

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
 * Reads a size as the command line does: `G` and `GiB` are powers of 1024, and `GB` of 1000. A comma before one or two digits is
 * a decimal point. The result is rounded up to 4096 bytes.
 * @param {string} text
 */
export function parseSize(text) {
  const [, number, prefix, suffix] = /^(\d+(?:\.\d+|,\d\d?)?)\s*([KMGTP])(i?B?)$/i.exec(text.trim()) ?? [];
  if (!number) return undefined;
  const unit = (suffix.toUpperCase() === "B" ? 1000 : 1024) ** PREFIXES.indexOf(prefix.toUpperCase());
  const bytes = Math.ceil((Number(number.replace(",", ".")) * unit) / 4096) * 4096;
  return bytes > 0 && Number.isSafeInteger(bytes) ? bytes : undefined;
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

/**
 * Shortens the names of initiators, unless two of them would then look the same.
 * @param {string[]} all
 * @returns {(initiator: string) => string}
 */
export function naming(all) {
  /** @type {Map<string, number>} */
  const uses = new Map();
  for (const name of new Set(all)) uses.set(short(name), (uses.get(short(name)) ?? 0) + 1);
  return (name) => (uses.get(short(name)) === 1 ? short(name) : name);
}

/** @param {string} text */
function startsWithName(text) {
  const [, word] = /^([a-z]+)[,:]?(?: |$)/.exec(text) ?? [];
  if (!word || /^([b-z]\b|a (reports|serves|does|cannot|is|has)\b)/.test(text)) return true;
  const { heads = [], machines = [], devices = [] } = state.summary ?? {};
  // Many messages begin with the kind of an object, and the witness's device is called "witness".
  if (/^(a|witness|server|head|device|volume|domain)$/.test(word)) return false;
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
