// Fence domains, their members, and fences.

import { call } from "../api.js";
import { done, unchanged } from "../dialog.js";
import { advanced, amount, flag, option, select, several, text } from "../form.js";
import { list, ownerOf } from "../format.js";
import { go } from "../route.js";
import { state, tenant, volumes } from "../store.js";
import { candidates } from "./access.js";

/** @typedef {Api["Domain"]} Domain */
/** @typedef {Api["DomainMember"]} Member */

/** How long a proof is waited for. The fence continues in any case. */
const PATIENCE_MS = 60_000;

/** @param {Domain} domain */
const volumesOf = (domain) => list(domain.volumes.map((it) => it.volume));

/** @param {Api["DomainQuorum"] | null} [now] */
export const quorumFields = (now) => [
  select("device", "Quorum device", [["", "None"], ...(tenant() ? ["auto"] : state.summary?.devices.map((it) => it.name) ?? [])], {
    value: now?.device,
    help: "It breaks the tie when a cluster splits in half. A cluster of two needs one.",
  }),
  !tenant() && text("server", "Or a quorum server", { optional: true, example: "HOST:PORT", value: now?.server }),
];

/** @type {(form: Form) => Api["QuorumWish"] | undefined} */
export function quorumOf(form) {
  if (form.text("server")) return { server: { address: form.text("server"), name: null } };
  return form.text("device") ? { device: form.text("device") } : undefined;
}

/** @type {() => Action} */
export const create = () => ({
  title: "Create a fence domain",
  says: ["A fence domain fences a guest on all its volumes at once, and decides by votes who survives a split."],
  fields: [
    text("name", "Name", { example: "sql" }),
    several("volumes", "Volumes", volumes().filter((it) => !it.domain).map((it) => it.name)),
    flag("preempt", "Fence a member when another member preempts it",
      "For fence_scsi and fence_mpath, and not for Windows. It needs no quorum device. Each initiator becomes one registrant, and keys survive a reboot."),
    quorumFields(),
    advanced(
      select("prefer", "The quorum's votes go to", [["largest", "The largest group"], ["weight", "The group with most votes"], ["holder", "The holder's group"]]),
      amount("votes", "Votes of the quorum device", { optional: true })),
  ],
  submit: "Create",
  commands: (form) => [[
    "domain", "create", form.text("name"), option("--volumes", form.list("volumes")), form.flag("preempt") && "--fence-on-preempt",
    option("--quorum-server", form.text("server")) || option("--quorum-device", form.text("device")),
    form.text("prefer") !== "largest" && ["--prefer", form.text("prefer")], option("--quorum-votes", form.text("votes")),
  ]],
  run: async (form) => go("domains", (await call("POST /domains", {
    name: form.text("name"),
    volumes: form.list("volumes"),
    quorum: quorumOf(form),
    quorum_votes: form.number("votes"),
    fence_on_preempt: form.flag("preempt") || undefined,
    prefer: /** @type {Api["Prefer"]} */ (form.text("prefer")),
  })).name),
});

/** @type {(domain: Domain) => Action} */
export const remove = (domain) => ({
  title: `Delete the fence domain ${domain.name}`,
  says: [
    "The grants to the domain are removed. Members that have access only through them lose their disks at once.",
    `Its mailbox is deleted, and its members are no longer fenced together. The data of ${volumesOf(domain)} stays.`,
  ],
  submit: "Delete",
  danger: true,
  confirm: domain.name,
  commands: () => [["domain", "delete", domain.name]],
  run: () => call("DELETE /domains/{name}", { name: domain.name }).then(() => go("domains")),
});

/** @type {(domain: Domain) => Action} */
export const quorum = ({ name, quorum: now }) => ({
  title: `Quorum device of ${name}`,
  says: ["Without a quorum device, nobody wins an even split."],
  fields: quorumFields(now),
  submit: "Save",
  commands: (form) => [["domain", "quorum", name, option("--server", form.text("server")) || option("--device", form.text("device")) || "--none"]],
  run: (form) => done(call("PUT /domains/{domain}/quorum", { domain: name, quorum: quorumOf(form) })),
});

/** @type {(domain: Domain) => Action} */
export const preempts = ({ name, fence_on_preempt }) => ({
  title: `Preempts in ${name}`,
  says: [fence_on_preempt
    ? "A preempt then applies to one volume only. In a split, a node that fence_scsi or fence_mpath has fenced can register again."
    : "A member that another member preempts is then fenced on all volumes. That is for fence_scsi and fence_mpath, and not for Windows."],
  submit: fence_on_preempt ? "Turn off" : "Turn on",
  danger: fence_on_preempt,
  commands: () => [["domain", "set", name, "--fence-on-preempt", fence_on_preempt ? "off" : "on"]],
  run: () => done(call("POST /domains/{name}/set", { name, fence_on_preempt: !fence_on_preempt })),
});

/** @type {(domain: string, member: string) => Action} */
export const revokeCertificates = (domain, member) => ({
  title: `Revoke the certificates of ${member} in ${domain}`,
  says: [`${member} cannot use fence_ringfence until it has a new certificate.`],
  submit: "Revoke",
  danger: true,
  commands: () => [["certificate", "revoke", domain, member]],
  run: () => done(call("DELETE /domains/{domain}/members/{member}/certificates", { domain, member })),
});

/** @type {(domain: string) => Action} */
export const addVolume = (domain) => ({
  title: `Add volumes to ${domain}`,
  says: ["Members that are fenced now are fenced on these volumes too. Grant each volume to the members on its own page."],
  fields: several("volumes", "Volumes", volumes().filter((it) => !it.domain && ownerOf(it.name) === ownerOf(domain)).map((it) => it.name)),
  submit: "Add",
  commands: (form) => form.list("volumes").map((volume) => ["domain", "volume", "add", domain, volume]),
  run: async (form) => {
    // Some were added already if this is the second attempt.
    const present = new Set((await call("GET /domains/{name}", { name: domain })).volumes.map((it) => it.volume));
    for (const volume of form.list("volumes")) if (!present.has(volume)) await call("PUT /domains/{domain}/volumes/{volume}", { domain, volume });
  },
});

/** @type {(domain: string, volume: string) => Action} */
export const removeVolume = (domain, volume) => ({
  title: `Take ${volume} out of ${domain}`,
  says: [`A fence of the domain then covers ${volume} only while it is granted to the domain. Its data stays.`],
  submit: "Take out",
  danger: true,
  commands: () => [["domain", "volume", "remove", domain, volume]],
  run: () => done(call("DELETE /domains/{domain}/volumes/{volume}", { domain, volume })),
});

/**
 * The names for the command line. A name may itself have spaces and commas.
 * @param {Form} form
 */
const initiatorsOf = (form) => form.initiatorWord("initiators").split(/[\s,]+(?=(?:iqn|eui|naa|nqn)\.|$)/i).filter(Boolean);

/** @type {(domain: Domain) => Promise<Action>} */
export const addMember = async ({ name, members }) => ({
  title: `Add a member to ${name}`,
  says: ["A member is one guest of the cluster. Name all its initiators, or a fence will miss one."],
  fields: [
    text("member", "Name", { example: "vm1" }),
    text("initiators", "Initiators", {
      example: "iqn.2026-11.com.example:vm1",
      help: "Its iSCSI names and host NQNs, separated by commas.",
      kind: "initiators",
      isList: true,
      offers: await candidates(name, members.flatMap((member) => member.initiators)),
    }),
    select("method", "Fence method", [["reservation", "Reservation: it loses the domain's volumes"], ["fabric", "Fabric: it cannot log in either"]], {
      help: "Methods that power a guest off can be chosen only on the command line of the server.",
    }),
    amount("votes", "Votes", { value: 1 }),
  ],
  submit: "Add",
  commands: (form) => [[
    "domain", "member", "add", name, form.text("member"), initiatorsOf(form).map((it) => ["--initiator", it.replaceAll(",", ",,")]),
    "--method", form.text("method"), "--votes", form.text("votes"),
  ]],
  run: (form) => done(call("POST /domains/{domain}/members", {
    domain: name, member: form.text("member"), initiators: form.parsed("initiators")?.texts ?? [],
    methods: [form.text("method")], votes: form.number("votes"),
  })),
});

/** @type {(member: Member) => Action} */
export const removeMember = ({ domain, member }) => ({
  title: `Remove ${member} from ${domain}`,
  says: [`${member} loses its vote, and the access that it has as a member. The domain can no longer fence it.`],
  submit: "Remove",
  danger: true,
  commands: () => [["domain", "member", "remove", domain, member]],
  run: () => done(call("DELETE /domains/{domain}/members/{member}", { domain, member })),
});

/**
 * @param {string} domain
 * @param {string} member
 * @param {string[]} methods
 */
async function fenceNow(domain, member, methods) {
  const fenced = await call("POST /domains/{domain}/members/{member}/fence", { domain, member, methods, wait_ms: PATIENCE_MS });
  const { proven, not_served, unknown = [] } = fenced;
  return [
    `${member} is fenced, proven by ${proven}.`,
    not_served.length > 0 && ` On ${list(not_served)}, the fence applies as soon as it is served again.`,
    unknown.length > 0 && ` ${list(unknown)} had no grant, key or session. If ${member} is running, compare its names with those under Sessions.`,
  ];
}

/**
 * The epoch in which a member was fenced, if it is fenced now.
 * @param {string} domain
 * @param {string} member
 */
const fencedIn = async (domain, member) => (await call("GET /domains/{domain}/members", { domain })).find((it) => it.member === member)?.fence?.epoch;

/** @type {(domain: Domain, member: Member) => Action} */
export const fence = (domain, { member, methods }) => ({
  title: `Fence ${member}`,
  says: [
    `${member} loses ${volumesOf(domain)} at once. When the fence is complete, none of its writes reaches the storage.`,
    `Its methods: ${list(methods)}. It has no access until it is unfenced.`,
    methods.some((it) => it.startsWith("stonith")) && "The method stonith resets the guest, or powers it off.",
  ],
  submit: `Fence ${member}`,
  danger: true,
  commands: () => [["fence", domain.name, member, "--wait", `${PATIENCE_MS / 1000}s`]],
  run: () => fenceNow(domain.name, member, []),
});

/** @type {(domain: string, member: string) => Promise<Action>} */
export async function confirmOff(domain, member) {
  const epoch = await fencedIn(domain, member);
  if (epoch === undefined) throw new Error(`${member} is no longer fenced`);
  return {
    title: `Confirm that ${member} is off`,
    says: [
      `${member} has lost its access, but nothing proves yet that it has stopped. The other members wait for that proof.`,
      "Power the guest off, and check that it is off. When you confirm, the other members continue.",
    ],
    submit: "It is off",
    danger: true,
    commands: () => [["fence", domain, member, "--method", "reservation"]],
    run: async () => {
      // A member that has restarted and rejoined meanwhile would be fenced again.
      unchanged(await fencedIn(domain, member) === epoch, `the fence of ${member}`);
      return fenceNow(domain, member, ["reservation"]);
    },
  };
}

/** @type {(domain: Domain, member: Member) => Action} */
export const unfence = (domain, { member, fence }) => ({
  title: `Unfence ${member}`,
  says: [
    `${member} gets ${volumesOf(domain)} back. It must register again.`,
    "Restart the guest first. Stale data in its memory could corrupt what the other members have written since the fence.",
  ],
  submit: `Unfence ${member}`,
  danger: true,
  commands: () => [["unfence", domain.name, member]],
  run: async () => {
    unchanged(await fencedIn(domain.name, member) === fence?.epoch, `the fence of ${member}`);
    await call("POST /domains/{domain}/members/{member}/unfence", { domain: domain.name, member });
  },
});

/** `crypto.randomUUID` does not exist on a page without TLS, unless it comes from localhost. */
const claimId = () => "xxxxxxxx-xxxx-4xxx-8xxx-xxxxxxxxxxxx".replace(/x/g, () => (crypto.getRandomValues(new Uint8Array(1))[0] % 16).toString(16));

/** @type {(domain: Domain) => Action} */
export const race = ({ name, members, epoch }) => ({
  title: `Start a race in ${name}`,
  says: [
    "A group of members claims that it has lost the others, as in a split cluster. The group with more than half of the votes wins.",
    "All other members are really fenced. If no group has enough votes, nobody wins.",
  ],
  fields: several("group", "The group", members.filter((it) => !it.fence).map((it) => it.member)),
  submit: "Start the race",
  danger: true,
  confirm: name,
  commands: (form) => [["domain", "race", name, "--as", form.list("group")[0], option("--with", form.list("group").slice(1)), "--epoch", epoch]],
  run: async (form) => {
    const [member, ...others] = form.list("group");
    const { winners, fenced } = await call("POST /domains/{domain}/race", { domain: name, member, with: others, epoch, id: claimId() });
    return `Winners: ${list(winners) || "nobody"}. Fenced: ${list(fenced) || "nobody"}.`;
  },
});
