// The fields of dialogs, and their values.

import { h } from "./dom.js";
import { exactSize, parseSize } from "./format.js";

/** More names than this are typed. Choices with a description, such as disks, are always listed. */
const CHOICES_MAX = 24;

/** @typedef {{help?: Content, example?: string, value?: string | number | null, optional?: boolean}} Options */
/** @typedef {string | [value: string, label: string, help?: string]} Choice */

/** @param {Choice} choice */
const spelled = (choice) => (typeof choice === "string" ? [choice, choice] : choice);

/**
 * @param {string} label
 * @param {Element} input
 * @param {Options} options
 */
const labelled = (label, input, { help, optional }) => h("label", { class: "field" },
  h("span", {}, label, optional && h("small", {}, " optional")), input, help && h("small", {}, help));

/**
 * @param {string} name
 * @param {string} label
 * @param {Options & {type?: string, offers?: Choice[], isList?: boolean}} options In a list, an offer is added to what is there.
 */
export function text(name, label, options = {}) {
  const { example, value, optional, type = "text", offers, isList } = options;
  const input = h("input", {
    name, type, value, placeholder: example, required: !optional, min: type === "number" && 0,
    autocomplete: type === "password" && name !== "token" ? "new-password" : "off", autocapitalize: "off", spellcheck: "false",
  });
  /** @param {Choice} choice */
  const offer = (choice) => h("button", {
    type: "button",
    onclick: () => {
      const others = isList ? input.value.split(", ").filter((it) => it && it !== spelled(choice)[0]) : [];
      input.value = [...others, spelled(choice)[0]].join(", ");
      input.dispatchEvent(new Event("input", { bubbles: true }));
    },
  }, spelled(choice)[1], spelled(choice)[2] && h("small", {}, spelled(choice)[2]));
  return [labelled(label, input, options), offers && h("div", { class: "offers" }, offers.map(offer))];
}

/**
 * @param {string} name
 * @param {string} label
 * @param {Options} options
 */
export const amount = (name, label, options = {}) => text(name, label, { ...options, type: "number" });

/**
 * Several lines.
 * @param {string} name
 * @param {string} label
 * @param {Options} options
 */
export const lines = (name, label, options = {}) => labelled(label,
  h("textarea", { name, rows: 3, placeholder: options.example, required: !options.optional, spellcheck: "false" }, options.value), options);

/**
 * @param {string} name
 * @param {string} label
 * @param {Choice[]} choices
 * @param {Options} options
 */
export const select = (name, label, choices, options = {}) => labelled(label,
  h("select", { name }, choices.map(spelled).map(([value, title]) => h("option", { value, selected: value === String(options.value) }, title))),
  options);

/**
 * @param {string} name
 * @param {string} label
 * @param {string} [help]
 */
export const flag = (name, label, help, value = "yes", checked = false) =>
  h("label", { class: "flag" }, h("input", { type: "checkbox", name, value, checked }), h("span", {}, label, help && h("small", {}, help)));

/**
 * Any number of the choices.
 * @param {string} name
 * @param {string} label
 * @param {Choice[]} choices
 * @param {Options & {chosen?: string[]}} options
 */
export function several(name, label, choices, options = {}) {
  const { chosen = [], help, optional } = options;
  if (choices.length > CHOICES_MAX && typeof choices[0] === "string") {
    return text(name, label, { optional, value: chosen.join(", "), example: choices[0], help: [help, " Separate the names with commas."] });
  }
  return h("fieldset", { "data-required": !optional && name },
    h("legend", {}, label, optional && h("small", {}, " optional")),
    choices.map(spelled).map(([value, title, about]) => flag(name, title, about, value, chosen.includes(value))),
    choices.length === 0 && h("small", {}, "There is nothing to choose."),
    help && h("small", {}, help));
}

/**
 * Fields that most people leave alone.
 * @param {...Content} fields
 */
export const advanced = (...fields) => h("details", {}, h("summary", {}, "More options"), fields);

/** The values of a dialog's fields. */
export class Form {
  /**
   * @param {HTMLFormElement} element
   * @param {boolean} isPreview Its values are for the command line while somebody types. Nothing is refused then, and a name
   *   in capitals stands for a required value that is missing.
   */
  constructor(element, isPreview) {
    this.element = element;
    this.data = new FormData(element);
    this.isPreview = isPreview;
  }

  /** @param {string} name */
  text(name) {
    const value = this.data.get(name) ?? "";
    const isMissing = this.isPreview && this.element.querySelector(`[name="${name}"]:required`);
    return (typeof value === "string" ? value.trim() : value.name) || (isMissing ? name.toUpperCase() : "");
  }

  /** @param {string} name */
  optional(name) {
    return this.text(name) || undefined;
  }

  /** @param {string} name */
  flag(name) {
    return this.data.has(name);
  }

  /** @param {string} name */
  number(name) {
    return this.data.get(name) ? Number(this.data.get(name)) : undefined;
  }

  /** @param {string} name */
  list(name) {
    const names = this.data.getAll(name).flatMap((value) => String(value).split(/[\s,]+/)).filter(Boolean);
    const isRequired = this.element.querySelector(`[data-required="${name}"], [name="${name}"]:required`);
    return names.length === 0 && isRequired && this.isPreview ? [name.toUpperCase()] : names;
  }

  /** @param {string} name */
  lines(name) {
    return this.text(name).split("\n").map((line) => line.trim()).filter(Boolean);
  }

  /**
   * Bytes, or 0 if the field is empty.
   * @param {string} name
   */
  size(name) {
    const bytes = this.text(name) ? parseSize(this.text(name)) : 0;
    if (bytes === undefined) throw new Error(`"${this.text(name)}" is not a size; write a number and a unit, like 500M, 100G or 1.5T`);
    return bytes;
  }

  /**
   * The same for the command line.
   * @param {string} name
   */
  sizeWord(name) {
    const bytes = parseSize(this.text(name));
    return bytes ? exactSize(bytes) : this.text(name) && name.toUpperCase();
  }

  /**
   * Seconds, from `90s`, `1h30m`, `30d` or `2w`.
   * @param {string} name
   */
  seconds(name) {
    if (!this.text(name)) return undefined;
    if (!/^(\d+[smhdw])+$/.test(this.text(name))) throw new Error(`"${this.text(name)}" is not a time; write it like 90s, 10m, 12h or 30d`);
    const parts = [...this.text(name).matchAll(/(\d+)(\w)/g)];
    return parts.reduce((sum, [, number, unit]) => sum + Number(number) * [1, 60, 3600, 86_400, 604_800]["smhdw".indexOf(unit)], 0);
  }

  /** @param {string} name */
  file(name) {
    return /** @type {File} */ (this.data.get(name));
  }
}

/**
 * An option of the command line, if it has a value.
 * @param {string} name
 * @param {string | number | string[] | null | undefined} value
 */
export function option(name, value) {
  const word = String(value ?? "");
  return word !== "" && [name, word];
}
