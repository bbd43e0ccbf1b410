// A drawing of the pool: the servers and the witness side by side with their devices, the links above them, and the copies of volumes below.

import { h, svg } from "../dom.js";
import { count, list, number, size } from "../format.js";
import { toneOf } from "../widgets.js";
import { copiesOf, isDead } from "./volumes.js";

/**
 * @typedef {object} Box A server, the witness, or the disks that all servers share.
 * @property {string} name
 * @property {string} about
 * @property {string} state
 * @property {Api["Device"][]} devices
 * @property {boolean} isServing
 * @property {boolean} isLinked
 * @property {string[]} links the states of its links
 * @property {Verdict} [ifLost]
 */

/** @typedef {{tone: Tone, brief: string, says: string[]}} Verdict What the loss of a part would do. */

const [COLUMN, GAP, PAD, LEFT] = [156, 22, 12, 12];
const [GUESTS_Y, BUS_Y, BOX_Y, DEVICE_Y, DEVICE_HEIGHT, ROW] = [8, 84, 112, 190, 82, 32];
const BOX_BOTTOM = DEVICE_Y + DEVICE_HEIGHT + PAD;
const GROUPS_MAX = 10;

/**
 * @param {number} x
 * @param {number} y
 * @param {string} text
 */
const label = (x, y, text, kind = "", most = 22) => svg("text", { x, y, class: kind }, text.length > most ? `${text.slice(0, most - 1)}…` : text);

/**
 * The volumes by the devices that their copies are on, the failed ones and then the largest group first.
 * @param {Api["VolumeSummary"][]} volumes
 */
function groups(volumes) {
  /** @type {Map<string, Api["VolumeSummary"][]>} */
  const all = new Map();
  for (const volume of volumes.filter((it) => it.devices.length > 0)) {
    const key = `${isDead(volume)} ${copiesOf(volume)} ${volume.devices.toSorted()}`;
    all.get(key)?.push(volume) ?? all.set(key, [volume]);
  }
  return [...all.values()].sort((a, b) => Number(isDead(b[0])) - Number(isDead(a[0])) || b.length - a.length || a[0].name.localeCompare(b[0].name));
}

/** @param {Api["VolumeSummary"][]} group */
function caption(group) {
  const which = group.length > 2 ? `${number(group.length)} volumes` : list(group.map((it) => it.name));
  return `${isDead(group[0]) ? "Out of service" : copiesOf(group[0])}: ${which}`;
}

/**
 * @param {Api["Device"]} device
 * @param {number} x
 * @param {Verdict | undefined} ifLost
 */
function drawDevice({ name, state, role, size_bytes, used_bytes }, x, ifLost) {
  const width = COLUMN - PAD;
  return svg("g", { class: "device" },
    svg("title", {}, [name, ...ifLost?.says ?? []].join("\n")),
    svg("rect", { x, y: DEVICE_Y, width, height: DEVICE_HEIGHT, rx: 8, class: state === "online" ? "" : toneOf(state) }),
    label(x + 10, DEVICE_Y + 21, name, "strong", 16),
    label(x + 10, DEVICE_Y + 39, state === "online" ? (role === "witness" ? "keys only" : size(size_bytes)) : state, state === "online" ? "quiet" : toneOf(state)),
    role === "data" && [
      svg("rect", { x: x + 10, y: DEVICE_Y + 47, width: width - 20, height: 5, rx: 2.5, class: "track" }),
      svg("rect", { x: x + 10, y: DEVICE_Y + 47, width: (width - 20) * Math.min(1, used_bytes / Math.max(1, size_bytes)), height: 5, rx: 2.5, class: "fill" }),
    ],
    ifLost && label(x + 10, DEVICE_Y + 71, ifLost.brief, ifLost.tone));
}

/**
 * @param {Box[]} boxes
 * @param {Api["VolumeSummary"][]} volumes
 * @param {string} guests
 * @param {(device: Api["Device"]) => Verdict | undefined} ifLost
 */
export function picture(boxes, volumes, guests, ifLost) {
  let right = LEFT;
  /** @type {Map<string, number>} The middle of each device. */
  const middles = new Map();
  const placed = boxes.map((box) => {
    const [x, width] = [right, Math.max(1.3, box.devices.length) * COLUMN + PAD];
    right += width + GAP;
    box.devices.forEach((device, position) => middles.set(device.name, x + (PAD + COLUMN) / 2 + position * COLUMN));
    return { box, x, width, middle: x + width / 2 };
  });
  const linked = placed.filter(({ box }) => box.isLinked);
  const last = linked.at(-1);
  const busEnd = last ? last.middle + 10 * Math.max(0, last.box.links.length - 1) : 0;
  const serving = placed.find(({ box }) => box.isServing) ?? placed[0];
  const all = groups(volumes);
  const shown = all.slice(0, GROUPS_MAX);
  const rowY = (/** @type {number} */ row) => BOX_BOTTOM + 26 + row * ROW;
  const letters = Math.max(all.length > GROUPS_MAX ? 24 : 0, ...shown.map((group) => Math.min(42, caption(group).length)));
  const [width, height] = [right + letters * 7.5, rowY(shown.length + Number(all.length > GROUPS_MAX)) - 8];

  /** @type {(group: Api["VolumeSummary"][], row: number) => Content} */
  const drawGroup = (group, row) => {
    const { devices, mirrors } = group[0];
    const xs = devices.flatMap((name) => middles.get(name) ?? []);
    const tone = isDead(group[0]) ? "bad" : group.some((it) => it.health !== "good") ? "warn" : mirrors > 1 ? "busy" : "quiet";
    return svg("g", { class: `copies ${tone}` },
      svg("line", { x1: Math.max(LEFT, ...xs), x2: right - GAP, y1: rowY(row), y2: rowY(row), class: "guide" }),
      xs.length > 1 && svg("line", { x1: Math.min(...xs), x2: Math.max(...xs), y1: rowY(row), y2: rowY(row) }),
      xs.map((cx) => svg("circle", { cx, cy: rowY(row), r: 7 })),
      label(right - GAP + 10, rowY(row) + 4, caption(group), tone === "bad" ? tone : "", 42));
  };

  return h("div", { class: "picture", tabindex: 0, role: "img", "aria-label": "The servers, their devices and the copies of the volumes. The table below has the same facts." },
    // It shrinks to fit while its text can be read, and then scrolls.
    svg("svg", { viewBox: `0 0 ${width} ${height}`, width, height, style: `min-width: ${Math.round(0.72 * width)}px` },
      [...middles.values()].map((x) => shown.length > 0 && svg("line", { x1: x, x2: x, y1: BOX_BOTTOM, y2: rowY(shown.length - 1), class: "guide" })),
      svg("line", { x1: serving.middle - 30, x2: serving.middle - 30, y1: GUESTS_Y + 40, y2: BOX_Y, class: "busy" }),
      svg("rect", { x: serving.x, y: GUESTS_Y, width: serving.width, height: 40, rx: 20 }),
      label(serving.middle, GUESTS_Y + 25, guests, "middle", serving.width / 7.5),
      linked.length > 1 && [
        svg("line", { x1: linked[0].middle, x2: busEnd, y1: BUS_Y, y2: BUS_Y, class: "quiet" }),
        linked.map(({ box, middle }) => (box.links.length > 0 ? box.links : ["unknown"]).map((state, position) =>
          svg("line", { x1: middle + position * 10, x2: middle + position * 10, y1: BUS_Y, y2: BOX_Y, class: `link ${toneOf(state)}` }))),
        label(busEnd + 14, BUS_Y + 4, "links", "quiet"),
      ],
      placed.map(({ box, x, width }) => svg("g", { class: "box" },
        svg("rect", { x, y: BOX_Y, width, height: BOX_BOTTOM - BOX_Y, rx: 12, class: toneOf(box.state) === "bad" ? "bad" : "machine" }),
        label(x + PAD, BOX_Y + 25, box.name, "strong", width / 9),
        label(x + PAD, BOX_Y + 44, box.about, toneOf(box.state) === "bad" ? "bad" : "quiet", width / 7),
        box.ifLost && label(x + PAD, BOX_Y + 63, box.ifLost.brief, box.ifLost.tone, width / 7),
        box.devices.map((device, position) => drawDevice(device, x + PAD + position * COLUMN, ifLost(device))))),
      shown.map(drawGroup),
      all.length > GROUPS_MAX && label(right - GAP + 10, rowY(GROUPS_MAX) + 4, `and ${count(all.slice(GROUPS_MAX).flat().length, "more volume")}`, "quiet", 42)));
}
