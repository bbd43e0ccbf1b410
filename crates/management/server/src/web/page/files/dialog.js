// Everything that changes something says first what it will do, and then how it went.

import { act, look, token } from "./api.js";
import { element, fill } from "./dom.js";

const dialog = document.getElementById("dialog");

/** What the one who looks may do: `read`, `operate`, or nothing yet. */
export const visitor = { role: null, name: null };

/** Tells the page that something has changed. */
export const changed = () => dispatchEvent(new Event("ringfence-changed"));

function failure(error) {
  return element("div", { class: "failure", role: "alert" },
    element("p", {}, error.message),
    error.advice && element("p", { class: "quiet" }, error.advice));
}

/** Names the fields of a form, as they are. */
const values = (form) => Object.fromEntries(new FormData(form));

/**
 * Asks before something is done. `says`: paragraphs of what will happen; `fields`: elements of the form; `run`: what does it, with the
 * values of the fields; a text that it gives is shown at the end.
 */
export function ask({ title, says = [], fields = [], action, danger = false, run }) {
  const outcome = element("div", {});
  const cancel = element("button", { type: "button", onclick: () => dialog.close() }, "Cancel");
  const go = element("button", { type: "submit", class: danger ? "danger" : "primary" }, action);
  const form = element("form", { method: "dialog" },
    element("h2", { id: "dialog-title" }, title),
    says.map((text) => element("p", {}, text)),
    fields,
    outcome,
    element("div", { class: "buttons" }, cancel, go));
  form.addEventListener("submit", async (event) => {
    event.preventDefault();
    const chosen = values(form);
    go.disabled = true;
    fill(outcome, element("p", { class: "busy", role: "status" }, "Working…"));
    try {
      const told = await run(chosen);
      changed();
      if (typeof told !== "string") return dialog.close();
      fill(outcome, element("p", { class: "done", role: "status" }, told));
      go.remove();
      cancel.textContent = "Close";
      cancel.focus();
    } catch (error) {
      fill(outcome, failure(error));
      go.disabled = false;
    }
  });
  fill(dialog, form);
  dialog.showModal();
  // Where it is dangerous, Enter alone does nothing.
  (form.querySelector("input, select") ?? (danger ? cancel : go)).focus();
}

/** A field with its label. */
export function field(label, input, help) {
  return element("label", { class: "field" },
    element("span", {}, label), input, help && element("small", {}, help));
}

/** A button that asks first. Who may not change anything is asked for a token before that. */
export function button(label, name, open, properties = {}) {
  const start = () => (visitor.role === "operate" ? open() : signIn(open));
  return element("button", { type: "button", "data-name": name, onclick: start, ...properties }, label);
}

/** Asks for a token; `then` comes next, if the token is good for it. */
export function signIn(then) {
  ask({
    title: "Sign in",
    says: [then
      ? "This action requires a token with the role operate. To create one, run as root on the storage machine:"
      : "Your token's role decides what you can do here. To create a token, run as root on the storage machine:"],
    fields: [
      element("pre", {}, "ringfence token add YOUR-NAME --role operate"),
      field("Token", element("input", { name: "token", type: "password", required: true, autocomplete: "off" }),
        "The browser keeps the token only until you close this tab."),
    ],
    action: "Sign in",
    run: async ({ token: given }) => {
      const before = token.get();
      token.set(given.trim());
      try {
        Object.assign(visitor, await look("/visitor"));
      } catch (error) {
        if (before) token.set(before);
        else token.forget();
        throw error;
      }
      if (then && visitor.role !== "operate") return visitor.role === "read" ? "This token is read-only." : "This action requires the role operate.";
      // When this dialog has closed.
      if (then) setTimeout(then);
    },
  });
}

export { act };
