// Snapshots, clones and schedules.

import { Refusal, call } from "../api.js";
import { done, unchanged } from "../dialog.js";
import { advanced, amount, flag, option, several, text } from "../form.js";
import { exactTime, list, moment } from "../format.js";
import { go } from "../route.js";
import { state, volumes } from "../store.js";
import { damagedRanges, fresh } from "./volumes.js";

/** @typedef {{volume?: string, domain?: string}} Subject If it has neither, the volumes are chosen in the dialog. */

/** @param {Subject} subject */
const subjectField = ({ volume, domain }) => !volume && !domain && several("volumes", "Volumes", volumes().map((it) => it.name));

/**
 * @param {Subject} subject
 * @param {Form} form
 */
function subjectOf({ volume, domain }, form) {
  const names = volume ? [volume] : form.list("volumes");
  return { word: domain ? `domain:${domain}` : names.join(","), fields: { domain, volumes: names } };
}

/** @param {Subject} subject */
const ofWhat = ({ volume, domain }) => (volume ? ` of ${volume}` : domain ? ` of all volumes of ${domain}` : "");

/** @type {(subject: Subject) => Action} */
export const take = (subject) => ({
  title: `Take a snapshot${ofWhat(subject)}`,
  role: "volumes",
  says: ["All volumes are captured at one instant, as after a power cut. Guests keep running."],
  fields: [
    subjectField(subject),
    text("name", "Name", { value: `manual-${new Date().toISOString().slice(0, 19).replace(/[-:]/g, "")}Z` }),
    flag("reserve", "Reserve room for all data", "Otherwise the snapshot is lost when there is no room for the data that is overwritten."),
  ],
  submit: "Take the snapshot",
  commands: (form) => [["snapshot", "create", `${subjectOf(subject, form).word}@${form.text("name")}`, form.flag("reserve") && "--reserve"]],
  run: (form) => done(call("POST /snapshots", { ...subjectOf(subject, form).fields, name: form.text("name"), reserve: form.flag("reserve") })),
});

/** @type {(volume: string, name: string, uuid: string) => Promise<void>} */
async function isStill(volume, name, uuid) {
  unchanged((await call("GET /volumes/{volume}/snapshots/{name}", { volume, name })).uuid === uuid, `the snapshot called ${volume}@${name}`);
}

/** @type {(snapshot: Api["Snapshot"]) => Action} */
export const remove = ({ volume, name, uuid, time, used_by = [], clones = [] }) => ({
  title: `Delete ${volume}@${name}`,
  role: "volumes",
  says: [
    `The state of ${moment(time)} is lost. ${volume} and its other snapshots do not change.`,
    used_by.length > 0 && `It is used by ${list(used_by)}.`,
    clones.length > 0 && `Its thin clones keep their data: ${list(clones)}.`,
  ],
  fields: flag("force", "Even if a rollback or a clone still needs it", "That volume is left with a mixture of data."),
  submit: "Delete",
  danger: true,
  commands: (form) => [["snapshot", "delete", `${volume}@${name}`, form.flag("force") && "--force"]],
  run: async (form) => {
    await isStill(volume, name, uuid);
    await call("POST /snapshots/{name}/delete", { name, volumes: [volume], force: form.flag("force") });
  },
});

/** @type {(lost: Api["Snapshot"][]) => Action} */
export const removeLost = (lost) => ({
  title: "Delete the lost snapshots",
  role: "volumes",
  says: [`These can no longer be read: ${list(lost.map((it) => `${it.volume}@${it.name}`))}.`],
  submit: "Delete",
  danger: true,
  commands: () => [["snapshot", "delete", ...lost.map((it) => `${it.volume}@${it.name}`)]],
  run: async () => {
    for (const { volume, name, uuid } of lost) {
      await isStill(volume, name, uuid);
      await call("POST /snapshots/{name}/delete", { name, volumes: [volume], force: false });
    }
  },
});

/** @type {(snapshot: Api["Snapshot"]) => Action} */
export const rename = ({ volume, name, uuid }) => ({
  title: `Rename ${volume}@${name}`,
  role: "volumes",
  says: ["A schedule no longer deletes a snapshot that you have renamed. Proxmox and Kubernetes find their snapshots by name."],
  fields: text("name", "New name", { value: name }),
  submit: "Rename",
  commands: (form) => [["snapshot", "rename", `${volume}@${name}`, form.text("name")]],
  run: async (form) => {
    await isStill(volume, name, uuid);
    await call("POST /snapshots/{name}/rename", { name, volumes: [volume], new_name: form.text("name") });
  },
});

/** @type {(snapshot: Api["Snapshot"], held: boolean) => Action} */
export const hold = ({ volume, name, uuid }, held) => ({
  title: `${held ? "Hold" : "Release"} ${volume}@${name}`,
  role: "volumes",
  says: [held
    ? "Nobody can delete it until it is released, and no schedule does. A full pool still loses a thick volume's snapshot, unless it is reserved."
    : "It can be deleted again, by a schedule too. If a backup's next increment builds on it, that chain ends then."],
  submit: held ? "Hold" : "Release",
  commands: () => [["snapshot", held ? "hold" : "release", `${volume}@${name}`]],
  run: async () => {
    await isStill(volume, name, uuid);
    await call("POST /snapshots/{name}/keep", { name, volumes: [volume], held, last_sent: held ? undefined : false });
  },
});

/** @type {(snapshot: Api["Snapshot"]) => Promise<Action>} */
export async function rollBack({ volume, name, uuid, time, group }) {
  const together = group ? (await call("GET /snapshots", {})).filter((it) => it.group === group).map((it) => it.volume) : [volume];
  /** @param {Form} form */
  const chosen = (form) => (together.length > 1 ? form.list("volumes") : [volume]);
  const shown = await Promise.all(together.map((it) => call("GET /volumes/{name}", { name: it })));
  if (shown.some((it) => it.name === volume && it.protected)) {
    throw new Refusal(409, { message: `volume ${volume} is protected from rollback`, advice: "end the protection in its settings first" });
  }
  const damage = shown.flatMap((it) => it.damaged ?? []).filter((range) => range.snapshot === name);
  /** @param {Form} form */
  const accepts = (form) => damage.length > 0 && form.flag("accept_damage");
  return {
    title: `Roll back to ${volume}@${name}`,
    role: "volumes",
    says: [
      `The data goes back to ${moment(time)}. By default, a new snapshot keeps the present data. Keys and reservations stay as they are.`,
      "Stop the guests first. A thin volume is rolled back at once. A thick one is not served until the rollback has ended.",
      "A full pool may give up the new snapshot of a thin volume. If space is short, take a reserved snapshot first.",
      ...(damage.length > 0 ? [`The snapshot has damaged blocks, which guests cannot read after the rollback: ${damagedRanges(damage)}.`] : []),
    ],
    fields: [
      together.length > 1 && several("volumes", "Volumes", together, { chosen: together, help: "These were captured together." }),
      flag("no_undo", "Do not keep the present data", "This needs less room, but the rollback cannot be undone."),
      damage.length > 0 && flag("accept_damage", "Accept the damage", "Without the present data, the damaged blocks are lost for good."),
    ],
    submit: "Roll back",
    danger: true,
    confirm: volume,
    commands: (form) => [["snapshot", "rollback", `${chosen(form)}@${name}`, form.flag("no_undo") && "--no-undo", accepts(form) && "--accept-damage"]],
    run: async (form) => {
      await isStill(volume, name, uuid);
      await call("POST /snapshots/{name}/rollback", { name, volumes: chosen(form), no_undo: form.flag("no_undo"), accept_damage: accepts(form) });
    },
  };
}

/** @type {(snapshot: Api["Snapshot"]) => Action} */
export const clone = ({ volume, name }) => ({
  title: `Clone ${volume}@${name}`,
  role: "volumes",
  says: ["The new volume can be used at once. It has no keys and no grants."],
  fields: [fresh.name(), flag("view", "Only a read-only view", "A view takes no space, and ignores the settings below."), fresh.fields(state.volumes.get(volume))],
  submit: "Clone",
  commands: (form) => (form.flag("view")
    ? [["volume", "create", form.text("name"), "--from", `${volume}@${name}`, "--view"]]
    : fresh.commands(form, ["--from", `${volume}@${name}`])),
  run: async (form) => {
    const view = form.flag("view");
    /** @type {Api["VolumeCreate"]} */
    const plain = { name: form.text("name"), size_bytes: 0, block_size_bytes: 512, on: [], keys_on: [], shape: {}, persist_always: false, writes: "durable" };
    go("volumes", (await call("POST /volumes/{volume}/snapshots/{name}/clone", { volume, name, view, new: view ? plain : fresh.request(form, 0) })).name);
  },
});

/** @param {Api["Schedule"]} schedule */
const periodOf = ({ every_s, calendar }) => (calendar?.months ? `${calendar.months}mo` : exactTime(every_s));

/** @param {Form} form */
const timeOf = (form) => ({ at: form.optional("at"), time_zone: form.optional("at") && form.optional("zone") });

/** @param {Api["Schedule"]} [old] */
const periodFields = (old) => [
  text("every", "Every", { kind: "period", value: old ? periodOf(old) : "1h", help: "Like 15m, 1h, daily, weekly or monthly." }),
  text("at", "At", { optional: true, example: "02:00", value: old?.calendar?.at, help: "For a weekly schedule, like Sun 02:00." }),
  text("zone", "Time zone", { optional: true, value: old?.calendar?.time_zone ?? Intl.DateTimeFormat().resolvedOptions().timeZone }),
  amount("keep", "Snapshots to keep", { value: old?.keep ?? 24 }),
];

/** @typedef {{words: string[], fields: Pick<Api["NewSchedule"], "volumes" | "domain" | "matching">}} Scheduled */

/** @type {(fields: Scheduled["fields"]) => Scheduled} */
function scheduled({ volumes = [], domain, matching }) {
  if (matching) return { words: [`${matching.prefix ?? ""}*`, ...(matching.label ? ["--label", matching.label] : [])], fields: { matching } };
  return { words: [domain ? `domain:${domain}` : volumes.join(",")], fields: { domain, volumes } };
}

/** @param {Api["Matching"]} matching */
export const describeMatching = ({ prefix, label }) =>
  ["all volumes", prefix && ` whose names begin with ${prefix}`, label && ` with the label ${label}`].filter(Boolean).join("");

/** @type {(form: Form, of: Scheduled, name?: string) => Words[]} */
const scheduleCommands = (form, of, name) =>
  [[
    "snapshot", "schedule", ...of.words, "--every", form.text("every"), option("--at", timeOf(form).at), option("--time-zone", timeOf(form).time_zone),
    "--keep", form.text("keep"), option("--name", name),
  ]];

/** @type {(form: Form, of: Scheduled, name?: string) => Promise<void>} */
const saveSchedule = (form, of, name) =>
  done(call("POST /schedules", { schedule: { ...of.fields, name, every: form.text("every"), ...timeOf(form), keep: form.number("keep") ?? 0 } }));

/** @type {(subject: Subject) => Action} */
export const schedule = (subject) => ({
  title: `Schedule snapshots${ofWhat(subject)}`,
  role: "volumes",
  says: ["The schedule takes a snapshot now and in each period, and deletes its oldest ones."],
  fields: [subjectField(subject), periodFields(), advanced(text("name", "Name", { optional: true, example: "hourly" }))],
  submit: "Save",
  commands: (form) => scheduleCommands(form, scheduled(subjectOf(subject, form).fields), form.optional("name")),
  run: (form) => {
    const { fields } = subjectOf(subject, form);
    return addSchedule(form, scheduled(fields), form.optional("name"), `${fields.domain ?? fields.volumes[0]}-${form.parsed("every")?.texts[0]}`);
  },
});

/**
 * The daemon would change the schedule that has the name, and delete the snapshots that it then no longer keeps.
 * @type {(form: Form, of: Scheduled, name?: string, usualName?: string) => Promise<void>}
 */
async function addSchedule(form, of, name, usualName) {
  const same = (await call("GET /schedules", {})).find((it) => it.name === (name ?? usualName));
  if (same) throw new Error(`the schedule ${same.name} exists; change that one, or give this one another name${usualName ? ' under "More options"' : ""}`);
  await saveSchedule(form, of, name);
}

/** @param {Form} form */
const matchingOf = (form) => scheduled({ matching: { prefix: (form.optional("prefix") ?? "").replace(/\*$/, ""), label: form.optional("label") } });

/** @type {() => Action} */
export const scheduleAll = () => ({
  title: "Schedule snapshots of all volumes",
  role: "volumes",
  says: [
    "The schedule also covers volumes that are created later, but not those of other tenants.",
    "Each volume is captured on its own, or with its fence domain. A volume that fails is skipped, and health names it.",
  ],
  fields: [
    text("name", "Name", { value: "all" }),
    text("prefix", "Only names that begin with", { optional: true, example: "vm-" }),
    text("label", "Only volumes with the label", { optional: true, example: "backup=yes" }),
    periodFields(),
  ],
  submit: "Save",
  commands: (form) => scheduleCommands(form, matchingOf(form), form.text("name")),
  run: (form) => addSchedule(form, matchingOf(form), form.text("name")),
});

/** @type {(old: Api["Schedule"]) => Action} */
export function changeSchedule(old) {
  const of = scheduled({ volumes: old.volumes, domain: old.domain ?? undefined, matching: old.matching });
  return {
    title: `Change the schedule ${old.name}`,
    role: "volumes",
    says: [
      `It is for ${old.matching ? describeMatching(old.matching) : old.domain ? `the domain ${old.domain}` : list(old.volumes)}. For other volumes, add another schedule.`,
      "If you keep fewer snapshots, the oldest ones are deleted.",
    ],
    fields: periodFields(old),
    submit: "Save",
    commands: (form) => scheduleCommands(form, of, old.name),
    run: (form) => saveSchedule(form, of, old.name),
  };
}

/** @type {(name: string) => Action} */
export const unschedule = (name) => ({
  title: `Remove the schedule ${name}`,
  role: "volumes",
  says: ["It takes no more snapshots. Those that it has taken stay until you delete them."],
  submit: "Remove",
  danger: true,
  commands: () => [["snapshot", "unschedule", name]],
  run: () => done(call("DELETE /schedules/{name}", { name })),
});
