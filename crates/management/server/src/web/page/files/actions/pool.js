// The pool as a whole: repair, space, verification, backup, export and import.

import { call, send } from "../api.js";
import { button, done } from "../dialog.js";
import { h } from "../dom.js";
import { flag, select, several, text } from "../form.js";
import { count, exactSize, exactTime, list, sentence, size } from "../format.js";
import { state, volumes } from "../store.js";
import { buttons, notice } from "../widgets.js";

/** The most that the API takes. */
const BACKUP_MAX_BYTES = 16 << 20;

/** @type {() => Action} */
export const setRepair = () => ({
  title: "Automatic repair",
  says: ["When a device has been failed or missing for this long, its copies are rebuilt on other devices."],
  fields: text("after", "Rebuild after", { value: exactTime(state.summary?.pool.repair?.after_s || 600), help: "From 1s to 30d, or never." }),
  submit: "Save",
  commands: (form) => [["pool", "set", "--repair-after", form.text("after")]],
  run: (form) => done(call("POST /pool/set", { repair_after: form.text("after") })),
});

/** @type {Record<Api["GiveUpSnapshots"], string>} */
const GIVE_UP = { none: "None", own: "Those of the volume that is written", any: "Those of any volume of its group" };

/** @type {(space: Api["PoolSpace"]) => Action} */
export const setSpace = ({ overcommit_percent, warn_at_percent, give_up_snapshots }) => ({
  title: "Limits of thin volumes",
  says: ["Above 100%, the pool may promise more than it has. Writes to thin volumes fail when it is full, so set up an alert and add disks in time."],
  fields: [
    text("overcommit", "Overcommit", { value: overcommit_percent ? `${overcommit_percent}%` : "unlimited", help: "In percent of the pool's size, like 300%, or unlimited." }),
    text("warn", "Warn at", { value: `${warn_at_percent}%`, help: "The part of the space that is in use." }),
    select("give_up", "Snapshots that a full pool gives up for a write", Object.entries(GIVE_UP), { value: give_up_snapshots }),
  ],
  submit: "Save",
  commands: (form) => [["pool", "set", "--overcommit", form.text("overcommit"), "--warn-at", form.text("warn"), "--give-up-snapshots", form.text("give_up")]],
  run: (form) => done(call("POST /pool/set", {
    overcommit: form.text("overcommit"),
    warn_at: form.text("warn"),
    give_up_snapshots: /** @type {Api["GiveUpSnapshots"]} */ (form.text("give_up")),
  })),
});

/** @type {Record<Api["ChecksumsDefault"], string>} */
export const CHECKSUMS_FOR = { mirrored: "Mirrored volumes", on: "All volumes", off: "No volumes" };

/** @type {(now: Api["PoolChecksums"]) => Action} */
export const setChecksums = (now) => ({
  title: "Checksums and verification",
  says: ["With checksums, every read is verified, and a damaged copy is repaired from another one. Existing volumes keep their setting."],
  fields: [
    select("checksums", "New volumes that get checksums", Object.entries(CHECKSUMS_FOR), { value: now.default }),
    text("verify", "Verify all volumes every", { value: now.verify_every_s ? exactTime(now.verify_every_s) : "never", help: "From 1s to 365d, or never." }),
    text("cache", "Memory for cached checksums", { kind: "size", optional: true, value: exactSize(now.cache_bytes),
      help: "Each MiB covers about 1 GiB of data. If you leave it empty, it follows the memory of the server." }),
  ],
  submit: "Save",
  commands: (form) => [["pool", "set", "--checksums", form.text("checksums"), "--verify-every", form.text("verify"),
    ...(form.text("cache") === exactSize(now.cache_bytes) ? [] : ["--checksum-cache", form.sizeWord("cache") || "0"])]],
  run: (form) => done(call("POST /pool/set", {
    checksums: /** @type {Api["ChecksumsDefault"]} */ (form.text("checksums")),
    verify_every: form.text("verify"),
    ...(form.text("cache") === exactSize(now.cache_bytes) ? {} : { checksum_cache_bytes: form.size("cache") }),
  })),
});

/** @type {(bytes: number, isUnlimited: boolean) => Action} */
export const setDirtyLimit = (bytes, isUnlimited) => {
  /** @type {(form: Form) => boolean} */
  const saysUnlimited = (form) => form.text("limit").toLowerCase() === "unlimited";
  return {
    title: "Dirty limit",
    says: ["A lower limit shortens the work after a crash of all servers. Writes that are scattered over more data than this are slower."],
    fields: text("limit", "Dirty limit", { value: isUnlimited ? "unlimited" : exactSize(bytes),
      help: "From 16M to 64T, or unlimited. That applies to volumes with checksums on two servers, and the others get 8G." }),
    submit: "Save",
    commands: (form) => [["pool", "set", "--dirty-limit", saysUnlimited(form) ? "unlimited" : form.sizeWord("limit")]],
    run: (form) => done(call("POST /pool/set", saysUnlimited(form) ? { dirty_unlimited: true } : { dirty_limit_bytes: form.size("limit") })),
  };
};

/** @type {(required: boolean) => Action} */
export const requireEncryption = (required) => ({
  title: required ? "Require encryption" : "Allow plain devices",
  says: [required
    ? "The pool will refuse devices that dm-crypt does not encrypt. This encrypts nothing: all devices must be encrypted already."
    : "Devices without encryption can be added again, and data of any volume may then be placed on them."],
  submit: required ? "Require" : "Allow",
  danger: !required,
  commands: () => [["pool", "set", "--require-encryption", required ? "on" : "off"]],
  run: () => done(call("POST /pool/set", { require_encryption: required })),
});

/** @type {() => Action} */
export const suspendRepair = () => ({
  title: "Suspend automatic repair",
  says: ["No new repair starts until you resume it. Those that are running continue. Use this while you work on disks or cables."],
  submit: "Suspend",
  commands: () => [["pool", "repair", "suspend"]],
  run: () => done(call("POST /pool/repair/suspend", {})),
});

/** @type {() => Action} */
export const resumeRepair = () => ({
  title: "Resume automatic repair",
  says: ["Lost copies are rebuilt again, including those whose repair was cancelled."],
  submit: "Resume",
  commands: () => [["pool", "repair", "resume"]],
  run: () => done(call("POST /pool/repair/resume", {})),
});

/** @type {() => Action} */
export const reclaim = () => ({
  title: "Reclaim the space of thin volumes",
  says: [
    "The pool was recovered, so its disks may hold chunks of volumes and snapshots that it no longer lists. They are erased for good.",
    "Check the volumes first. Until you do this, deleting a thin volume or its snapshots frees no space.",
  ],
  submit: "Reclaim",
  danger: true,
  confirm: "reclaim",
  commands: () => [["pool", "reclaim"]],
  run: () => done(call("POST /pool/reclaim", {})),
});

/** @type {() => Action} */
export const verifyAll = () => ({
  title: "Verify the pool",
  says: [
    "The copies of every volume are compared while guests keep running. A copy is repaired where checksums or the majority show the right data.",
    "This can take days. It continues if you close the page, and Jobs shows its progress.",
  ],
  submit: "Verify",
  commands: () => [["pool", "verify", "--detach"]],
  run: () => done(call("POST /pool/verification", {})),
});

/** @type {() => Action} */
export function backUp() {
  const file = `ringfence-pool-${new Date().toISOString().slice(0, 10)}.json`;
  return {
    title: "Back up the configuration",
    role: "read",
    says: ["The file describes the volumes, grants, fence domains, schedules and tenants. It has no data, no keys and no secrets."],
    submit: "Download",
    commands: () => [["pool", "backup", file]],
    run: () => download("GET /pool/backup", file),
  };
}

/** @type {() => Action} */
export function collectSupportFile() {
  const file = `ringfence-support-${new Date().toISOString().slice(0, 10)}.json`;
  return {
    title: "Collect a support file",
    role: "admin",
    says: [
      "Attach this file to a bug report. It has this server's versions, health, configuration, latest events and log.",
      "It contains names and addresses, but no secrets and no data of volumes.",
    ],
    submit: "Download",
    commands: () => [["support", file]],
    run: () => download("GET /support", file),
  };
}

/**
 * @param {Route} route
 * @param {string} file
 */
async function download(route, file) {
  const url = URL.createObjectURL(new Blob([await send(route, {})], { type: "application/json" }));
  h("a", { href: url, download: file }).click();
  setTimeout(() => URL.revokeObjectURL(url), 60_000);
}

/** @param {File} file */
async function readBackup(file) {
  if (file.size > BACKUP_MAX_BYTES) throw new Error(`${file.name} has more than ${size(BACKUP_MAX_BYTES)}; restore it on the command line of the server`);
  const bytes = new Uint8Array(await file.arrayBuffer());
  // As editors on Windows save it.
  const encoding = bytes[0] === 0xff ? "utf-16le" : bytes[0] === 0xfe ? "utf-16be" : "utf-8";
  try {
    return /** @type {Api["Backup"]} */ (JSON.parse(new TextDecoder(encoding).decode(bytes)));
  } catch (error) {
    throw new Error(`${file.name} is not a backup of a pool: ${error}`, { cause: error });
  }
}

/** @param {Api["Restore"]} restore */
const contents = ({ volumes, domains }) => `${count(volumes.length, "volume")} (${list(volumes)}) and ${count(domains.length, "fence domain")}`;

/** @param {Api["Restore"]} restore */
const warnings = (restore) => restore.warnings.map((warning) => notice("warn", sentence(warning)));

/** @type {() => Action} */
export const checkBackup = () => ({
  title: "Restore the configuration",
  says: ["The pool must have devices with the names in the backup, and no volumes. The backup is checked first, without changing anything."],
  fields: text("file", "Backup", { type: "file" }),
  submit: "Check",
  commands: (form) => [["pool", "restore", form.text("file"), "--dry-run"]],
  run: async (form) => {
    const backup = await readBackup(form.file("file"));
    const plan = await call("POST /pool/restore", { backup, dry_run: true });
    /** @type {Action} */
    const restore = {
      title: "Restore the configuration",
      says: [`This creates ${contents(plan)}.`, "The volumes are empty, but guests take them for the originals. Shut the guests down until their data is restored."],
      submit: "Restore",
      danger: true,
      commands: () => [["pool", "restore", form.text("file")]],
      run: () => call("POST /pool/restore", { backup }).then((restored) => [h("p", {}, `Restored ${contents(restored)}.`), warnings(restored)]),
    };
    return [h("p", {}, `The backup fits. It has ${contents(plan)}.`), warnings(plan), buttons(button("Continue", () => restore, "primary"))];
  },
});

/** @type {() => Action} */
export const exportPool = () => ({
  title: "Export the pool",
  says: [
    `This server stops serving its ${count(volumes().length, "volume")}, and guests lose their disks.`,
    "It releases the devices. Data and keys stay on them, for another server to import.",
  ],
  fields: flag("force", "Even if initiators are logged in"),
  submit: "Export",
  danger: true,
  confirm: "export",
  commands: (form) => [["pool", "export", form.flag("force") && "--force"]],
  run: (form) => done(call("POST /pool/export", { force: form.flag("force") })),
});

/** @type {() => Promise<Action>} */
export async function importPool() {
  const disks = (await call("GET /disks", {})).filter((disk) => disk.of_pool);
  return {
    title: "Import a pool",
    says: ["This server serves a pool from disks that another server has used. That server must no longer use them."],
    fields: several("paths", "Its disks", disks.map((disk) => [disk.path, `${disk.kernel_name}, ${size(disk.size_bytes)}`, disk.content ?? ""])),
    submit: "Import",
    commands: (form) => [["pool", "import", form.list("paths")]],
    run: (form) => done(call("POST /pool/import", { paths: form.list("paths") })),
  };
}

/** @type {(record: string) => Action} */
export const discardRecord = (record) => ({
  title: `Discard the record ${record}`,
  says: ["The record is deleted for good. If a newer version of ringfence has written it, run that version instead."],
  submit: "Discard the record",
  danger: true,
  confirm: record,
  commands: () => [["pool", "discard-record", record]],
  run: () => done(call("POST /pool/discard-record", { record })),
});

/** @type {(directory: string) => Action} */
export const forgetBackups = (directory) => ({
  title: `Forget the backups in ${directory}`,
  says: ["The pool no longer warns when they fail or are too old. The files stay. Disable the timer too, or its next backup is listed again."],
  submit: "Forget",
  commands: () => [["backup", "forget", directory]],
  run: () => done(call("POST /pool/backups/forget", { directory })),
});
