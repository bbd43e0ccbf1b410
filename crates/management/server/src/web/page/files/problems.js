// The problems that health reports, each with the buttons that deal with it.

import { addAccount, testAlert } from "./actions/accounts.js";
import * as devices from "./actions/devices.js";
import { confirmOff } from "./actions/domains.js";
import { discardRecord, reclaim, resumeRepair, setRepair } from "./actions/pool.js";
import { addAddress, invite, leave, protect } from "./actions/servers.js";
import { acceptOldData, cancelSanitize, giveUpSlabs, oneRegistrant, verify, zeroAgain } from "./actions/volumes.js";
import { button } from "./dialog.js";
import { h } from "./dom.js";
import { count, moment, number, sentence } from "./format.js";
import { here } from "./route.js";
import { state, tenant } from "./store.js";
import { buttons, linkButton, quiet } from "./widgets.js";

/** More problems of one kind than this are counted. */
const OF_KIND_MAX = 3;

/** @param {...string} parts */
const isAt = (...parts) => parts.every((part, position) => here().parts[position] === part);

const toDevices = () => !tenant() && linkButton("Show devices", "devices");
const toServers = () => state.summary && linkButton("Show servers", "servers");
const addDisks = () => !tenant() && button("Add disks", () => devices.add());

/** @type {(tab: string) => (name: string) => Content} A volume's snapshot store is called `VOLUME:snapshots`. */
const toVolume = (tab) => (name) => {
  const volume = ["volumes", name.split(":")[0]];
  return !isAt(...volume, tab) && linkButton(isAt(...volume) ? `Show its ${tab}` : "Show the volume", ...volume, tab);
};

/** @param {string} name */
function toDomain(name) {
  const domain = ["domains", state.domains.has(name) ? name : name.slice(0, name.lastIndexOf("/"))];
  return !isAt(...domain) && linkButton("Show the domain", ...domain);
}

/** What is missing for three votes. */
function addVotes() {
  const machines = state.summary?.machines ?? [];
  const bare = machines.filter((it) => it.role === "server" && it.devices.length === 0 && it.state !== "unreachable");
  return [
    bare.map(({ name }) => button(`Add disks of ${name}`, () => devices.add(name))),
    machines.length === 2 && button("Invite a witness", () => invite(true)),
  ];
}

/** @param {string} name More copies help only if every server and the witness are there, and the others would keep their majority. */
function wouldCopiesHelp(name) {
  const machines = state.summary?.machines ?? [];
  return machines.every((it) => it.state !== "unreachable")
    && machines.filter((it) => it.role === "server" && it.devices.length > 0).length > 1
    && machines.find((it) => it.name === name)?.risk_cause !== "no-majority";
}

/**
 * Splits `VOLUME/INITIATOR`. The volume's name may have a tenant in front.
 * @param {string} both
 */
const volumeOf = (both) => [1, 2].map((parts) => both.split("/", parts).join("/")).findLast((name) => state.volumes.has(name)) ?? both;

/**
 * The way back from a slab without a good copy. It begins with the first of the slab's volumes.
 * @param {string} slab
 */
function slabRemedy(slab) {
  const trouble = state.summary?.pool.space?.slab_troubles?.find((it) => it.slab === slab);
  const name = trouble?.volumes[0];
  if (!trouble || !name) return false;
  return trouble.reverted
    ? button(`Accept the older data of ${name}`, () => acceptOldData(name), "risky")
    : button(`Give up the lost slabs of ${name}`, () => giveUpSlabs(name), "risky");
}

/** @type {[RegExp, (object: string) => Content][]} By the kind of problem. The first match counts. */
const REMEDIES = [
  [/^device-(failed|missing)$/, (name) => [button("Bring online", () => devices.online(name)), button("Replace", () => devices.replace(name))]],
  [/^unencrypted(-tiebreaker)?$/, toDevices],
  [/^device-hung$/, (name) => button("Mark as failed", () => devices.fail(name), "risky")],
  [/^device-(full|deleted|risk)$/, (name) => button("Evacuate", () => devices.evacuate(name))],
  [/^(device|disk)-/, (name) => !isAt("devices", name) && linkButton("Show the device", "devices", name)],
  [/^volume-rolled-back$/, (name) => [toDevices(), button("Accept the older data", () => acceptOldData(name), "risky")]],
  [/^zeroing-stalled$/, (name) => [toDevices(), button("Serve the new space", () => zeroAgain(name), "risky")]],
  [/^sanitize$/, (name) => button("Cancel the SANITIZE", () => cancelSanitize(name), "risky")],
  [/^record-unreadable$/, (name) => button("Discard the record", () => discardRecord(name), "risky")],
  [/^verify-schedule$/, () => linkButton("Show jobs", "jobs")],
  [/^volume-(differs|damaged|unprotected)$/, (name) => !tenant() && button("Verify and repair", () => verify(name))],
  [/^(volume-|verify$|origin-|io-stuck$|keys-(lost|majority)$)/, toVolume("copies")],
  [/^thin-/, () => [!isAt("space") && linkButton("Show space", "space"), addDisks()]],
  [/^slab-/, (slab) => [toDevices(), slabRemedy(slab)]],
  [/^reclaim-held$/, () => button("Reclaim the space", reclaim, "risky")],
  [/^pool-space$/, () => [linkButton("Show snapshots", "snapshots"), addDisks()]],
  [/^snapshot-space$/, (name) => [toVolume("snapshots")(name), addDisks()]],
  [/^(snapshot-)?schedule$/, () => linkButton("Show schedules", "snapshots")],
  [/^(snapshot|rollback$)/, toVolume("snapshots")],
  [/^qemu-registrants$/, (both) => button("Make each initiator one registrant", () => oneRegistrant(volumeOf(both)))],
  [/^fence-not-proven$/, (both) => {
    const at = both.lastIndexOf("/");
    return [toDomain(both), button("It is off", () => confirmOff(both.slice(0, at), both.slice(at + 1)), "risky")];
  }],
  [/^(configuration|(copies|keys)-on-one-disk|copy-on-two-servers|writes-refused|pool-unresponsive|domain-draining)$/, toDevices],
  [/^(domain-|member-|quorum-|fence-|nqn-case$|key-shared$)/, toDomain],
  [/^replica-/, (name) => !isAt("replicas", name) && linkButton("Show the group", "replicas", name)],
  [/^sites$/, () => linkButton("Show sites", "replicas")],
  [/^repair-(suspended|cancelled)$/, () => button("Resume repair", resumeRepair)],
  [/^repair-off$/, () => button("Turn repair on", setRepair)],
  [/^(repair-no-|keys-copies$|heads-devices$)/, addDisks],
  [/^repair-/, () => linkButton("Show jobs", "jobs")],
  [/^heads-address$/, () => button("Add an address", addAddress)],
  [/^machines-votes$/, () => [toServers(), addVotes()]],
  [/^machine-loss$/, (name) => [toServers(), wouldCopiesHelp(name) && button("Mirror all volumes", protect)]],
  [/^(machine-removed|witness-file)$/, () => button("Leave the pool", leave, "risky")],
  [/^(head|machine|pool-|nvme$|disk-stops-pool$)/, toServers],
  [/^(open-to-tenants|no-logins)$/, () => button("Add a CHAP account", addAccount)],
  [/^no-room-for-tenants$/, () => [linkButton("Show volumes", "volumes"), linkButton("Show snapshots", "snapshots")]],
  [/^split-undecided$/, () => linkButton("Show fence domains", "domains")],
  [/^(nvme-unauthenticated|guests-locked-out)$/, () => linkButton("Show sessions", "sessions")],
  [/^(grant-literal|over-quota)$/, () => linkButton("Show volumes", "volumes")],
  [/^alert/, (name) => button("Send a test", () => testAlert(name))],
  [/^(certificate|https|credentials-|state-file|members-cannot-fence$)/, () => linkButton("Show access", "access")],
  [/./, () => linkButton("Show events", "events")],
];

/**
 * @param {Api["Problem"]} problem
 * @param {Content} [more]
 */
function row({ id, level, what, since, advice }, more) {
  const [kind, ...object] = id.split(":");
  const [, remedy] = REMEDIES.find(([pattern]) => pattern.test(kind)) ?? [];
  return h("li", { class: level, "data-key": id },
    h("div", {},
      h("p", {}, sentence(what), " ", quiet(`Since ${moment(since)}.`)),
      advice && h("details", {}, h("summary", {}, "Advice"), h("p", {}, sentence(advice))),
      more),
    buttons(remedy?.(object.join(":"))));
}

/**
 * Each incident's cause, followed by its consequences.
 * @param {Api["Health"]} health
 */
export function causesFirst({ incidents = [], problems }) {
  const byId = new Map(problems.map((it) => [it.id, it]));
  return incidents.flatMap(({ id, consequences }) => [id, ...consequences]).flatMap((id) => byId.get(id) ?? []);
}

/**
 * One banner for each incident, the worst first.
 * @param {Api["Health"]} health
 */
export function incidentList({ incidents = [], problems }) {
  const byId = new Map(problems.map((it) => [it.id, it]));
  /** @param {string[]} ids */
  const consequences = (ids) => {
    const kinds = byKind(ids.flatMap((id) => byId.get(id) ?? []));
    return ids.length > 0 && h("details", {}, h("summary", {}, count(ids.length, "related problem")),
      kinds.map((same) => h("p", {}, sentence(same[0].what), same.length > 1 && quiet(` And ${number(same.length - 1)} more of this kind.`))),
      buttons(linkButton("Show all problems", "problems")));
  };
  return incidents.length > 0 && h("ul", { class: "problems" }, incidents.map((it) => row(it, consequences(it.consequences))));
}

/** @param {Api["Problem"][]} all */
function byKind(all) {
  /** @type {Map<string, Api["Problem"][]>} */
  const kinds = new Map();
  for (const problem of all) {
    const kind = problem.id.split(":")[0];
    kinds.get(kind)?.push(problem) ?? kinds.set(kind, [problem]);
  }
  return [...kinds.values()];
}

/** @param {Api["Problem"][]} all */
function problemList(all) {
  return all.length > 0 && h("ul", { class: "problems" }, byKind(all).map((same) => [
    same.slice(0, OF_KIND_MAX).map((it) => row(it)),
    same.length > OF_KIND_MAX && h("li", { class: same[0].level },
      h("p", {}, `${number(same.length - OF_KIND_MAX)} more of this kind.`),
      buttons(linkButton("Show all problems", "problems"))),
  ]));
}

/** @param {Api["Problem"]} problem */
export const problemRow = (problem) => h("ul", { class: "problems" }, row(problem));

/**
 * The problems of one object.
 * @param {RegExp} kinds
 * @param {string} name
 */
export const problemsOf = (kinds, name) => problemList((state.summary?.health.problems ?? []).filter(({ id }) => {
  if (!kinds.test(id)) return false;
  const object = id.slice(id.indexOf(":") + 1);
  // `acme/db` belongs to the tenant acme, and not to a volume or domain of that name.
  if (id.startsWith("qemu-registrants:")) return volumeOf(object) === name;
  return (/^(fence-not-proven|member-suspect|member-waits):/.test(id) ? object.slice(0, object.lastIndexOf("/")) : object.split(":")[0]) === name;
}));
