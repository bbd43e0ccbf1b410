// Charts of the history that the daemon keeps.

import { h, svg } from "./dom.js";
import { moment, number, size } from "./format.js";
import { choose, here } from "./route.js";
import { redraw, use } from "./store.js";
import { card, loaded, nothing, switcher } from "./widgets.js";

const [DAY, RECENT] = ["24 hours", "15 minutes"];

/**
 * @typedef {object} Kind
 * @property {string} title
 * @property {Record<string, keyof Api["HistoryPoint"]>} lines
 * @property {(value: number) => string} text
 * @property {number} least The axis reaches at least this far.
 * @property {boolean} [isBinary]
 */

/** @type {Kind[]} */
const KINDS = [
  { title: "Operations", lines: { Read: "reads", Write: "writes", Refused: "conflicts" }, text: (it) => `${number(it)}/s`, least: 2 },
  { title: "Throughput", lines: { Read: "read_bytes", Write: "write_bytes" }, text: (it) => `${size(it)}/s`, least: 2048, isBinary: true },
  { title: "Mean latency", lines: { Read: "read_us", Write: "write_us" }, text: (it) => `${number(it / 1000)} ms`, least: 100 },
];

/** @type {number | undefined} Where the pointer is, from 0 at the left to 1 at the right. */
let pointed;

/**
 * The end of an axis, whose half is a round number too.
 * @param {number} most
 * @param {Kind} kind
 */
function top(most, { least, isBinary }) {
  const value = Math.max(most, least);
  if (isBinary) return 2 ** Math.ceil(Math.log2(value));
  const power = 10 ** Math.floor(Math.log10(value));
  return power * ([1, 2, 4, 6, 8].find((factor) => factor * power >= value) ?? 10);
}

/**
 * @param {Kind} kind
 * @param {Api["History"]} history
 */
function chart(kind, { start, step_s, points }) {
  const lines = Object.entries(kind.lines).map(([name, field]) => ({ name, values: points.map((point) => point[field]) }));
  const end = top(Math.max(...lines.flatMap((line) => line.values)), kind);
  const time = (/** @type {number} */ share) => Date.parse(start) + share * (points.length - 1) * step_s * 1000;
  const chosen = Math.round((pointed ?? 1) * (points.length - 1));
  const x = (/** @type {number} */ position) => ((100 * position) / (points.length - 1)).toFixed(2);
  const path = (/** @type {number[]} */ values) => values.map((value, at) => `${x(at)},${(100 - (100 * value) / end).toFixed(1)}`).join(" ");
  /** @param {PointerEvent & {currentTarget: Element}} event */
  const point = (event) => {
    const box = event.currentTarget.getBoundingClientRect();
    pointed = event.type === "pointerleave" ? undefined : Math.min(1, Math.max(0, (event.clientX - box.left) / box.width));
    redraw();
  };
  const peaks = lines.map(({ name, values }) => `${name} at most ${kind.text(Math.max(...values))}`).join(", ");
  return h("figure", { class: "chart" },
    h("figcaption", {}, kind.title, pointed !== undefined && h("span", { class: "quiet" }, moment(time(chosen / (points.length - 1))))),
    h("div", { class: "y" }, [1, 0.5, 0].map((share) => h("span", {}, kind.text(share * end)))),
    svg("svg", { viewBox: "0 0 100 100", preserveAspectRatio: "none", role: "img", "aria-label": peaks, onpointermove: point, onpointerleave: point },
      [0, 50, 100].map((y) => svg("line", { x1: 0, x2: 100, y1: y, y2: y })),
      lines.filter(({ name, values }) => name !== "Refused" || values.some(Boolean)).map(({ name, values }) => svg("g", { class: name.toLowerCase() },
        svg("polygon", { points: `0,100 ${path(values)} 100,100` }),
        svg("polyline", { points: path(values) }))),
      pointed !== undefined && svg("line", { class: "pointer", x1: x(chosen), x2: x(chosen), y1: 0, y2: 100 })),
    h("div", { class: "x" }, [0, 0.5, 1].map((share) =>
      h("span", {}, new Date(time(share)).toTimeString().slice(0, points.length * step_s < 300 ? 8 : 5)))),
    h("ul", { class: "legend" }, lines.map(({ name, values }) =>
      h("li", { class: name.toLowerCase() }, `${name} `, h("strong", {}, kind.text(values[chosen]))))));
}

/**
 * The I/O of a volume, of a device, or of all volumes. A daemon that has just started has only minutes to show.
 * @param {{volume?: string, device?: string}} of
 */
export function performance(of) {
  const day = use("GET /history", of, { everyMs: 60_000, stamp: "" });
  const range = here().query.get("range") ?? (day.data && day.data.points.length < 4 ? RECENT : DAY);
  const shown = range === DAY ? day : use("GET /history", { ...of, recent: true }, { everyMs: 10_000, stamp: "" });
  return card("Performance", switcher("Time", [DAY, RECENT], range, (it) => choose({ range: it })),
    loaded(shown, (history) => (history.points.length < 2
      ? nothing("The daemon has not run long enough for a chart.")
      : h("div", { class: "charts" }, KINDS.map((kind) => chart(kind, history))))));
}
