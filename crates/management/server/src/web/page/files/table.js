// A table with search, filters, sorting and pages. What is chosen is in the URL.

import { h } from "./dom.js";
import { number } from "./format.js";
import { choose, here } from "./route.js";
import { buttons, nothing, quiet, switcher } from "./widgets.js";

const PAGE_ROWS = 50;
const ALL = "All";
const collator = new Intl.Collator("en", { numeric: true });

/**
 * @param {string | number} a
 * @param {string | number} b
 */
const compare = (a, b) => (typeof a === "number" && typeof b === "number" ? a - b : collator.compare(String(a), String(b)));

/**
 * Rows are sorted by `sortedBy`, or else the first column, until another is chosen. If that column cannot be sorted, they keep their order.
 * @template Row
 * @param {Table<Row>} table
 */
export function table({ name, rows, key, columns, text, filters, actions, empty, sortedBy = "" }) {
  if (rows.length === 0) return nothing(empty);
  const { query } = here();
  const [search, filter, chosenSort, page] = ["search", "filter", "sort", "page"].map((what) => query.get(`${name}.${what}`) ?? "");
  const sort = chosenSort || sortedBy;
  const label = name.replaceAll("-", " ");
  /**
   * @param {string} what
   * @param {string} value
   */
  const set = (what, value) => choose({ [`${name}.page`]: "", [`${name}.${what}`]: value });

  const words = search.toLowerCase().split(/\s+/).filter(Boolean);
  const [filterName, passes] = Object.entries(filters ?? {}).find(([title]) => title === filter) ?? [ALL, () => true];
  const found = rows.filter((row) => passes(row) && words.every((word) => text?.(row).toLowerCase().includes(word) ?? true));
  const sorted = columns.find(({ title }) => title === sort.replace(/^-/, "")) ?? columns[0];
  const direction = sort.startsWith("-") ? -1 : 1;
  const { by } = sorted;
  if (by) found.sort((a, b) => direction * compare(by(a), by(b)));
  const last = Math.max(0, Math.ceil(found.length / PAGE_ROWS) - 1);
  const shown = Math.min(Math.max(0, parseInt(page) || 0), last);
  const first = shown * PAGE_ROWS;

  /** @param {Column<Row>} column */
  const nextSort = (column) => ((column === sorted ? direction > 0 : column.greatestFirst) ? "-" : "") + column.title;
  /** @param {Column<Row>} column */
  const header = (column) => h("th", {
    scope: "col",
    class: column.numeric && "numeric",
    "aria-sort": column === sorted && Boolean(by) && (direction > 0 ? "ascending" : "descending"),
  }, column.by
    ? h("button", { type: "button", onclick: () => set("sort", nextSort(column)) }, column.title)
    : column.title);
  /** @param {Row} row */
  const line = (row) => h("tr", { "data-key": key(row) },
    columns.map((column) => h("td", { class: column.numeric && "numeric", "data-title": column.title }, column.cell(row))),
    actions && h("td", { class: "actions" }, buttons(actions(row))));

  return h("div", { class: "table", "data-key": name },
    (filters || (text && (rows.length > 5 || search))) && h("div", { class: "tools" },
      text && h("input", {
        type: "search", value: search, placeholder: `Search ${label}`, "aria-label": `Search ${label}`,
        oninput: (event) => set("search", event.target.value),
      }),
      filters && switcher(`Filter ${label}`, [ALL, ...Object.keys(filters)], filterName, (it) => set("filter", it === ALL ? "" : it))),
    found.length === 0 ? nothing("Nothing matches.") : h("table", { "aria-label": label },
      h("thead", {}, h("tr", {}, columns.map(header), actions && h("th", { scope: "col" }, h("span", { class: "unseen" }, "Actions")))),
      h("tbody", {}, found.slice(first, first + PAGE_ROWS).map(line))),
    last > 0 && h("div", { class: "pages" },
      quiet(`${number(first + 1)} to ${number(Math.min(found.length, first + PAGE_ROWS))} of ${number(found.length)}`),
      buttons(
        h("button", { type: "button", disabled: shown === 0, onclick: () => set("page", String(shown - 1)) }, "Previous"),
        h("button", { type: "button", disabled: shown === last, onclick: () => set("page", String(shown + 1)) }, "Next"))));
}
