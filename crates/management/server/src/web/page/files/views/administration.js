// Tenants, access, alerts and the settings of the pool.

import * as accounts from "../actions/accounts.js";
import * as clients from "../actions/clients.js";
import * as actions from "../actions/pool.js";
import { revokeCertificates } from "../actions/domains.js";
import { askForToken, button, may } from "../dialog.js";
import { h } from "../dom.js";
import { count, duration, list, moment, sentence, size } from "../format.js";
import { startAgain, tenant, use } from "../store.js";
import { table } from "../table.js";
import { badge, card, copyable, facts, heading, loaded, meter, nothing, quiet, stateOf } from "../widgets.js";
import { limits } from "./volume.js";

export const tenantsView = () => [
  heading("Tenants", "A tenant has a quota and its own target, names, tokens and events.", button("Create a tenant", () => accounts.saveTenant(), "primary")),
  h("div", { class: "card" }, loaded(use("GET /tenants", {}), (rows) => table({
    name: "tenants",
    rows,
    key: (it) => it.name,
    text: (it) => `${it.name} ${it.from}`,
    empty: "There are no tenants.",
    columns: [
      { title: "Name", cell: (it) => [h("strong", {}, it.name), it.suspended && [" ", badge("suspended")]], by: (it) => it.name },
      {
        title: "Quota",
        cell: (it) => h("div", {}, meter(it.used_bytes, it.quota_bytes, "Used"), quiet(`${size(it.used_bytes)} of ${size(it.quota_bytes)}`)),
        by: (it) => it.used_bytes / it.quota_bytes,
      },
      { title: "Volumes", cell: (it) => `${it.volumes} of ${it.volumes_max}`, by: (it) => it.volumes, numeric: true },
      { title: "Sessions", cell: (it) => it.sessions, by: (it) => it.sessions, numeric: true },
      { title: "Rate limits", cell: limits },
      { title: "Logs in with", cell: (it) => [...it.from, count(it.chap_accounts, "account")].join(", ") },
    ],
    actions: (it) => [
      h("button", { type: "button", onclick: () => startAgain(it.name) }, "Act as it"),
      button("Change", () => accounts.saveTenant(it)),
      button("Give a volume", () => accounts.assignVolume(it.name)),
      button(it.suspended ? "Resume" : "Suspend", () => accounts.suspendOrResume(it)),
      button("Delete", () => accounts.deleteTenant(it.name), "risky"),
    ],
  }))),
];

/** @param {() => Content} draw */
const forAdmin = (draw) => (may("admin")
  ? draw()
  : nothing(h("p", {}, "Only the role admin sees these."), h("button", { type: "button", onclick: () => askForToken() }, "Sign in")));

const tokens = () => loaded(use("GET /tokens", {}), (rows) => table({
  name: "tokens",
  rows,
  key: (it) => `${it.name} ${it.added}`,
  text: (it) => `${it.name} ${it.role}`,
  empty: "There are no tokens.",
  columns: [
    { title: "Name", cell: (it) => it.name, by: (it) => it.name },
    { title: "Role", cell: (it) => badge(it.role), by: (it) => it.role },
    { title: "Created", cell: (it) => moment(it.added), by: (it) => it.added },
    { title: "Expires", cell: (it) => (it.expires ? moment(it.expires) : "never"), by: (it) => it.expires ?? "never" },
  ],
  actions: (it) => button("Remove", () => accounts.removeToken(it.name), "risky"),
}));

const chap = () => loaded(use("GET /chap", {}), (rows) => table({
  name: "accounts",
  rows,
  key: (it) => it.user,
  text: (it) => [it.user, it.initiator].join(" "),
  empty: tenant() ? "There are no accounts. Only initiators in the tenant's networks can log in." : "There are no accounts, so an initiator can log in under any name.",
  columns: [
    { title: "User", cell: (it) => it.user, by: (it) => it.user },
    { title: "Only for", cell: (it) => it.initiator ?? "any initiator" },
    { title: "Mutual", cell: (it) => it.mutual_user ?? "no" },
  ],
  actions: (it) => (it.source === "file" ? quiet("from the CHAP file") : button("Remove", () => accounts.removeAccount(it.user, rows.length === 1), "risky")),
}));

const certificates = () => loaded(use("GET /certificates", {}), (rows) => table({
  name: "certificates",
  rows,
  key: (it) => `${it.name} ${it.serial}`,
  empty: "The daemon has seen no certificates.",
  columns: [
    { title: "Name", cell: (it) => [it.name, " ", it.refused ? badge("refused", "bad") : it.replaced && badge("replaced", "quiet")], by: (it) => it.name },
    { title: "Fence domain", cell: (it) => it.domain },
    { title: "Serial number", cell: (it) => it.serial },
    { title: "Seen at", cell: (it) => it.at },
    { title: "Expires", cell: (it) => it.ends && moment(it.ends), by: (it) => it.ends ?? "" },
  ],
  actions: (it) => (it.refused
    ? button("Accept again", () => accounts.judgeCertificate(false, it))
    : it.domain && button("Revoke", () => revokeCertificates(it.domain ?? "", it.name), "risky")),
}));

const https = () => loaded(use("GET /pool/https", {}, { everyMs: 5000 }), (now) => (now.on
  ? card("HTTPS and fence agents",
    [button("Set up a client", clients.addClient), button("Change", () => clients.turnHttpsOn(now)), button("Turn off", clients.turnHttpsOff, "risky")],
    facts(Object.fromEntries(now.servers.map((it) => [it.server, [list(it.addresses ?? []), " ", it.problems?.map((what) => badge(what, "bad"))]]))),
    h("details", {}, h("summary", {}, "The certificate of the pool's CA"), copyable(now.ca ?? "")))
  : card("HTTPS and fence agents", button("Turn HTTPS on", () => clients.turnHttpsOn(now)),
    h("p", {}, "Proxmox, Kubernetes and fence_ringfence reach the pool over the network. The pool can make their certificates itself."))));

export const accessView = () => [
  heading("Access", "Tokens admit people and programs. CHAP accounts admit guests."),
  card("Tokens", button("Create a token", accounts.addToken), forAdmin(tokens)),
  card("CHAP accounts", button("Add an account", accounts.addAccount), forAdmin(chap)),
  !tenant() && https(),
  !tenant() && card("Certificates", button("Refuse a certificate", () => accounts.judgeCertificate(true)), certificates()),
];

export const alertsView = () => [
  heading("Alerts", "An alert tells a chat or a monitoring system of each problem, and of its end.", button("Add an alert", accounts.addAlert, "primary")),
  h("div", { class: "card" }, loaded(use("GET /alerts", {}, { everyMs: 5000 }), (rows) => table({
    name: "alerts",
    rows,
    key: (it) => it.name,
    text: (it) => it.name,
    empty: "There are no alerts. Nobody is told when a disk fails.",
    columns: [
      { title: "Name", cell: (it) => it.name, by: (it) => it.name },
      { title: "Receiver", cell: ({ to }) => ("webhook" in to ? to.webhook : to.command) },
      { title: "Reports", cell: (it) => `${it.from === "critical" ? "critical problems" : "all problems"}${it.fences ? " and fences" : ""}` },
      { title: "Delivery", cell: (it) => (it.problem ? badge(sentence(it.problem), "bad") : it.delivered ? `last at ${moment(it.delivered)}` : "nothing sent yet") },
    ],
    actions: (it) => [button("Test", () => accounts.testAlert(it.name)), button("Remove", () => accounts.removeAlert(it.name), "risky")],
  }))),
];

/** @type {Record<Api["RepairMode"], (after: string) => string>} */
const REPAIR = {
  "on": (after) => `Copies on a failed or missing device are rebuilt automatically after ${after}.`,
  "off": () => "Automatic repair is off.",
  "unset": () => "Automatic repair is not set up.",
  "suspended": () => "Automatic repair is suspended.",
  "old-head": () => "Automatic repair waits until every server is upgraded.",
};

/** @param {Api["PoolVerification"]} verified */
const verification = ({ volumes, never_verified, oldest, repaired_bytes, run }) => facts({
  "Last verified": oldest ? [moment(oldest), " or later"] : volumes > 0 ? "Not yet" : "No volume has checksums or a second copy to compare",
  "Never verified": oldest && never_verified > 0 && count(never_verified, "volume"),
  "Repaired": oldest && (repaired_bytes > 0 ? size(repaired_bytes) : "Nothing"),
  "Last run on request": run && (run.ended ? [run.cancelled ? "Cancelled " : "Ended ", moment(run.ended)] : "In progress"),
  "Left by that run": run?.problem,
});

export const verificationCard = () =>
  card("Verification", button("Verify the pool", actions.verifyAll), loaded(use("GET /pool/verification", {}), verification));

/** @param {Api["Summary"]} summary */
export function poolView({ pool: { uuid, state, config, config_space, repair, checksums, dirty_limit_bytes, dirty_unlimited = false, require_encryption, backups = [] } }) {
  const status = use("GET /status", {}, { stamp: "", everyMs: 60_000 }).data;
  return [
    heading("Pool", "The devices of this storage, as a whole.", button("Support file", actions.collectSupportFile)),
    card("This pool", uuid ? button("Export", actions.exportPool, "risky") : button("Import a pool", actions.importPool), facts({
      "State": uuid ? stateOf(state) : "There is no pool yet",
      "Copies of the configuration": uuid && `${config.current} of ${config.of} are current, and ${config.needed} are needed`,
      "Space for the configuration": config_space && `${size(config_space.used_bytes)} of ${size(config_space.size_bytes)} used`,
      "iSCSI target": status?.target_name,
      "Portals": status?.portals.map((it) => it.address).join(", "),
      "NVMe subsystem": status?.nvme?.nqn,
      "Version": status && `${status.version}${status.unoptimized ? " (unoptimized build)" : ""}`,
      "UUID": uuid,
    })),
    uuid && verificationCard(),
    repair && card("Repair", [
      repair.state !== "suspended" && button("Suspend", actions.suspendRepair),
      repair.state === "suspended" && button("Resume", actions.resumeRepair),
      button("Change", actions.setRepair),
    ], h("p", {}, REPAIR[repair.state](duration(repair.after_s ?? 0)))),
    checksums && card("Checksums", button("Change the defaults", () => actions.setChecksums(checksums)), facts({
      "New volumes that get checksums": checksums.withheld ? "None, until every server is upgraded" : actions.CHECKSUMS_FOR[checksums.default],
      "Volumes are verified": checksums.verify_every_s ? `Every ${duration(checksums.verify_every_s)}` : "Only by schedules of their own",
      "Memory for cached checksums": size(checksums.cache_bytes),
    })),
    typeof dirty_limit_bytes === "number" && card("After a crash",
      button("Set the dirty limit", () => actions.setDirtyLimit(dirty_limit_bytes, dirty_unlimited)),
      h("p", {}, dirty_unlimited
        ? `If all servers crash, all recently written data of volumes with checksums on two servers is compared, and up to ${size(dirty_limit_bytes)} of the others.`
        : `Up to ${size(dirty_limit_bytes)} of recently written data is compared.`)),
    uuid && card("Encryption",
      button(require_encryption ? "Allow plain devices" : "Require encryption", () => actions.requireEncryption(!require_encryption)),
      h("p", {}, require_encryption ? "Only devices that dm-crypt encrypts can be added." : "Devices can be added with or without encryption.")),
    uuid && card("Backups of the data", null, table({
      name: "backups",
      rows: backups,
      key: (it) => `${it.directory} ${it.volumes}`,
      text: (it) => `${it.directory} ${it.volumes}`,
      empty: "There are none. Make one on a server with: ringfence backup create DIRECTORY",
      columns: [
        { title: "Directory", cell: (it) => it.directory },
        { title: "Volumes", cell: (it) => it.volumes },
        { title: "Last good backup", cell: (it) => (it.last_good ? moment(it.last_good) : "None") },
        { title: "Failure", cell: (it) => it.failure && sentence(it.failure) },
        { title: "", cell: (it) => button("Forget", () => actions.forgetBackups(it.directory)) },
      ],
    })),
    uuid && card("Backup of the configuration", [button("Restore", actions.checkBackup), button("Download", actions.backUp)],
      h("p", {}, "With this file, the same volumes, identifiers and grants can be created on new devices. It does not contain the data.")),
  ];
}
