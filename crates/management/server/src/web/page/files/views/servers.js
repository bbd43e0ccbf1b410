// Servers, links, witness and devices, and what the failure of each would do.

import { add, losses } from "../actions/devices.js";
import * as actions from "../actions/servers.js";
import { button } from "../dialog.js";
import { h } from "../dom.js";
import { count, list, sentence } from "../format.js";
import { lacksAddress, state, use, volumes } from "../store.js";
import { table } from "../table.js";
import { card, heading, link, loaded, quiet, stateOf, steps } from "../widgets.js";
import { impactOf, isOut } from "./devices.js";
import { picture } from "./picture.js";

/** @typedef {import("./picture.js").Box} Box */
/** @typedef {import("./picture.js").Verdict} Verdict */

/** @type {(...says: string[]) => Verdict} */
const harmless = (...says) => ({ tone: "good", brief: "Safe to lose", says });

/** @type {(brief: string, ...says: string[]) => Verdict} */
const harmful = (brief, ...says) => ({ tone: "warn", brief, says });

/**
 * The initiators that are logged in at an address of the pool, and those that have no session there.
 * @returns {{ moving: string[], local: string[] }}
 */
function guests() {
  const addresses = use("GET /pool/addresses", {}).data;
  const sessions = [...state.sessions.values()].filter((it) => it.kind !== "discovery");
  /** @type {(session: Api["Session"]) => boolean} */
  const moves = ({ portal }) => !addresses || addresses.some(({ address }) => portal.startsWith(`${address}:`) || portal.startsWith(`[${address}]:`));
  const moving = new Set(sessions.filter(moves).map((it) => it.initiator));
  return { moving: [...moving], local: [...new Set(sessions.map((it) => it.initiator))].filter((it) => !moving.has(it)) };
}

/** @type {(heir: string) => Verdict} */
const takenOver = (heir) => (lacksAddress()
  ? harmful("Guests lose their disks", `${heir} would take over, but the pool has no address that moves with it. Guests would lose their disks until they connect to that server.`)
  : guests().local.length > 0
    ? harmful("Guests lose their disks", `${heir} would take over, but not the address at which these guests are logged in: ${list(guests().local)}.`)
    : harmless(`${heir} would take over. Guests at an address of the pool would pause for a few seconds.`));

/** @type {(device: Api["Device"]) => Verdict | undefined} */
function ifDeviceFailed(device) {
  if (isOut(device)) return undefined;
  const { data, error } = impactOf(device.name);
  if (!data) return error && { tone: "quiet", brief: "Not known", says: [sentence(error.message)] };
  if (losses(data).length === 0) return harmless("No volume would stop.");
  const isNeeded = data.keys.length > 0 || data.configuration;
  return harmful(data.data.length > 0 ? "Has the only copy" : isNeeded ? "Needed for majority" : "Needed to break ties", ...losses(data));
}

/** @type {(head: Api["Head"], all: Api["Head"][]) => Verdict | undefined} */
function ifHeadFailed(head, all) {
  const heirs = all.filter((it) => it !== head && !it.serving && it.automatic).map((it) => it.head);
  if (["silent", "fenced"].includes(head.state)) return undefined;
  if (head.guests_at_risk) return harmful("Guests lose their disks", sentence(head.guests_at_risk));
  if (!head.serving) return harmless("Guests would continue.", heirs.length === 0 ? "No server would be left to take over." : "");
  return heirs.length > 0
    ? takenOver(`One of the standbys (${list(heirs)})`)
    : harmful("No failover", "No other server would serve every volume.");
}

/** @type {(machine: Api["Machine"]) => Verdict | undefined} */
function ifMachineFailed({ state: reached, survives_loss, serving, at_risk, risk_cause, devices }) {
  if (reached === "unreachable") return undefined;
  const brief = risk_cause?.startsWith("guests-") ? "Guests lose their disks" : "Its loss stops volumes";
  if (!survives_loss) return harmful(brief, sentence(at_risk ?? "volumes would stop"));
  const own = serving ? takenOver("Another server") : harmless("No volume would stop.");
  // Its devices fail with it.
  const harms = (state.summary?.devices ?? []).filter((it) => devices.includes(it.name))
    .flatMap((it) => ifDeviceFailed(it) ?? []).filter((it) => it.tone !== "good");
  const worst = [own, ...harms].find((it) => it.tone === "warn") ?? harms[0] ?? own;
  return { ...worst, says: [...new Set([own, ...harms].flatMap((it) => it.says))] };
}

/**
 * @param {Api["Summary"]} summary
 * @returns {Box[]}
 */
function boxes({ machines, heads, devices }) {
  if (machines.length > 1) {
    return machines.map((machine) => ({
      name: machine.name,
      about: [machine.role, machine.state === "unreachable" ? "unreachable" : machine.serving ? "active" : machine.role === "server" && "standby"].filter(Boolean).join(", "),
      state: machine.state,
      devices: devices.filter((it) => machine.devices.includes(it.name)),
      isServing: machine.serving,
      isLinked: true,
      links: machine.links.map((it) => it.state),
      ifLost: ifMachineFailed(machine),
    }));
  }
  const alone = { state: "online", devices, links: [] };
  if (heads.length === 0 || machines.length === 1) {
    const ifLost = harmful("No failover", "All volumes would be unavailable until it is back. Their data and keys stay on the devices.");
    return [{ ...alone, name: machines[0]?.name ?? "This server", about: "server, active", isServing: true, isLinked: false, ifLost }];
  }
  return [
    ...heads.map((head) => ({
      name: head.head, about: `server, ${head.serving ? "active" : head.state}`, state: head.state, devices: [], isServing: head.serving,
      isLinked: true, links: [head.state], ifLost: ifHeadFailed(head, heads),
    })),
    { ...alone, name: "Shared disks", about: "all servers reach them", isServing: false, isLinked: true },
  ];
}

/**
 * @param {Api["Summary"]} summary
 * @param {Box[]} all
 */
function whatIf({ machines, devices, heads }, all) {
  /** @type {{name: string, kind: string, state: string, verdict?: Verdict, notes?: string[], actions?: Content}[]} */
  const rows = [];
  for (const { name, about, state, ifLost, isServing, isLinked } of all.filter((box) => box.name !== "Shared disks")) {
    const head = heads.find((it) => it.head === name);
    const own = isLinked && !isServing && [
      head && state !== "unreachable" && actions.canSwitchTo(head) && button("Switch to it", () => actions.switchTo(name)),
      head && state === "unreachable" && button("It was reinstalled", () => actions.inviteAgain(name)),
      button("Remove", () => actions.remove(name), "risky"),
    ];
    const maintenance = actions.maintenanceOf(name);
    const maintain = heads.length > 1 && (maintenance
      ? button("End maintenance", () => actions.endMaintenance(name))
      : state !== "unreachable" && button("Maintenance", () => actions.maintain(name)));
    const notes = [...head?.problems ?? [], ...maintenance ? [maintenance.what] : []];
    rows.push({ name, kind: about, state, verdict: ifLost, notes, actions: [maintain, own] });
  }
  for (const machine of machines.length > 1 ? machines : []) {
    for (const { address, state, in_use, loses_packets } of machine.links) {
      const others = machine.links.filter((it) => it.address !== address && it.state !== "unreachable");
      const spare = harmless(others.some((it) => it.state === "online") ? "Another link would be used." : "Another link would be tried.");
      const verdict = state === "unreachable" ? undefined : others.length > 0 ? spare : ifMachineFailed(machine);
      const notes = [...in_use ? ["in use"] : [], ...loses_packets ? ["loses packets"] : []];
      rows.push({ name: address, kind: `link of ${machine.name}`, state, verdict, notes });
    }
  }
  for (const device of devices) rows.push({ name: device.name, kind: "device", state: device.state, verdict: ifDeviceFailed(device) });
  return table({
    name: "parts",
    rows,
    key: (it) => `${it.kind} ${it.name}`,
    empty: "",
    columns: [
      { title: "Part", cell: (it) => (it.kind === "device" ? link(it.name, "devices", it.name) : h("span", { class: "address" }, it.name)) },
      { title: "Kind", cell: (it) => it.kind },
      {
        title: "State",
        // The active server checks the links of the others, and not its own.
        cell: (it) => [it.state === "unknown" ? quiet("not checked") : stateOf(it.state), it.notes?.map((note) => h("p", { class: "quiet" }, sentence(note)))],
      },
      { title: "If it failed now", cell: ({ verdict }) => verdict && h("span", { class: `event ${verdict.tone}` }, h("span", {}, verdict.says.join(" "))) },
    ],
    actions: (it) => it.actions,
  });
}

/**
 * The way from one server to two servers and a witness.
 * @param {Api["Summary"]} summary
 * @param {Api["PoolAddress"][]} addresses
 */
function failoverSteps({ machines, heads, devices }, addresses) {
  if (machines.length === 0 && heads.length > 0) return false;
  const servers = machines.filter((it) => it.role === "server");
  const bare = servers.filter((it) => it.devices.length === 0);
  const hasDisks = servers.length > 1 && bare.length === 0;
  const all = [
    {
      title: "Add a second server",
      about: "It needs ringfence and an empty disk.",
      done: servers.length > 1,
      action: devices.length > 0 && button("Invite a server", () => actions.invite(false), "primary"),
    },
    {
      title: "Add a witness",
      about: "A small third computer decides which server continues.",
      done: machines.length > 2,
      action: servers.length > 1 && button("Invite a witness", () => actions.invite(true), "primary"),
    },
    {
      title: "Add the second server's disks",
      about: "Each server holds a copy of every volume.",
      done: hasDisks,
      action: bare.map(({ name }) => button(`Add disks of ${name}`, () => add(name), "primary")),
    },
    {
      title: "Add an address of the pool",
      about: "Guests connect to it, and it moves with a failover.",
      done: addresses.length > 0,
      action: button("Add an address", actions.addAddress),
    },
    {
      title: "Protect the volumes",
      about: "Existing volumes get a copy on the other server.",
      done: hasDisks && (state.volumes.size === 0 || machines.every((it) => it.survives_loss || it.state === "unreachable")),
      action: hasDisks && button("Mirror all volumes", actions.protect, "primary"),
    },
  ];
  return !all.every((step) => step.done) && machines.every((it) => it.state !== "unreachable") && card("Set up failover", null, steps(all));
}

/** @param {Api["Summary"]} summary */
export function serversView(summary) {
  const all = boxes(summary);
  const addresses = use("GET /pool/addresses", {});
  const { moving, local } = guests();
  const elsewhere = local.length > 0 ? `, ${local.length} at this server only` : "";
  const who = addresses.data?.[0]
    ? `${count(moving.length, "guest")} at ${addresses.data[0].address}${elsewhere}`
    : count(moving.length + local.length, "guest");
  return [
    heading("Servers", "What the pool is made of, and what the failure of each part would do.",
      summary.devices.length === 0 && button("Join a pool", actions.join),
      summary.machines.length > 1 && [button("Invite a server", () => actions.invite(false)), button("Mirror all volumes", actions.protect)],
      summary.heads.length > 0 && button("Leave the pool", actions.leave, "risky")),
    h("div", { class: "card" }, picture(all, volumes(), who, ifDeviceFailed)),
    addresses.data && failoverSteps(summary, addresses.data),
    card("If a part failed", null, whatIf(summary, all)),
    card("Addresses of the pool", button("Add an address", actions.addAddress), loaded(addresses, (rows) => table({
      name: "addresses",
      rows,
      key: (it) => it.address,
      empty: "The pool has no address of its own. Guests use the portals of this server.",
      columns: [
        { title: "Address", cell: (it) => `${it.address}/${it.prefix}` },
        { title: "Interface", cell: (it) => it.interface ?? "automatic" },
        { title: "iSCSI port", cell: (it) => it.tcp_port },
        { title: "NVMe port", cell: (it) => it.nvme?.tcp_port ?? "none" },
      ],
      actions: (it) => button("Remove", () => actions.removeAddress(it.address), "risky"),
    }))),
  ];
}
