// The parts that views are made of.

import { h } from "./dom.js";
import { sentence } from "./format.js";
import { href } from "./route.js";

/** @type {Record<Exclude<Tone, "bad">, string[]>} A state that is not listed is bad. */
const TONES = {
  good: ["good", "ok", "online", "active", "standby", "member", "attached", "current", "done", "primary", "replica"],
  busy: ["resync", "running", "filling", "evacuating", "stale"],
  warn: ["warning", "degraded", "paused", "suspect", "moved", "unavailable"],
  quiet: ["evacuated", "unknown", "cancelled", "unused", "queued"],
};

/**
 * @param {Content} text
 * @param {Tone} tone
 */
export const badge = (text, tone = "quiet") => h("span", { class: `badge ${tone}` }, text);

/** @param {string} word */
export const toneOf = (word) => /** @type {Tone} */ (Object.entries(TONES).find(([, words]) => words.includes(word))?.[0] ?? "bad");

/**
 * A state of the API in its colour.
 * @param {string} word
 */
export const stateOf = (word) => h("span", { class: `state ${toneOf(word)}` }, word.replaceAll("-", " "));

/**
 * @param {Content} text
 * @param {...string} parts
 */
export const link = (text, ...parts) => h("a", { href: href(...parts) }, text);

/**
 * A link that looks like a button.
 * @param {string} text
 * @param {...string} parts
 */
export const linkButton = (text, ...parts) => h("a", { class: "button", href: href(...parts) }, text);

/**
 * Links to objects of one kind.
 * @param {string} kind
 * @param {string[]} names
 */
export const links = (kind, names) => names.map((name, position) => [position > 0 && ", ", link(name, kind, name)]);

/** @param {...Content} content */
export const quiet = (...content) => h("span", { class: "quiet" }, content);

/** @param {...Content} content */
export const buttons = (...content) => h("div", { class: "buttons" }, content);

/**
 * The top of a view.
 * @param {string} title
 * @param {Content} about
 * @param {...Content} actions
 */
export function heading(title, about, ...actions) {
  document.title = `${title} – ringfence`;
  return h("div", { class: "heading" },
    h("div", {}, h("h1", { tabindex: -1 }, title), h("p", { class: "about" }, about)),
    buttons(actions));
}

/**
 * @param {string} title
 * @param {Content} actions
 * @param {...Content} content
 */
export const card = (title, actions, ...content) =>
  h("section", { class: "card", "data-key": title }, h("div", { class: "top" }, h("h2", {}, title), buttons(actions)), content);

/**
 * @param {Tone} tone
 * @param {...Content} content
 */
export const notice = (tone, ...content) => h("div", { class: `notice ${tone}` }, content);

/** @param {...Content} content */
export const nothing = (...content) => h("div", { class: "nothing" }, content);

/**
 * Names with their values. Those without a value are left out.
 * @param {Record<string, Content>} values
 */
export const facts = (values) => h("dl", { class: "facts" }, Object.entries(values)
  .filter(([, value]) => value || value === 0)
  .map(([name, value]) => h("div", {}, h("dt", {}, name), h("dd", {}, value))));

/**
 * How full something is.
 * @param {number} used
 * @param {number} total
 * @param {string} label
 */
export function meter(used, total, label) {
  const percent = total > 0 ? Math.min(100, Math.round((100 * used) / total)) : 0;
  return h("div", { class: "meter", role: "img", "aria-label": `${label}: ${percent}%` }, h("i", { style: `width: ${percent}%` }));
}

/**
 * Text to paste somewhere else.
 * @param {string} text
 */
export function copyable(text) {
  /** @param {{currentTarget: HTMLElement}} event */
  const copy = async ({ currentTarget: button }) => {
    getSelection()?.selectAllChildren(/** @type {Node} */ (button.previousSibling));
    try {
      await navigator.clipboard.writeText(text);
      button.textContent = "Copied";
    } catch {
      button.textContent = "Press Ctrl+C";
    }
  };
  return h("div", { class: "copyable" }, h("pre", {}, text), h("button", { type: "button", onclick: copy }, "Copy"));
}

/** @param {import("./api.js").Refusal} error */
export const failure = (error) => h("div", { class: "notice bad", role: "alert" },
  h("p", {}, sentence(error.message)),
  error.advice && h("p", {}, sentence(error.advice)));

/**
 * Draws an answer once it is there.
 * @template T
 * @param {{data?: T, error?: import("./api.js").Refusal}} resource
 * @param {(data: T) => Content} draw
 */
export function loaded({ data, error }, draw) {
  if (error) return failure(error);
  return data === undefined ? h("p", { class: "loading quiet" }, "Loading…") : draw(data);
}

/**
 * The parts of an object's page. The first is the default.
 * @param {string[]} parts the URL of the object
 * @param {string | undefined} chosen
 * @param {Record<string, (() => Content) | false>} all
 */
export function tabs(parts, chosen, all) {
  const shown = Object.entries(all).flatMap(([title, draw]) => (draw ? [{ title, draw, part: title.toLowerCase() }] : []));
  const current = shown.find(({ part }) => part === chosen) ?? shown[0];
  return [
    h("nav", { class: "tabs", "aria-label": "Parts of this page" }, shown.map((tab) =>
      h("a", { href: href(...parts, tab.part), "aria-current": tab === current && "page" }, tab.title))),
    current.draw(),
  ];
}

/**
 * One of several choices.
 * @param {string} label
 * @param {string[]} choices
 * @param {string} current
 * @param {(choice: string) => void} chosen
 */
export const switcher = (label, choices, current, chosen) =>
  h("div", { class: "switcher", role: "group", "aria-label": label }, choices.map((choice) =>
    h("button", { type: "button", "aria-pressed": String(choice === current), onclick: () => chosen(choice) }, choice)));

/**
 * Things to do in order. The first that is not done is the current one.
 * @param {{title: string, about: string, done: boolean, action: Content}[]} all
 */
export function steps(all) {
  const current = all.find((step) => !step.done);
  return h("ol", { class: "steps" }, all.map((step) =>
    h("li", { class: step.done && "done", "aria-current": step === current && "step" },
      h("div", {}, h("strong", {}, step.title), h("p", { class: "quiet" }, step.about)),
      step.done ? badge("done", "good") : buttons(step.action))));
}
