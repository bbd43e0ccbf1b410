// Changes of devices and jobs.

import { Refusal, asRefusal, call } from "../api.js";
import { done, unchanged } from "../dialog.js";
import { advanced, flag, option, select, several, text } from "../form.js";
import { count, exactSize, list, onServer, size } from "../format.js";
import { go } from "../route.js";
import { state, usableDevices } from "../store.js";

/** @typedef {Api["Device"]} Device */

export const rateField = () =>
  text("rate", "Copy at most, per second", { kind: "rate", optional: true, example: "200M", help: "A job always yields to guests." });

/** @param {Form} form */
export const rateOf = (form) => ({ rate_bytes_per_second: form.size("rate") || undefined });

/** @param {Api["Job"][]} jobs */
export const started = (jobs) => {
  const warnings = jobs.flatMap((job) => job.warnings ?? []).map((it) => ` Warning: ${it}.`).join("");
  return jobs.length > 0 ? `${count(jobs[0].device ? 1 : jobs.length, "job")} started. See Jobs for the progress.${warnings}` : "Nothing had to be copied.";
};

/** @param {Api["AvailableDisk"]} disk */
const describe = (disk) => [disk.kernel_name, size(disk.size_bytes), disk.model, disk.serial].filter(Boolean).join(", ");

/** @param {Api["AvailableDisk"][]} disks */
function notOffered(disks) {
  const full = disks.filter((disk) => disk.content).map((disk) => `${disk.kernel_name} (${disk.content})`);
  return full.length > 0 && `Not offered, because they contain data: ${list(full, 8)}.`;
}

/**
 * Names that no device has: `disk1`, `disk2` and so on, or `SERVER-disk1`.
 * @param {number} wanted
 * @param {string} [head]
 */
function freeNames(wanted, head) {
  const prefix = head ? `${head}-disk` : "disk";
  const taken = state.summary?.devices.map((device) => device.name) ?? [];
  const all = Array.from({ length: taken.length + wanted }, (_, position) => `${prefix}${position + 1}`);
  return all.filter((name) => !taken.includes(name)).slice(0, wanted);
}

/**
 * Free names for the replacement of a device, as the command line chooses them: `b1.2` for `b1`, and `b1.3` for `b1.2`.
 * @param {string} old
 * @param {number} wanted
 */
function successors(old, wanted) {
  const [, stem = old, number = "1"] = /^(.*)\.(\d{1,4})$/.exec(old) ?? [];
  const taken = state.summary?.devices.map((device) => device.name) ?? [];
  const all = Array.from({ length: taken.length + wanted }, (_, position) => `${stem}.${Number(number) + position + 1}`);
  return all.filter((name) => !taken.includes(name)).slice(0, wanted);
}

/**
 * What the failure of a device takes away, in sentences.
 * @param {Api["Impact"]} impact
 */
export const losses = ({ data, keys, configuration, quorum_devices }) => [
  data.length > 0 && `${count(data.length, "volume")} would lose the only good copy of data: ${list(data)}.`,
  keys.length > 0 && `Nobody could register or be fenced on ${count(keys.length, "volume")}: ${list(keys)}.`,
  configuration && "The pool would lose its majority. Nothing could be changed, and it would not open after a restart.",
  quorum_devices.length > 0 && `The quorum device of ${list(quorum_devices)} would be lost.`,
].filter((it) => it !== false);

/**
 * @param {string} [head] the server that has the disks
 * @returns {Promise<Action>}
 */
export async function add(head) {
  const disks = await call("GET /disks", { head });
  const empty = disks.filter((disk) => !disk.content);
  /** @type {Set<string>} The paths and names of disks that were added before another one failed. They are not added again. */
  const added = new Set();
  /** @param {Form} form */
  const chosen = (form) => {
    const [paths, given] = [form.list("disk"), form.list("names")];
    const names = [...new Set([...given, ...freeNames(paths.length + given.length, head)])].filter((it) => !added.has(it));
    return paths.filter((it) => !added.has(it)).map((path, position) => ({ path, name: names[position] }));
  };
  return {
    title: head ? `Add disks of ${head}` : "Add disks",
    says: [
      "The pool takes each disk whole, and anything on it is lost.",
      !head && "With two disks, volumes can be mirrored. With three, the pool survives the loss of any one.",
      notOffered(disks),
      "Files, iSCSI LUNs and Ceph images can be added only on the command line of the server.",
    ],
    fields: [
      several("disk", "Empty disks", empty.map((disk) => [disk.path, describe(disk), disk.path])),
      advanced(
        text("names", "Names", { optional: true, help: "In the order of the disks, separated by commas. To restore a backup, use the names in it." }),
        flag("cache", "Use the page cache")),
    ],
    submit: "Add",
    commands: (form) => chosen(form).map(({ name, path }) => ["device", "add", name, onServer(head, path), form.flag("cache") && "--page-cache"]),
    run: async (form) => {
      for (const disk of chosen(form)) {
        await call("POST /devices", { ...disk, head, page_cache: form.flag("cache") });
        added.add(disk.path).add(disk.name);
      }
    },
  };
}

/**
 * @param {string} name
 * @returns {Promise<Action>}
 */
export async function replace(name) {
  const old = await call("GET /devices/{name}", { name });
  const head = old.head ?? undefined;
  const disks = await call("GET /disks", { head });
  const onIt = [...state.volumes.values()].filter((it) => it.devices.includes(name));
  const stranded = ["failed", "missing"].includes(old.state) ? onIt.filter((it) => it.mirrors === 1).map((it) => it.name) : [];
  // The copies of a volume share no device.
  const neighbours = new Set(onIt.filter((it) => it.mirrors > 1).flatMap((it) => it.devices));
  const inPool = usableDevices().filter((it) => it.name !== name && it.free_bytes >= old.used_bytes && !neighbours.has(it.name));
  /** @type {import("../form.js").Choice[]} */
  const choices = [];
  for (const disk of disks) if (!disk.content) choices.push([disk.path, describe(disk)]);
  for (const device of inPool) choices.push([device.name, `${device.name}, in the pool, ${size(device.free_bytes)} free`]);
  if (choices.length === 0) throw new Error(`there is no disk to replace ${name} with; install an empty one in the server`);
  const fresh = successors(name, choices.length);
  /** @type {Map<string, string>} The names of disks that were added before something failed, by path. They are not added again. */
  const added = new Map();
  /** @param {Form} form */
  const isNew = (form) => form.text("disk").startsWith("/") && !added.has(form.text("disk"));
  /** @param {Form} form */
  const heir = (form) => (isNew(form) ? fresh[added.size] : added.get(form.text("disk")) ?? form.text("disk"));
  return {
    title: `Replace ${name}`,
    says: [
      `The contents of ${name} are copied to the other disk while guests keep running. Then ${name} leaves the pool.`,
      stranded.length > 0 && `There is no other copy of ${list(stranded)}. This is refused until you bring ${name} back, or delete what was only on it.`,
      notOffered(disks),
    ],
    fields: [select("disk", "New disk", choices), advanced(rateField())],
    submit: "Replace",
    danger: true,
    commands: (form) => [
      ...(isNew(form) ? [["device", "add", heir(form), onServer(head, form.text("disk"))]] : []),
      ["device", "replace", name, heir(form), option("--rate", form.sizeWord("rate"))],
    ],
    run: async (form) => {
      const [rate, path, to] = [rateOf(form), form.text("disk"), heir(form)];
      if (isNew(form)) {
        await call("POST /devices", { name: to, path, head });
        added.set(path, to);
      }
      try {
        return started(await call("POST /devices/{old}/replace", { old: name, new: to, ...rate }));
      } catch (error) {
        if (!added.has(path)) throw error;
        const { status, code, message, advice } = asRefusal(error);
        throw new Refusal(status, { code, advice, message: `the new disk was added to the pool as ${to}, and stays there. The next step failed: ${message}` });
      }
    },
  };
}

/** @type {(name: string) => Action} */
export const evacuate = (name) => ({
  title: `Evacuate ${name}`,
  says: [`All volumes and keys move from ${name} to other devices, while guests keep running. It then takes nothing new, and can be removed.`],
  fields: rateField(),
  submit: "Evacuate",
  commands: (form) => [["device", "evacuate", name, option("--rate", form.sizeWord("rate"))]],
  run: async (form) => started(await call("POST /devices/{name}/evacuate", { name, ...rateOf(form) })),
});

/** @type {(name: string) => Action} */
export const online = (name) => ({
  title: `Bring ${name} online`,
  says: ["The pool uses the device again. What it has missed is copied to it before its data is trusted."],
  fields: advanced(text("path", "Its new path", { optional: true, help: "By default, the device is looked for where it was." }),
    flag("force", "Overwrite it if a recovery has left it behind (--force)", "Newer data on it is lost.")),
  submit: "Bring online",
  commands: (form) => [["device", "online", name, option("--path", form.text("path")), form.flag("force") && "--force"]],
  run: (form) => done(call("POST /devices/{name}/online", { name, path: form.optional("path"), force: form.flag("force") })),
});

/** @type {(name: string) => Action} */
export const rename = (name) => ({
  title: `Rename ${name}`,
  says: ["Guests notice nothing. Its metrics continue under the new name."],
  fields: text("name", "New name", { value: name }),
  submit: "Rename",
  commands: (form) => [["device", "rename", name, form.text("name")]],
  run: async (form) => go("devices", (await call("POST /devices/{name}/rename", { name, new_name: form.text("name") })).name),
});

/** @type {(name: string) => Action} */
export const clearErrors = (name) => ({
  title: `Clear the errors of ${name}`,
  says: [
    "Its checksum errors are reset, and the present defects and wear of its disks are accepted. Do this when you have removed the cause.",
    "The warning returns when there are new errors, or when a disk's numbers grow.",
  ],
  submit: "Clear errors",
  commands: () => [["device", "clear-errors", name]],
  run: () => done(call("POST /devices/{name}/clear-errors", { name })),
});

/** @type {(name: string) => Promise<Action>} */
export async function fail(name) {
  const lost = losses(await call("GET /devices/{name}/impact", { name }));
  const force = lost.length > 0;
  return {
    title: `Mark ${name} as failed`,
    says: [`The pool stops using ${name} until you bring it online.`, ...(force ? lost : ["All volumes continue on their other copies."])],
    submit: "Mark as failed",
    danger: true,
    confirm: force ? name : undefined,
    commands: () => [["device", "fail", name, force && "--force"]],
    run: async () => {
      // Without force, the daemon refuses by itself if something would be lost.
      if (force) unchanged(`${losses(await call("GET /devices/{name}/impact", { name }))}` === `${lost}`, `what depends on ${name}`);
      await call("POST /devices/{name}/fail", { name, force });
    },
  };
}

/** @type {(name: string) => Action} */
export const remove = (name) => ({
  title: `Remove ${name}`,
  says: [`${name} leaves the pool, and can then be taken out of the server. This is refused while it holds anything: evacuate it first.`],
  submit: "Remove",
  danger: true,
  commands: () => [["device", "remove", name]],
  run: () => call("DELETE /devices/{name}", { name }).then(() => go("devices")),
});

/** @type {Partial<Record<Api["JobKind"], string>>} */
const ENDS_EARLY = {
  verify: "The rest of the volume is not compared.",
  send: "The client that reads the snapshot gets an error.",
  receive: "The client gets an error, and what it has sent is discarded.",
};

/** @type {(limit: number) => Action} */
export const limitJobs = (limit) => ({
  title: "Jobs at a time",
  says: ["Other jobs are queued. Jobs that restore redundancy come first."],
  fields: text("limit", "Run at most", { value: String(limit), help: "From 1 to 64." }),
  submit: "Save",
  commands: (form) => [["job", "limit", form.text("limit")]],
  run: (form) => done(call("PUT /job-limit", { limit: Number(form.text("limit")) })),
});

/** @type {(job: Api["Job"], action: "pause" | "resume" | "cancel") => Action} */
export function steer({ volume, job, id, combined }, action) {
  const [verb, says] = {
    pause: ["Pause", "The job stops until you resume it. A volume that lacks a copy lacks it until then."],
    resume: ["Resume", "The job continues where it stopped."],
    cancel: ["Cancel", job === "repair"
      ? `${combined ? "Each volume" : volume} stays one copy short until its device is back, or you resume automatic repair.`
      : ENDS_EARLY[job] ?? `The partial copy is discarded, and ${combined ? "each unfinished volume" : volume} stays as it was.`],
  }[action];
  return {
    title: `${verb} the job of ${volume}`,
    says: [says],
    submit: `${verb} the job`,
    danger: action === "cancel",
    commands: () => [["job", action, volume, "--job", id]],
    run: async () => {
      const jobs = await (combined ? call("GET /combined-jobs", {}) : call("GET /jobs", { show: "current" }));
      unchanged(jobs.some((it) => it.id === id), `the job of ${volume}`);
      await call("POST /jobs/{volume}", { volume, action, job: id });
    },
  };
}

/** @type {(job: Api["Job"]) => Action} */
export const limitJob = ({ volume, id, limit_bytes_per_second: limit }) => ({
  title: `Limit the job of ${volume}`,
  says: ["Leave the field empty to let the job run as fast as guests allow."],
  fields: text("rate", "Copy at most, per second", { kind: "rate", optional: true, example: "200M", value: limit && exactSize(limit) }),
  submit: "Save",
  commands: (form) => [["job", "rate", volume, form.sizeWord("rate") || "auto", "--job", id]],
  run: (form) => done(call("POST /jobs/{volume}", { volume, job: id, action: { rate: form.size("rate") || null } })),
});
