// Servers, the witness and the pool's addresses.

import { call } from "../api.js";
import { commandLine, done } from "../dialog.js";
import { h } from "../dom.js";
import { advanced, amount, flag, lines, option, several, text } from "../form.js";
import { list, moment } from "../format.js";
import { lacksAddress, state } from "../store.js";
import { copyable } from "../widgets.js";
import { rateField, rateOf, started } from "./devices.js";

/** Which ports the servers and the witness need between them. The API lists the links only after the first invitation. */
function linkPorts() {
  const ports = new Set(state.summary?.machines.flatMap((it) => it.links).map((it) => it.address.slice(it.address.lastIndexOf(":") + 1)));
  const which = ports.size > 0 ? `The links of this pool use ${list([...ports])}.` : "It is 3264, unless the daemon's option --link names another.";
  return `The TCP port of each link must be open between the servers and the witness. ${which}`;
}

/** @param {Api["Invitation"]} created */
const howToJoin = ({ invitation, expires }) => [
  h("p", {}, `Run this line as root on the computer that joins. It works once, until ${moment(expires)}. Keep it secret.`),
  copyable(commandLine(["server", "join", "--invitation", invitation])),
  h("p", {}, 'Or open the web UI of that computer, choose Servers and "Join a pool", and paste the line there.'),
];

/** @type {(witness: boolean) => Action} */
export const invite = (witness) => ({
  title: witness ? "Invite a witness" : "Invite a server",
  role: "admin",
  says: [
    witness
      ? "A witness is a small third computer. It holds no data, and decides which server continues. It must not run on either server."
      : "The other server needs ringfence, an empty disk, and no pool of its own.",
    linkPorts(),
    (state.summary?.machines.length ?? 0) < 2 && "When the first server or witness joins, this daemon restarts, and all volumes get durable writes. Guests reconnect.",
  ],
  submit: "Create the invitation",
  commands: () => [["server", "invite", witness && "--witness"]],
  run: async () => howToJoin(await call("POST /invitations", { witness, valid_seconds: 3600 })),
});

/** @type {(name: string) => Action} */
export const inviteAgain = (name) => ({
  title: `Invite ${name} again`,
  role: "admin",
  says: [
    `This is for a server that was reinstalled, and still has its disks. The server that joins takes the place of ${name}, and keeps the data on those disks.`,
    `The old certificate of ${name} is refused from then on.`,
  ],
  submit: "Create the invitation",
  commands: () => [["server", "invite", "--replace", name]],
  run: async () => howToJoin(await call("POST /invitations", { replaces: name, valid_seconds: 3600 })),
});

/** @type {() => Action} */
export function join() {
  /** @param {Form} form */
  const invitation = (form) => form.text("invitation").replace(/^.*--invitation/s, "").replace(/\s/g, "");
  return {
    title: "Join a pool",
    role: "admin",
    says: [
      "This computer becomes a server or the witness of the pool that invited it. Its daemon restarts.",
      "On a server, the pool's tokens apply from then on. A witness keeps its own.",
    ],
    fields: lines("invitation", "Invitation", { example: "rf1-…", help: "Create it under Servers on the server that has the pool." }),
    submit: "Join",
    commands: (form) => [["server", "join", "--invitation", invitation(form)]],
    run: (form) => call("POST /pool/accept", { invitation: invitation(form) }).then(() => "This computer has joined. Continue on the server that invited it."),
  };
}

/** @type {() => Action} */
export const leave = () => ({
  title: "Leave the pool",
  role: "admin",
  says: ["This computer leaves the pool, and can neither vote nor take over. The last server becomes a single server again."],
  submit: "Leave",
  danger: true,
  confirm: "leave",
  commands: () => [["server", "leave"]],
  run: () => done(call("POST /pool/leave", {})),
});

/** @param {Api["Head"]} head */
export const canSwitchTo = ({ state, cause }) => state === "standby" && cause !== "no-majority";

/** @type {(head: string) => Action} */
export const switchTo = (head) => ({
  title: `Switch to ${head}`,
  says: lacksAddress()
    ? [`${head} takes over the pool. The pool has no address that moves with it, so guests need a path to ${head}.`]
    : [`${head} takes over the pool and its addresses. Guests at those addresses pause for a few seconds, and keep their reservations.`],
  submit: "Switch",
  danger: true,
  commands: () => [["server", "switch", head]],
  run: () => done(call("POST /heads/{head}/switch", { head })),
});

/** @param {string} server */
export const maintenanceOf = (server) => state.summary?.health.problems.find((it) => it.id === `maintenance:${server}`);

/** @type {(server: string) => Action} */
export const maintain = (server) => ({
  title: `Prepare ${server} for maintenance`,
  says: [
    `The pool waits until every guest can do without ${server}. If it is active, another server then takes over.`,
    `Stop it only when this page says that ${server} is in maintenance. That ends when its daemon has started again.`,
  ],
  submit: "Prepare",
  fields: advanced(text("paused", "Volumes and guests that may pause (--accept-pause)", { optional: true, help: "Separate the names with commas." })),
  commands: (form) => [["server", "maintenance", server, option("--accept-pause", form.list("paused").join(","))]],
  run: (form) => call("POST /maintenance", { server, accept_pause: form.list("paused") }).then(({ obstacles }) =>
    (obstacles.length > 0 ? `Do not stop ${server} yet: ${obstacles.join("; ")}.` : `${server} is being prepared.`)),
});

/** @type {(server: string) => Action} */
export const endMaintenance = (server) => ({
  title: `End the maintenance of ${server}`,
  says: ["The pool stays with the server that is active now."],
  submit: "End maintenance",
  commands: () => [["server", "maintenance", server, "--cancel"]],
  run: () => done(call("DELETE /maintenance", { server })),
});

/** @type {(head: string) => Action} */
export function remove(head) {
  const hasOwnDisks = state.summary?.machines.some((it) => it.name === head);
  return {
    title: `Remove ${head}`,
    role: "admin",
    says: [
      `${head} no longer belongs to the pool, and can neither vote nor take over.`,
      hasOwnDisks
        ? "Its devices leave the pool, and the copies on them are discarded. This is refused if a volume has no complete copy elsewhere."
        : "It is fenced first. If its fence method is stonith, that powers it off.",
    ],
    fields: !hasOwnDisks && flag("dead", "It is powered off and will stay off", "It is then not fenced. If it still runs, data can be corrupted."),
    submit: "Remove",
    danger: true,
    confirm: head,
    commands: (form) => [["server", "remove", head, form.flag("dead") && "--dead"]],
    run: (form) => done(call("DELETE /heads/{head}", { head, dead: form.flag("dead") })),
  };
}

/** @type {(heads: string[]) => Action} */
export const takeOver = (heads) => ({
  title: "Take over the pool",
  role: "admin",
  says: ["This server serves the pool without fencing the servers that you name. If one of them still runs, both write, and data is corrupted."],
  fields: several("dead", "Servers that you have checked are powered off", heads),
  submit: "Take over",
  danger: true,
  confirm: "off",
  commands: (form) => [["server", "take-over", form.list("dead").map((head) => ["--dead", head])]],
  run: (form) => done(call("POST /pool/take-over", { dead: form.list("dead") })),
});

/** @type {() => Action} */
export const protect = () => ({
  title: "Mirror all volumes",
  says: ["Each volume that is on only one server gets a copy on another, while guests keep running."],
  fields: rateField(),
  submit: "Add the copies",
  commands: (form) => [["pool", "protect", option("--rate", form.sizeWord("rate"))]],
  run: async (form) => started(await call("POST /pool/protect", rateOf(form))),
});

/** @param {string} typed `ADDRESS` or `ADDRESS/PREFIX` */
function parseAddress(typed) {
  const [, address = "", prefix] = /^([\da-f.:]+)(?:\/(\d+))?$/i.exec(typed) ?? [];
  const isV4 = /^((25[0-5]|(2[0-4]|1\d|[1-9])?\d)(\.|$)){4}$/.test(address) && !address.endsWith(".");
  if (!isV4 && !URL.canParse(`http://[${address}]`)) {
    throw new Error(`"${typed}" is not an IP address; write it like 10.0.1.100 or 10.0.1.100/24, without a port`);
  }
  const bits = isV4 ? 32 : 128;
  if (Number(prefix) > bits) throw new Error(`the prefix after the slash can be at most ${bits}`);
  return { address, prefix: prefix ? Number(prefix) : undefined };
}

/** @type {() => Action} */
export const addAddress = () => ({
  title: "Add an address of the pool",
  role: "admin",
  says: ["The address moves to whichever server is active. Connect the guests to it. It must be free, in a network of all servers."],
  fields: [
    text("address", "Address", {
      example: "10.0.1.100",
      help: "An IPv4 or IPv6 address, without a port. If no interface of the server is in its network, add the prefix, as in 10.0.2.100/24, and name the interface under More options.",
    }),
    flag("nvme", "Also serve NVMe/TCP"),
    advanced(
      text("interface", "Interface", { optional: true }),
      amount("port", "TCP port of iSCSI", { value: 3260 }),
      flag("force", "Even if another computer responds for the address")),
  ],
  submit: "Add",
  commands: (form) => [[
    "pool", "address", "add", form.text("address"), form.flag("nvme") && "--nvme", option("--interface", form.text("interface")),
    form.text("port") !== "3260" && ["--tcp-port", form.text("port")], form.flag("force") && "--force",
  ]],
  run: (form) => done(call("POST /pool/addresses", {
    ...parseAddress(form.text("address")),
    interface: form.optional("interface"),
    tcp_port: form.number("port") ?? 3260,
    nvme_port: form.flag("nvme") ? 4420 : undefined,
    force: form.flag("force"),
  })),
});

/** @type {(address: string) => Action} */
export const removeAddress = (address) => ({
  title: `Remove the address ${address}`,
  role: "admin",
  says: ["Guests that are connected only to this address lose their disks."],
  submit: "Remove",
  danger: true,
  confirm: address,
  commands: () => [["pool", "address", "remove", address]],
  run: () => done(call("DELETE /pool/addresses/{address}", { address })),
});
