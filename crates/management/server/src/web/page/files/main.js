// The frame of every view, and which view a URL shows.

import { actingAs, token } from "./api.js";
import { askForToken, dismiss, signInForm } from "./dialog.js";
import { focusTitle, h, svg, update } from "./dom.js";
import { moment, sentence } from "./format.js";
import { here, href } from "./route.js";
import { follow, isCurrent, redraw, startAgain, state, tenant, thisServer, use } from "./store.js";
import { activityView } from "./views/activity.js";
import { accessView, alertsView, poolView, tenantsView } from "./views/administration.js";
import { deviceView, devicesView } from "./views/devices.js";
import { domainView, domainsView } from "./views/domains.js";
import { eventsView } from "./views/events.js";
import { jobsView } from "./views/jobs.js";
import { overviewView, problemsView, verdict } from "./views/overview.js";
import { replicaView, replicasView } from "./views/replicas.js";
import { serversView } from "./views/servers.js";
import { sessionsView } from "./views/sessions.js";
import { snapshotsView } from "./views/snapshots.js";
import { spaceView } from "./views/space.js";
import { unservedBadge, unservedView, waitingBadge } from "./views/unserved.js";
import { volumeView } from "./views/volume.js";
import { volumesView } from "./views/volumes.js";
import { failure, heading, link, notice, quiet, toneOf } from "./widgets.js";

/**
 * @typedef {object} View
 * @property {string} part The first part of its URL.
 * @property {string} title
 * @property {string} [icon] A path in a square of 24. A view without one is not in the navigation.
 * @property {boolean} [isProviders] Tenants do not have it.
 * @property {() => boolean} [isUsed] Until then, the navigation shows it only on request.
 * @property {(summary: Api["Summary"], name?: string, tab?: string) => Content} draw
 */

/** How the navigation asks whether a feature is used. That feature's own view asks more often. */
const RARELY = { stamp: "", everyMs: 300_000 };

/** @type {View[]} */
const VIEWS = [
  { part: "", title: "Overview", icon: "M4 4h7v7H4zM13 4h7v7h-7zM4 13h7v7H4zM13 13h7v7h-7z", draw: overviewView },
  { part: "problems", title: "Problems", draw: problemsView },
  {
    part: "volumes", title: "Volumes", icon: "M5 6c0-4 14-4 14 0s-14 4-14 0v12c0 4 14 4 14 0V6M5 12c0 4 14 4 14 0",
    draw: (_, name, tab) => (name ? volumeView(name, tab) : volumesView()),
  },
  { part: "snapshots", title: "Snapshots", icon: "M4 8h4l2-3h4l2 3h4v11H4zM9 13a3 3 0 1 0 6 0a3 3 0 1 0-6 0", draw: snapshotsView },
  { part: "space", title: "Space", icon: "M12 4a8 8 0 1 0 8 8h-8zM15 3.5a7 7 0 0 1 5.5 5.5H15z", draw: spaceView },
  {
    part: "domains", title: "Fence domains", icon: "M12 3l8 3v6c0 5-4 8-8 9c-4-1-8-4-8-9V6z", isUsed: () => state.domains.size > 0,
    draw: (_, name) => (name ? domainView(name) : domainsView()),
  },
  { part: "activity", title: "Activity", icon: "M3 12h4l3-7l4 14l3-7h4", draw: activityView },
  { part: "sessions", title: "Sessions", icon: "M4 8h15l-4-4M20 16H5l4 4", draw: sessionsView },
  {
    part: "devices", title: "Devices", icon: "M3 14l3-9h12l3 9v5H3zM3 14h18M7 16.5h2", isProviders: true,
    draw: (summary, name) => (name ? deviceView(summary, name) : devicesView(summary)),
  },
  { part: "servers", title: "Servers", icon: "M9 3h6v5H9zM3 16h6v5H3zM15 16h6v5h-6zM12 8v4M6 16v-4h12v4", isProviders: true, draw: serversView },
  {
    part: "replicas", title: "Replication", icon: "M3 4h8v8H3zM13 12h8v8h-8zM14 6h4v3M10 18H6v-3", isProviders: true,
    isUsed: () => Boolean(use("GET /sites", {}, RARELY).data?.sites.length),
    draw: (_, name) => (name ? replicaView(name) : replicasView()),
  },
  { part: "jobs", title: "Jobs", icon: "M20 12a8 8 0 1 1-3-6.2M20 4v4h-4", draw: jobsView },
  { part: "events", title: "Events", icon: "M9 6h11M9 12h11M9 18h11M4 6h1M4 12h1M4 18h1", draw: eventsView },
  { part: "alerts", title: "Alerts", icon: "M4 17h16l-2-3v-4a6 6 0 0 0-12 0v4zM10 20h4", isProviders: true, draw: alertsView },
  {
    part: "tenants", title: "Tenants", icon: "M8 8a4 4 0 1 0 8 0a4 4 0 1 0-8 0M4 21c0-8 16-8 16 0", isProviders: true,
    isUsed: () => Boolean(use("GET /tenants", {}, RARELY).data?.length), draw: tenantsView,
  },
  { part: "access", title: "Access", icon: "M5 11h14v9H5zM8 11V8a4 4 0 0 1 8 0v3", draw: accessView },
  { part: "pool", title: "Pool", icon: "M4 7h16M4 17h16M9 4v6M15 14v6", isProviders: true, draw: poolView },
];

const app = /** @type {HTMLElement} */ (document.getElementById("app"));
// The logo is not an image file, because each redraw could request that file again, also while the server is down.
const brand = () => h("div", { class: "brand" },
  svg("svg", { viewBox: "0 0 32 32", "aria-hidden": "true" }, svg("circle", { cx: 16, cy: 16, r: 12 }), svg("circle", { cx: 16, cy: 16, r: 2 })),
  "ringfence");

/** The view that was drawn last. */
let shown = "";
/** Whether the navigation also has the views that are not used. */
let showsAll = false;

function showAll() {
  showsAll = true;
  redraw();
}

function signOut() {
  token.set(null);
  startAgain(null);
}

/** @param {View | undefined} view */
function content(view) {
  const { summary, trouble, updated } = state;
  const [, name, tab] = here().parts;
  if (trouble?.status === 409) return view?.part === "events" ? eventsView() : unservedView(trouble);
  if (!summary) return [heading("ringfence", ""), trouble ? [failure(trouble), quiet("This page keeps trying.")] : quiet("Loading…")];
  return [
    !isCurrent() && h("div", { role: trouble ? "alert" : "status", class: "outdated", "data-key": "outdated" },
      notice(trouble ? "bad" : "warn", `${sentence(trouble?.message ?? "the daemon is slow to respond")} What you see is from ${moment(updated)}.`)),
    view ? view.draw(summary, name, tab) : heading("Not found", ["There is no such page. ", link("Go to the overview")]),
  ];
}

/** @param {import("./api.js").Refusal} trouble */
function troubleBadge({ status, code }) {
  if (status === 409) return code === "try-again" ? waitingBadge() : unservedBadge();
  return status === 401 ? ["Unavailable", "bad"] : ["No connection", "warn"];
}

function header() {
  const { summary, trouble, visitor } = state;
  const server = (summary || trouble?.status === 409) && thisServer();
  const isSignedIn = visitor ? visitor.name : token.get();
  const isEmpty = summary?.pool.state === "empty" && summary.health.level === "ok";
  const [word, tone] = trouble ? troubleBadge(trouble)
    : !summary ? ["", "quiet"] : !isCurrent() ? ["Waiting for the daemon", "warn"] : isEmpty ? ["No storage yet", "quiet"] : [verdict(summary.health), toneOf(summary.health.level)];
  return h("header", {},
    h("div", { role: "status" }, word && h("a", { class: `badge ${tone}`, href: summary?.health.level === "ok" ? href() : href("problems") }, word)),
    server && h("span", {}, "Server ", h("strong", {}, server)),
    tenant() && h("span", {}, "Tenant ", h("strong", {}, tenant())),
    actingAs.get() && h("button", { type: "button", onclick: () => startAgain(null) }, "Back to the provider"),
    h("span", { class: "quiet who" }, visitor?.name ? `${visitor.name} · ${visitor.role}` : visitor && "read only"),
    h("button", { type: "button", onclick: isSignedIn ? signOut : () => askForToken() }, isSignedIn ? "Sign out" : "Sign in"));
}

function draw() {
  if (state.visitor && !state.visitor.role) {
    if (shown === "sign-in") return;
    shown = "sign-in";
    dismiss(true);
    document.title = "Sign in – ringfence";
    const form = signInForm(h("form", { class: "card" }, brand(), h("h1", {}, "Sign in"), state.trouble && failure(state.trouble)), "admin", null, redraw);
    app.replaceChildren(h("main", { class: "sign-in" }, form));
    return form.querySelector("input")?.focus();
  }
  const [part = "", name] = here().parts;
  const views = VIEWS.filter((it) => !(it.isProviders && tenant()));
  const key = `${part}/${name}`;
  const listed = views.filter((it) => showsAll || it.part === part || !it.isUsed || (state.summary && it.isUsed()));
  update(app, [
    h("button", { type: "button", class: "skip", onclick: focusTitle }, "Skip to content"),
    h("nav", { class: "side", "aria-label": "Views" }, brand(), listed.map((view) => view.icon &&
      h("a", { href: href(view.part), "aria-current": view.part === part && "page" },
        svg("svg", { viewBox: "0 0 24 24", "aria-hidden": "true" }, svg("path", { d: view.icon })), view.title)),
    listed.length < views.length && h("button", { type: "button", class: "more", onclick: showAll }, "More features")),
    header(),
    h("main", { "data-key": key }, content(views.find((it) => it.part === part))),
  ]);
  if (shown && shown !== key) {
    scrollTo(0, 0);
    focusTitle();
  }
  shown = key;
}

addEventListener("hashchange", () => {
  dismiss(false);
  redraw();
});
// Another tab has signed in or out. A tab with a token of its own is not affected.
addEventListener("storage", ({ key }) => {
  if (key === token.key && !sessionStorage.getItem(key)) startAgain(null);
});
follow(draw);
