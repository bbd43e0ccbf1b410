// Creating, changing and deleting volumes, and their copies.

import { call } from "../api.js";
import { done, unchanged } from "../dialog.js";
import { h } from "../dom.js";
import { advanced, amount, flag, lines, option, select, several, text } from "../form.js";
import { count, exactSize, exactTime, list, size } from "../format.js";
import { go } from "../route.js";
import { state, tenant, usableDevices } from "../store.js";
import { rateField, rateOf, started } from "./devices.js";

/** @typedef {Api["Volume"]} Volume */
/** @typedef {import("../form.js").Choice} Choice */

/** @type {Choice[]} */
const WRITES = [["durable", "When they are on the disk"], ["cached", "From the cache; guests must flush"]];
/** @type {Choice[]} */
const REGISTRANTS = [["session", "Each session, as the standard says"], ["initiator", "Each initiator; QEMU's initiator needs this"]];

/** @type {Choice[]} */
const CHECKSUMS = [["on", "On: every read is verified"], ["off", "Off"]];

const SPACE = { thick: "Thick: takes its full size; best for clusters", thin: "Thin: takes space as it is written" };

/** How large a volume can be. The free space of the devices would count each copy. */
function roomForThick() {
  const { room = [], default_copies = 1 } = state.summary?.pool.space ?? {};
  const fits = room.filter((it) => it.thick_bytes > 0 && it.copies <= Math.max(2, default_copies)).reverse()
    .map((it) => `${size(it.thick_bytes)} with ${count(it.copies, "copy", "copies")}`);
  return fits.length > 0 ? `A thick volume can have up to ${fits.join(", or ")}.` : "There is no room for a thick volume.";
}

/** @returns {Choice[]} */
const deviceChoices = () => usableDevices().map((it) => [it.name, it.name, [`${size(it.free_bytes)} free`, it.head].filter(Boolean).join(", in ")]);

/** @param {number} [now] how many the volume has; that stays the default, even if there are too few devices for it */
function copies(now) {
  // The default must not become an unprotected volume for a passing reason. So a disk counts in any state, and a server counts
  // even if its disk is not listed yet: on a busy server, the summary can be some seconds old.
  const servers = state.summary?.machines.filter((it) => it.role === "server").length ?? 0;
  const disks = state.summary?.devices.filter((it) => it.role === "data").length ?? 0;
  const most = Math.max(now ?? 1, tenant() ? 4 : Math.min(4, Math.max(disks, servers)));
  const labels = ["1: no protection", "2: survives the loss of a disk"];
  /** @type {Choice[]} */
  const choices = Array.from({ length: most }, (_, position) => [String(position + 1), labels[position] ?? String(position + 1)]);
  return select("mirrors", "Copies", choices, { value: now ?? Math.min(2, most) });
}

/** @param {{iops?: number | null, rate_bytes_per_second?: number | null}} now */
export const limitFields = ({ iops, rate_bytes_per_second: rate }) => [
  text("iops", "Commands per second, at most", { kind: "iops", optional: true, example: "20k", value: iops }),
  text("rate", "Bytes per second, at most", { kind: "rate", optional: true, example: "200M", value: rate && exactSize(rate) }),
];

/**
 * An unchanged rate is not sent again.
 * @param {Form} form
 * @param {{name?: string, iops?: number | null, rate_bytes_per_second?: number | null}} now
 */
export function limitsOf(form, { name, iops, rate_bytes_per_second: rate }) {
  // A tenant's own limit would become the provider's if the provider sent it again.
  const keepsIops = Boolean(name?.includes("/")) && form.text("iops") === String(iops ?? "");
  const isSame = form.text("rate") === (rate ? exactSize(rate) : "");
  return {
    words: [!keepsIops && option("--iops", form.text("iops") || "none"), !isSame && option("--rate", form.sizeWord("rate") || "none")],
    fields: () => ({
      iops: keepsIops ? undefined : form.parsed("iops")?.number ?? 0,
      rate_bytes_per_second: isSame ? undefined : form.size("rate"),
    }),
  };
}

/** The fields of any new volume, and how they go into a request and a command line. */
export const fresh = {
  name: () => text("name", "Name", { example: "db-data", help: "Letters, digits, '-', '_' and '.'" }),
  /** @param {Api["VolumeSummary"]} [source] of a clone. That of a thin volume shares its chunks while it is like it. */
  fields: (source) => [
    select("space", "Space", source?.thin ? [["", "Thin: shares the snapshot's data"], ["thick", SPACE.thick]] : [["", SPACE.thick], ["thin", SPACE.thin]]),
    copies(source?.thin ? source.mirrors : undefined),
    advanced(
      !tenant() && several("on", "Devices", deviceChoices(), { optional: true, help: "By default, the pool chooses." }),
      !tenant() && flag("striped", "Stripe each copy over several devices"),
      flag("degraded", "If a disk or a server is down, add the missing copies later"),
      select("checksums", "Checksums", [["", source ? "As the source" : "As the pool's default"], ...CHECKSUMS]),
      select("writes", "Writes are acknowledged", WRITES),
      select("registrants", "One registrant is", REGISTRANTS),
      flag("persist", "Keep all registrations when the server reboots", "Without this, a reboot can end a fence.", "yes", true),
      amount("lun", "LUN", { optional: true }),
      limitFields({})),
  ],
  /** @type {(form: Form, source: Words) => Words[]} */
  commands: (form, source) => [
    [
      "volume", "create", form.text("name"), source, form.text("space") && `--${form.text("space")}`,
      option("--copies", form.text("mirrors")), option("--on", form.list("on")), form.flag("striped") && ["--layout", "striped"],
      form.text("writes") === "cached" && ["--writes", "cached"], form.flag("persist") && ["--persist", "always"],
      form.flag("degraded") && "--allow-degraded",
      form.text("checksums") && `--checksums=${form.text("checksums")}`,
      option("--lun", form.text("lun")), option("--iops", form.text("iops")), option("--rate", form.sizeWord("rate")),
    ],
    ...(form.text("registrants") === "initiator" ? [["volume", "set", form.text("name"), "--registrants", "initiator"]] : []),
  ],
  /** @type {(form: Form, size_bytes: number) => Api["VolumeCreate"]} */
  request: (form, size_bytes) => ({
    name: form.text("name"),
    size_bytes,
    block_size_bytes: form.number("block") ?? 512,
    shape: { mirrors: form.number("mirrors"), layout: form.flag("striped") ? "striped" : undefined },
    allow_degraded: form.flag("degraded") || undefined,
    thin: form.text("space") ? form.text("space") === "thin" : undefined,
    checksums: form.text("checksums") ? form.text("checksums") === "on" : undefined,
    on: form.list("on"),
    keys_on: [],
    writes: /** @type {Api["Writes"]} */ (form.text("writes")),
    registrants: form.text("registrants") === "initiator" ? "initiator" : undefined,
    persist_always: form.flag("persist"),
    lun: form.number("lun"),
    iops: form.parsed("iops")?.number || undefined,
    ...rateOf(form),
  }),
};

/** @type {() => Action} */
export const create = () => ({
  title: "Create a volume",
  role: "volumes",
  says: [roomForThick()],
  fields: [
    fresh.name(),
    h("div", { class: "pair" }, text("size", "Size", { kind: "size", example: "100G" }), select("block", "Block size", [["512", "512 bytes"], ["4096", "4096 bytes"]])),
    fresh.fields(),
  ],
  submit: "Create",
  commands: (form) => fresh.commands(form, ["--size", form.sizeWord("size"), form.text("block") === "4096" && ["--block-size", 4096]]),
  run: async (form) => go("volumes", (await call("POST /volumes", fresh.request(form, form.size("size")))).name),
});

/** @type {(volume: Volume) => Action} */
export const grow = ({ name, size_bytes }) => ({
  title: `Grow ${name}`,
  role: "volumes",
  says: [`It has ${size(size_bytes)} now. Guests keep running, and are told the new size. A volume cannot shrink again.`],
  fields: text("size", "New size", { kind: "growth", example: exactSize(2 * size_bytes), help: "Or how much to add, like +10G." }),
  submit: "Grow",
  commands: (form) => [["volume", "grow", name, form.sizeWord("size")]],
  run: (form) => done(call("POST /volumes/{name}/grow", { name, growth: form.parsed("size")?.relative ? { by: form.size("size") } : { to: form.size("size") } })),
});

/** @type {(name: string) => Action} */
export const rename = (name) => ({
  title: `Rename ${name}`,
  role: "volumes",
  says: ["Guests notice nothing. The LUN and the identifiers stay the same."],
  fields: text("name", "New name", { value: name }),
  submit: "Rename",
  commands: (form) => [["volume", "rename", name, form.text("name")]],
  run: async (form) => go("volumes", (await call("POST /volumes/{name}/rename", { name, new_name: form.text("name") })).name, "settings"),
});

/** @type {(volume: Volume) => Action} */
export function settings(volume) {
  const { name, labels = {} } = volume;
  const verify = volume.verify && !volume.verify.of_pool ? exactTime(volume.verify.every_s) : "";
  const checksums = volume.checksums ? "on" : "off";
  /** @param {Form} form */
  const changes = (form) => {
    const wanted = new Map(form.lines("labels").map((line) => [line.split("=")[0].trim(), line.split("=").slice(1).join("=").trim()]));
    const keys = [...new Set([...Object.keys(labels), ...wanted.keys()])];
    return {
      writes: form.text("writes") === volume.writes ? undefined : /** @type {Api["Writes"]} */ (form.text("writes")),
      registrants: form.text("registrants") === volume.registrants ? undefined : /** @type {Api["Registrants"]} */ (form.text("registrants")),
      verify_every: tenant() || form.text("verify") === verify ? undefined : form.text("verify") || "pool",
      checksums: tenant() || form.text("checksums") === checksums ? undefined : form.text("checksums") === "on",
      persist_always: form.flag("persist") || undefined,
      labels: Object.fromEntries(keys.filter((key) => wanted.get(key) !== labels[key]).map((key) => [key, wanted.get(key) ?? null])),
    };
  };
  return {
    title: `Settings of ${name}`,
    role: "volumes",
    says: ["The changes apply at once, while guests keep running."],
    fields: [
      select("writes", "Writes are acknowledged", WRITES, { value: volume.writes }),
      select("registrants", "One registrant is", REGISTRANTS, { value: volume.registrants }),
      volume.persist !== "always" && flag("persist", "Keep all registrations when the server reboots", "This cannot be turned off."),
      h("div", { class: "pair" }, limitFields(volume)),
      !tenant() && select("checksums", "Checksums", CHECKSUMS, { value: checksums }),
      !tenant() && text("verify", "Verify the copies every", { optional: true, example: "30d", value: verify, help: "Or never, or pool for the pool's schedule." }),
      lines("labels", "Labels", { optional: true, example: "owner=web", value: Object.entries(labels).map((label) => label.join("=")).join("\n") }),
    ],
    submit: "Save",
    commands: (form) => {
      const { writes, registrants, verify_every, checksums, labels } = changes(form);
      return [[
        "volume", "set", name, option("--writes", writes), option("--registrants", registrants), option("--verify-every", verify_every),
        checksums !== undefined && ["--checksums", form.text("checksums")], form.flag("persist") && ["--persist", "always"], limitsOf(form, volume).words,
        Object.entries(labels).map(([key, value]) => (value === null ? ["--remove-label", key] : ["--label", `${key}=${value}`])),
      ]];
    },
    run: (form) => done(call("POST /volumes/{name}/set", { name, ...changes(form), ...limitsOf(form, volume).fields() })),
  };
}

/** @type {(name: string, on: boolean) => Action} */
export const setProtected = (name, on) => ({
  title: on ? `Protect ${name}` : `End the protection of ${name}`,
  role: "volumes",
  says: [on ? "Nobody can delete the volume or roll it back until the protection is ended." : "The volume can then be deleted or rolled back."],
  submit: on ? "Protect" : "End the protection",
  danger: !on,
  commands: () => [["volume", "set", name, "--protected", on ? "on" : "off"]],
  run: () => done(call("POST /volumes/{name}/set", { name, protected: on })),
});

/** @type {(name: string) => Action} */
export const allowAnyDevice = (name) => ({
  title: `Let ${name} use any device`,
  role: "volumes",
  says: ["The volume can then grow and be repaired on every device. A thin volume may be copied for that."],
  submit: "Allow any device",
  commands: () => [["volume", "set", name, "--on", "any"]],
  run: () => done(call("POST /volumes/{name}/set", { name, on: [] })),
});

/** @type {(name: string) => Action} */
export const oneRegistrant = (name) => ({
  title: `Count each initiator of ${name} as one registrant`,
  role: "volumes",
  says: ["A guest then keeps its registration when QEMU reconnects. Every guest must have an initiator name of its own."],
  submit: "Change",
  commands: () => [["volume", "set", name, "--registrants", "initiator"]],
  run: () => done(call("POST /volumes/{name}/set", { name, registrants: "initiator" })),
});

/** @type {(volume: Volume) => Action} */
export const remove = ({ name, uuid, size_bytes, snapshots, in_use_by = [] }) => ({
  title: `Delete ${name}`,
  role: "volumes",
  says: [
    `All data of ${name} (${size(size_bytes)}) is lost, with its keys and grants. This cannot be undone.`,
    in_use_by.length > 0 && `It is in use by ${list(in_use_by)}.`,
  ],
  fields: [
    flag("force", "Delete it even if initiators use it or are registered"),
    Boolean(snapshots?.count) && flag("snapshots", "Delete its snapshots too", "Otherwise this is refused. Thin clones keep their data."),
  ],
  submit: "Delete",
  danger: true,
  confirm: name,
  commands: (form) => [["volume", "delete", name, form.flag("force") && "--force", form.flag("snapshots") && "--snapshots"]],
  run: async (form) => {
    unchanged((await call("GET /volumes/{name}", { name })).uuid === uuid, `the volume called ${name}`);
    await call("DELETE /volumes/{name}", { name, force: form.flag("force"), snapshots: form.flag("snapshots") });
    go("volumes");
  },
});

/** @type {(volume: Volume) => Action} */
export const addCopy = ({ name, size_bytes, used_bytes, thin, devices }) => ({
  title: `Add a copy of ${name}`,
  says: [
    `The copy takes ${size(used_bytes ?? size_bytes)} on other devices, and is filled while guests keep running.`,
    thin && "All thin volumes that share chunks with it get the copy too.",
  ],
  fields: [
    several("on", "Devices", deviceChoices().filter((choice) => !devices.includes(choice[0])), { optional: true, help: "By default, the pool chooses." }),
    rateField(),
  ],
  submit: "Add the copy",
  commands: (form) => [["volume", "add-copy", name, option("--on", form.list("on")), option("--rate", form.sizeWord("rate"))]],
  run: (form) => done(call("POST /volumes/{name}/add-mirror", { name, on: form.list("on"), ...rateOf(form) })),
});

/** @param {Api["Plex"]} plex */
export const isGood = (plex) => plex.state === "attached" && plex.stale_bytes === 0;

/** @type {(plexes: Api["Plex"][], uuid: string) => number} How many good copies there are beside this one. */
export const goodBeside = (plexes, uuid) => plexes.filter((it) => it.uuid !== uuid && isGood(it)).length;

const relatedField = () => flag("related", "Thin volumes that share its chunks may lose a copy too", "Otherwise this is refused if there are any, and they are named.");

/** @type {(volume: Volume, plex: Api["Plex"]) => Action} */
export const removeCopy = ({ name, mirrors, plexes, thin }, { plex, uuid, devices: [on] }) => ({
  title: `Remove copy ${plex} of ${name}`,
  says: [
    `The copy on ${on} is discarded. ${name} then has ${count(goodBeside(plexes, uuid), "good copy", "good copies")}.`,
    goodBeside(plexes, uuid) === 1 && "The loss of a disk then loses its data.",
    thin && `A job moves its chunks. It no longer uses ${on} afterwards.`,
  ],
  fields: [thin && relatedField()],
  submit: "Remove the copy",
  danger: true,
  commands: (form) => [["volume", "remove-copy", name, "--on", on, form.flag("related") && "--with-related"]],
  run: async (form) => {
    const now = await call("GET /volumes/{name}", { name });
    const isAsSafe = goodBeside(now.plexes, uuid) >= goodBeside(plexes, uuid);
    unchanged(isAsSafe && now.mirrors === mirrors && now.plexes.some((it) => it.uuid === uuid && it.devices.includes(on)), name);
    await call("POST /volumes/{name}/remove-mirror", { name, on, with_related: form.flag("related") });
  },
});

/** @type {(volume: Volume) => Action} */
export const migrate = ({ name, mirrors, layout, thin }) => ({
  title: `Move ${name}`,
  says: [
    "The data and the keys move to the chosen devices. Guests keep running, and keep their reservations.",
    thin && "All thin volumes that share chunks with it move too.",
  ],
  fields: [
    several("to", "Devices", deviceChoices()), copies(mirrors), thin && mirrors > 1 && relatedField(),
    select("layout", "Layout", ["linear", "striped"], { value: layout }), rateField(),
  ],
  submit: "Move",
  commands: (form) => [[
    "volume", "migrate", name, option("--to", form.list("to")), "--copies", form.text("mirrors"), "--layout", form.text("layout"),
    option("--rate", form.sizeWord("rate")), form.flag("related") && "--with-related",
  ]],
  run: async (form) => started(await call("POST /volumes/{name}/migrate", {
    name,
    to: form.list("to"),
    shape: { mirrors: form.number("mirrors"), layout: /** @type {Api["LayoutName"]} */ (form.text("layout")) },
    with_related: form.flag("related"),
    ...rateOf(form),
  })),
});

/** @type {(volume: Volume) => Action} */
export const convert = ({ name, thin }) => ({
  title: `Make ${name} ${thin ? "thick" : "thin"}`,
  says: [
    thin ? "The volume takes its whole size in the pool, so that its writes cannot fail for lack of space."
      : "The volume's holes and zeroes take no space afterwards. Its writes can fail when the pool is full.",
    "Guests keep running, and keep their reservations. The volume must have no snapshots.",
  ],
  fields: [!thin && several("to", "Move it to", deviceChoices(), { optional: true }), rateField()],
  submit: "Convert",
  commands: (form) => [["volume", "migrate", name, thin ? "--thick" : "--thin", option("--to", form.list("to")), option("--rate", form.sizeWord("rate"))]],
  run: async (form) => started(await call("POST /volumes/{name}/migrate", { name, thin: !thin, to: form.list("to"), ...rateOf(form) })),
});

/** @param {Api["DamagedRange"][]} ranges */
export const damagedRanges = (ranges) => list(ranges.map(({ volume, snapshot, offset_bytes, length_bytes }) =>
  `${size(length_bytes)} at byte ${offset_bytes} of ${volume}${snapshot ? `@${snapshot}` : ""}`));

/** @param {Api["Verified"]} found */
export const verified = ({ volume, checked_bytes, mismatched_bytes, repaired_bytes, skipped_bytes, keys_stale, damaged = [] }) => h("p", {},
  `${volume}: ${size(checked_bytes)} compared. `,
  mismatched_bytes > 0 ? `${size(mismatched_bytes)} differ, and ${size(repaired_bytes)} of that was repaired.`
    : skipped_bytes > 0 ? "The verification is incomplete." : "No difference was found.",
  damaged.length > 0 && ` Damaged in every copy: ${damagedRanges(damaged)}.`,
  skipped_bytes > 0 && ` ${size(skipped_bytes)} were skipped, because a copy is detached or out of date.`,
  keys_stale.length > 0 && ` The keys on ${list(keys_stale)} were not current.`);

/**
 * @param {string} name
 * @param {string} label
 */
const believeField = (name, label) => select("believe", "The copy that is right", [["", label], ...(state.volumes.get(name)?.devices ?? [])]);

/** @type {(name: string) => Action} */
export const verify = (name) => ({
  title: `Verify ${name}`,
  says: ["All copies are read and compared, while guests keep running. A large volume takes hours."],
  fields: [
    flag("repair", "Overwrite the copies that differ", "A copy that fails its checksums is always repaired."),
    believeField(name, "Decide by checksum or majority"),
    flag("detach", "Run it in the background", "Otherwise closing the page cancels it. The result goes to Events and Problems."),
  ],
  submit: "Verify",
  commands: (form) => [[
    "volume", "verify", name, form.flag("repair") && ["--repair", option("--believe", form.text("believe"))], form.flag("detach") && "--detach",
  ]],
  run: async (form) => {
    const request = { name, repair: form.flag("repair"), believe: form.flag("repair") ? form.optional("believe") : undefined };
    if (form.flag("detach")) return done(call("POST /volumes/{name}/verification", request));
    return verified(await call("POST /volumes/{name}/verify", request));
  },
});

/** @type {(name: string) => Action} */
export const zeroAgain = (name) => ({
  title: `Serve the new space of ${name} again`,
  says: [
    "Use this if the map of the zeroed chunks is damaged or may be out of date. If a device is missing, bring that back instead.",
    "Stop the guests first. Snapshots that include the new space are lost.",
  ],
  fields: select("zero", "What to zero", [
    ["unmarked", "What the map does not mark; data that guests wrote there is lost"],
    ["all", "All of the new space; everything that guests wrote there is lost"],
    ["none", "Nothing; guests may see the data of deleted volumes"],
  ]),
  submit: "Serve the new space",
  danger: true,
  confirm: name,
  commands: (form) => [["volume", "accept-older-data", name, option("--zero", form.text("zero"))]],
  run: (form) => done(call("POST /volumes/{name}/accept-rollback", { name, zero: /** @type {"unmarked" | "all" | "none"} */ (form.text("zero")) })),
});

/** @type {(name: string) => Action} */
export const cancelSanitize = (name) => ({
  title: `Cancel the SANITIZE of ${name}`,
  says: ["The volume is served again. What was erased does not come back, and guests can read the rest of the old data."],
  submit: "Serve the volume",
  danger: true,
  confirm: name,
  commands: () => [["volume", "cancel-sanitize", name]],
  run: () => done(call("POST /volumes/{name}/cancel-sanitize", { name })),
});

/** @type {(name: string) => Action} */
export const giveUpSlabs = (name) => ({
  title: `Give up the lost slabs of ${name}`,
  says: [
    "A slab whose devices or headers are lost is deleted. If only sectors of its table are damaged, it loses only the chunks that they describe.",
    "The lost chunks then read as zeroes or as older data.",
    "Every volume with chunks in them loses that data and its snapshots, and is not served until you accept its older data.",
    "Stop the guests first. If a missing device can be brought back, do that instead.",
  ],
  submit: "Give up the slabs",
  danger: true,
  confirm: name,
  commands: () => [["volume", "accept-older-data", name, "--without-lost-slabs"]],
  run: () => done(call("POST /volumes/{name}/accept-rollback", { name, without_lost_slabs: true })),
});

/** @type {(name: string) => Action} */
export const acceptOldData = (name) => ({
  title: `Accept the older data of ${name}`,
  says: [
    "A disk has reverted to an older state. If you accept it, all later writes are lost for good, and the volume is served again.",
    "Stop the guests first. If a missing device has a current copy, bring that back instead.",
  ],
  fields: believeField(name, "One that was complete"),
  submit: "Accept the older data",
  danger: true,
  confirm: name,
  commands: (form) => [["volume", "accept-older-data", name, option("--believe", form.text("believe"))]],
  run: (form) => done(call("POST /volumes/{name}/accept-rollback", { name, believe: form.optional("believe") })),
});
