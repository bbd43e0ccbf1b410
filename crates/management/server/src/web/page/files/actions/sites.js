// Other sites.

import { call } from "../api.js";
import { commandLine, done } from "../dialog.js";
import { h } from "../dom.js";
import { advanced, flag, lines, option, text } from "../form.js";
import { exactSize, list, moment } from "../format.js";
import { copyable } from "../widgets.js";

/** @param {number | null} [now] */
const quotaField = (now) => text("quota", "Quota", {
  kind: "size", optional: true, example: "2T", value: now ? exactSize(now) : "", help: "The most space that its replicas may take here.",
});

const ownFields = () => [
  quotaField(),
  advanced(
    text("listen", "Listen on", { optional: true, example: "0.0.0.0:3265" }),
    text("advertise", "The other site reaches this one at", { optional: true, example: "HOST:PORT", help: "Needed behind NAT, and for two servers without a pool address." })),
];

/** @param {Form} form */
const ownWords = (form) => [option("--quota", form.sizeWord("quota")), option("--listen", form.text("listen")), option("--advertise", form.list("advertise"))];

/** @param {Form} form */
const ownOf = (form) => ({ quota_bytes: form.size("quota") || undefined, listen: form.optional("listen"), advertise: form.list("advertise") });

/** @type {() => Action} */
export const invite = () => ({
  title: "Invite a site",
  role: "admin",
  says: ["Do this at the site that receives the replicas. The other site can then create and feed its own replicas here, and nothing else."],
  fields: [text("name", "Name for the other site", { optional: true, help: "A site with this name is replaced." }), ownFields()],
  submit: "Create the invitation",
  commands: (form) => [["site", "invite", form.text("name"), ownWords(form)]],
  run: async (form) => {
    const { invitation, expires, addresses } = await call("POST /sites/invitations", { name: form.optional("name"), ...ownOf(form) });
    return [
      h("p", {}, `Run this line at the other site, or paste it there under Replication. It works once, until ${moment(expires)}. That site has to reach ${list(addresses)}.`),
      copyable(commandLine(["site", "add", "NAME", "--invitation", invitation])),
    ];
  },
});

/** @type {() => Action} */
export const add = () => ({
  title: "Add a site",
  role: "admin",
  says: ["This pool is paired with the site that has created the invitation."],
  fields: [
    text("name", "Name for that site", { example: "b" }),
    lines("invitation", "Invitation", { example: "rfs1-…" }),
    text("address", "Its addresses", { optional: true, example: "HOST:PORT", help: "Only if those in the invitation cannot be reached from here." }),
    ownFields(),
  ],
  submit: "Add",
  commands: (form) => [["site", "add", form.text("name"), "--invitation", form.text("invitation").replace(/^.*--invitation|\s/gs, ""), option("--address", form.list("address")), ownWords(form)]],
  run: (form) => done(call("POST /sites", { name: form.text("name"), invitation: form.text("invitation"), addresses: form.list("address"), ...ownOf(form) })),
});

/** @type {(site: Api["Site"]) => Action} */
export const set = ({ name, addresses, quota_bytes }) => ({
  title: `Change the site ${name}`,
  role: "admin",
  says: [],
  fields: [text("address", "Addresses", { optional: true, value: addresses.join(", "), help: "They are tried in this order." }), quotaField(quota_bytes)],
  submit: "Save",
  commands: (form) => [["site", "set", name, option("--address", form.list("address")), "--quota", form.sizeWord("quota") || "none"]],
  run: (form) => done(call("POST /sites/{name}/set", { name, addresses: form.list("address"), quota_bytes: form.size("quota") })),
});

/** @type {(now?: string | null) => Action} */
export const listen = (now) => ({
  title: "Port for other sites",
  role: "admin",
  says: ["A site that only sends needs no port. It needs one after a switch."],
  fields: text("listen", "Listen on", { value: now ?? "none", help: "An address with a port, or none." }),
  submit: "Save",
  commands: (form) => [["site", "listen", form.text("listen")]],
  run: (form) => done(call("PUT /site-port", { listen: form.text("listen") })),
});

/** @type {(site: Api["Site"]) => Action} */
export const remove = ({ name, groups }) => ({
  title: `Remove the site ${name}`,
  role: "admin",
  says: ["It can no longer connect. No volume and no recovery point is deleted."],
  fields: groups.length > 0 && flag("force", `Stop the replication of ${list(groups)}`),
  submit: "Remove",
  danger: true,
  commands: (form) => [["site", "remove", name, form.flag("force") && "--force"]],
  run: (form) => done(call("DELETE /sites/{name}", { name, force: form.flag("force") })),
});
