// The disks of a cluster of guests.

import { call } from "../api.js";
import { advanced, flag, lines, select, text } from "../form.js";
import { list } from "../format.js";

/** @type {import("../form.js").Choice[]} */
const SOFTWARE = [
  ["pacemaker", "Pacemaker with fence_scsi or fence_mpath"],
  ["fence-ringfence", "Pacemaker with fence_ringfence"],
  ["windows", "A Windows failover cluster"],
  ["oracle-rac", "Oracle RAC"],
  ["sbd", "SBD or sanlock"],
  ["node", "Your own software with ringfence node"],
  ["", "As before: add to a cluster that exists"],
];

/**
 * Reads lines of the form NAME=VALUE. The daemon reads the values, with the parser of the command line.
 * @param {Form} form
 * @param {string} field
 * @param {Api["ValueKind"]} kind
 */
async function pairs(form, field, kind) {
  /** @type {Map<string, Api["Parsed"]>} */
  const found = new Map();
  for (const line of form.lines(field)) {
    const [, name, text] = /^(.*?)\s*=\s*(.*)$/.exec(line) ?? [];
    if (!name || !text) throw new Error(`"${line}" must have a name, then =, and then its value`);
    if (found.has(name)) throw new Error(`${name} is named twice`);
    found.set(name, await call("GET /parse", { kind, text }));
  }
  return [...found];
}

/** @type {() => Action} */
export const addDisks = () => ({
  title: "Make the disks of a cluster",
  says: ["This creates the volumes, lets all guests write to them, and sets up the fencing that the cluster software needs."],
  fields: [
    text("name", "Cluster", { example: "web" }),
    select("software", "Cluster software", SOFTWARE),
    lines("disks", "New disks", { optional: true, example: "data=100G\nlogs=10G", help: "One NAME=SIZE on each line." }),
    lines("guests", "New guests", {
      optional: true,
      example: "vm1=iqn.2026-11.com.example:vm1",
      help: "One NAME=INITIATOR on each line. Separate several initiators of one guest with commas.",
    }),
    advanced(flag("thin", "Thin: take space only for what is written")),
  ],
  submit: "Create",
  commands: (form) => (form.text("disks") || form.text("guests") ? [[
    "cluster", form.text("name"), form.text("software") && ["--for", form.text("software")],
    form.lines("disks").map((it) => ["--disk", it]), form.lines("guests").map((it) => ["--guest", it]), form.flag("thin") && "--thin",
  ]] : []),
  run: async (form) => {
    const { name, volumes, initiators } = await call("POST /clusters/{name}", {
      name: form.text("name"),
      software: /** @type {Api["ClusterSoftware"] | undefined} */ (form.optional("software")),
      disks: Object.fromEntries((await pairs(form, "disks", "size")).map(([disk, it]) => [disk, it.number ?? 0])),
      guests: Object.fromEntries((await pairs(form, "guests", "initiators")).map(([guest, it]) => [guest, it.texts ?? []])),
      thin: form.flag("thin"),
    });
    return `Cluster ${name} has the disks ${list(volumes)}, for ${list(initiators) || "no guest yet"}. The page of each disk shows how a guest logs in.`;
  },
});
