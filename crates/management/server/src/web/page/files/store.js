// What the web UI knows. It asks the daemon every second for what has changed, as long as the tab is visible.

import { Refusal, actingAs, asRefusal, call, parse, send, token } from "./api.js";

const PAUSE_MS = 1000;

/** What is on the screen is marked as old after this time without an answer. */
const LATE_MS = 3000;

/** An answer of this size, such as the snapshots of thousands of volumes, is not asked for again after every event. */
const [LARGE_BYTES, LARGE_REST_MS] = [500_000, 10_000];

export const state = {
  /** @type {Api["Visitor"] | undefined} */
  visitor: undefined,
  /** @type {Api["Summary"] | undefined} */
  summary: undefined,
  /** @type {Map<string, Api["VolumeSummary"]>} */
  volumes: new Map(),
  /** @type {Map<string, Api["Domain"]>} */
  domains: new Map(),
  /** @type {Map<string, Api["Session"]>} */
  sessions: new Map(),
  /** @type {Refusal | undefined} Why the last request for changes failed. */
  trouble: undefined,
  /** When that last succeeded. */
  updated: 0,
  /** The next answer is overdue. */
  isLate: false,
};

/** Whether the daemon has confirmed the state just now. Otherwise nothing may be called well. */
export const isCurrent = () => !state.trouble && !state.isLate;

/** The tenant whose view this is. */
export const tenant = () => state.visitor?.tenant ?? actingAs.get();

/** The volumes that people use. Mailboxes belong to their fence domains. */
export const volumes = () => [...state.volumes.values()].filter((volume) => !volume.mailbox);

/** Whether guests would be left behind by a failover, because no address moves with the pool. */
export const lacksAddress = () => Boolean(state.summary?.health.problems.some((it) => it.id === "heads-address"));

/** The server whose page this is, if the pool has several and the answers leave no doubt. */
export function thisServer() {
  if (tenant() || (state.summary && state.summary.heads.length < 2)) return undefined;
  const status = use("GET /status", {}, { stamp: "", everyMs: 60_000 }).data;
  // Only the active server runs reactors.
  const possible = status?.heads.filter((it) => (status.reactors > 0 ? it.serving : !it.serving && it.state === "standby"));
  return possible?.length === 1 ? possible[0].head : undefined;
}

/** The devices that can take new data. */
export const usableDevices = () => state.summary?.devices.filter((it) => it.role === "data" && it.state === "online") ?? [];

/**
 * @typedef {object} Resource An answer that a view needs beside the overview.
 * @property {Route} route
 * @property {unknown} given
 * @property {number} everyMs It is asked for again after this time,
 * @property {string} stamp and when this differs from `askedStamp`.
 * @property {string} [askedStamp]
 * @property {number} askedAt
 * @property {number} [askedChanges] `ownChanges` at that time.
 * @property {boolean} [isAsking]
 * @property {boolean} isUsed
 * @property {string} [text]
 * @property {any} [data]
 * @property {Refusal} [error]
 */

/** @type {Map<string, Resource>} */
const resources = new Map();
/** @type {string | undefined} */
let cursor;
let events = 0;
let ownChanges = 0;
let draw = () => {};
let wake = () => {};
let isDrawDue = false;

/** Draws the page again, once for all that ask at the same moment. */
export function redraw() {
  if (isDrawDue) return;
  isDrawDue = true;
  setTimeout(() => {
    isDrawDue = false;
    for (const resource of resources.values()) resource.isUsed = false;
    draw();
    for (const [key, resource] of resources) if (!resource.isUsed) resources.delete(key);
    resources.forEach(refresh);
  });
}

/**
 * An answer for the view that is being drawn. It is asked for again after each event, or else when `stamp` changes.
 * @template {Route} R
 * @param {R} route
 * @param {Arguments<R>} given
 * @param {{everyMs?: number, stamp?: string}} [when]
 * @returns {{data?: Reply<R>, error?: Refusal}}
 */
export function use(route, given, { everyMs = 30_000, stamp = String(events) } = {}) {
  const key = JSON.stringify([route, given]);
  const wanted = { everyMs, stamp, isUsed: true };
  /** @type {Resource} */
  const used = Object.assign(resources.get(key) ?? { route, given, askedAt: 0 }, wanted);
  resources.set(key, used);
  return used;
}

/** @param {Resource} resource */
async function refresh(resource) {
  const age = performance.now() - resource.askedAt;
  const isResting = (resource.text?.length ?? 0) > LARGE_BYTES && age < LARGE_REST_MS;
  const isDue = resource.askedChanges !== ownChanges || age >= resource.everyMs || (resource.askedStamp !== resource.stamp && !isResting);
  if (!isDue || resource.isAsking) return;
  Object.assign(resource, { isAsking: true, askedStamp: resource.stamp, askedChanges: ownChanges, askedAt: performance.now() });
  try {
    const text = await send(resource.route, resource.given, { seconds: resource.everyMs === 0 ? 10 : 30 });
    if (text !== resource.text) redraw();
    Object.assign(resource, { data: parse(resource.route, text), text, error: undefined });
  } catch (error) {
    Object.assign(resource, { data: undefined, text: undefined, error: asRefusal(error) });
    redraw();
  }
  resource.isAsking = false;
}

/** @param {Api["Overview"]} changes */
function apply(changes) {
  const maps = { volume: state.volumes, domain: state.domains, session: state.sessions };
  for (const [kind, map] of Object.entries(maps)) {
    if (changes.complete) map.clear();
    for (const key of changes.removed) if (key.startsWith(`${kind}/`)) map.delete(key.slice(kind.length + 1));
  }
  for (const volume of changes.volumes) state.volumes.set(volume.name, volume);
  for (const domain of changes.domains) state.domains.set(domain.name, domain);
  for (const session of changes.sessions) state.sessions.set(String(session.id), session);
  if (changes.cursor !== cursor || changes.events !== events || !isCurrent()) redraw();
  // Another daemon answers, and the answers of the previous one are old.
  if (state.trouble || changes.complete) ownChanges += 1;
  Object.assign(state, { summary: changes.summary ?? state.summary, trouble: undefined, isLate: false, updated: Date.now() });
  ({ cursor, events } = changes);
}

async function poll() {
  // After a time in the background, the state is old at once.
  const late = setTimeout(() => {
    state.isLate = true;
    redraw();
  }, Math.max(PAUSE_MS / 2, state.updated + LATE_MS - Date.now()));
  try {
    state.visitor ??= await call("GET /visitor", {}, { seconds: 5 });
    if (state.visitor.role) apply(await call("GET /overview", { cursor }, { seconds: cursor ? 5 : 30 }));
    else redraw();
  } catch (error) {
    state.trouble = asRefusal(error);
    const { status, code } = state.trouble;
    // With `try-again`, the token may be valid and the pool may still be here. The daemon cannot tell now.
    if ([401, 409].includes(status) && code !== "try-again") {
      state.summary = cursor = undefined;
      if (status === 401) {
        state.visitor = { role: null, name: null, tenant: null };
        token.set(null);
      }
    }
    redraw();
  }
  clearTimeout(late);
  if (state.visitor?.role) resources.forEach(refresh);
}

/** Asks for everything on the screen now, after a change that was made here. */
export function changed() {
  ownChanges += 1;
  redraw();
  wake();
}

/**
 * Signs in with a token.
 * @param {string} secret
 * @param {boolean} isForAllTabs
 */
export async function signIn(secret, isForAllTabs) {
  if (!/^[\x21-\x7e]+$/.test(secret)) throw new Refusal(400, { message: "this is not a token; paste it without the text around it" });
  const visitor = await call("GET /visitor", {}, { secret });
  token.set(secret, isForAllTabs);
  // Nothing of another owner stays on the screen.
  if (state.summary && visitor.tenant !== state.visitor?.tenant) return startAgain(null);
  Object.assign(state, { visitor, trouble: undefined });
  changed();
}

/**
 * Loads the page again, as a tenant or as oneself.
 * @param {string | null} name
 */
export function startAgain(name) {
  actingAs.set(name);
  location.hash = "#/";
  location.reload();
}

/**
 * Follows the daemon for ever.
 * @param {() => void} drawPage
 */
export async function follow(drawPage) {
  draw = drawPage;
  document.addEventListener("visibilitychange", () => wake());
  for (;;) {
    const woken = new Promise((resolve) => {
      wake = () => resolve(null);
      setTimeout(wake, PAUSE_MS);
    });
    if (!document.hidden) await poll();
    await woken;
  }
}
