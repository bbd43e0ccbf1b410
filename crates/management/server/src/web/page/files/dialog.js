// Every change is made in a dialog. It says what will happen, shows the command line that does the same, and tells how it went.

import { accepted, actingAs, asRefusal } from "./api.js";
import { fill, focusTitle, h, update } from "./dom.js";
import { Form, flag, text } from "./form.js";
import { sentence } from "./format.js";
import { quoted } from "./shell.js";
import { changed, signIn, state } from "./store.js";
import { buttons, copyable, failure, notice } from "./widgets.js";

const ROLES = ["read", "volumes", "operate", "admin"];
const dialog = /** @type {HTMLDialogElement} */ (document.getElementById("dialog"));

// A new token or a typed secret does not stay in the page.
dialog.addEventListener("close", () => dialog.open || fill(dialog));

/** How many buttons were clicked. Only the last one may open its dialog. */
let clicks = 0;

/** @param {Api["TokenRole"]} role */
export const may = (role) => ROLES.indexOf(state.visitor?.role ?? "") >= ROLES.indexOf(role);

/**
 * Closes the dialog, because its view is gone. A new token or an invitation stays, since it cannot be shown again.
 * @param {boolean} evenIfWorking Closing cancels an upload.
 */
export function dismiss(evenIfWorking) {
  clicks += 1;
  const stays = dialog.querySelector("[role=status] .copyable") || (!evenIfWorking && dialog.querySelector("[type=submit]:disabled"));
  if (!stays) dialog.close();
}

/** @param {string} label */
const closer = (label) => h("button", { type: "button", onclick: () => dialog.close() }, label);

/**
 * @param {string} title
 * @param {...Content} content
 */
function show(title, ...content) {
  const form = h("form", {}, h("h2", { id: "dialog-title" }, title), content);
  fill(dialog, form);
  if (!dialog.open) dialog.showModal();
  // Where there is nothing to type, Enter cancels.
  /** @type {HTMLElement | null} */ (form.querySelector("input, select, textarea") ?? form.querySelector(".end button"))?.focus();
  return form;
}

/**
 * @param {string} title
 * @param {Content} outcome
 */
const tell = (title, outcome) => show(title, h("div", { role: "status" }, outcome), h("div", { class: "end" }, buttons(closer("Close"))));

/**
 * Tells how a change went whose dialog was closed meanwhile. A dialog that is open now is not taken away.
 * @param {string} title
 * @param {Content} outcome
 */
async function tellLater(title, outcome) {
  while (dialog.open) await new Promise((resolve) => dialog.addEventListener("close", resolve, { once: true }));
  tell(title, outcome);
}

/**
 * @param {Words} words
 * @returns {string[]}
 */
const flat = (words) => (Array.isArray(words) ? words.flatMap(flat) : words || words === 0 ? [String(words)] : []);

/** @param {Words} words */
export const commandLine = (words) => flat(["ringfence", actingAs.get() && ["--tenant", actingAs.get()], words]).map(quoted).join(" ");

/** @param {Action} action */
function ask({ title, says, fields, submit, danger, confirm, commands, run }) {
  const [command, outcome] = [h("div", { class: "command" }), h("div", { role: "status" })];
  const go = h("button", { type: "submit", class: danger ? "danger" : "primary" }, submit);
  const cancel = closer("Cancel");
  const form = show(title,
    says.filter(Boolean).map((paragraph) => h("p", {}, paragraph)),
    fields,
    confirm && text("confirm", `Type ${confirm} to confirm`),
    command,
    outcome,
    h("div", { class: "end" }, buttons(cancel, go)));
  const preview = () => update(command, [h("small", {}, "On the command line"), copyable(commands(new Form(form, true)).map(commandLine).join("\n"))]);
  preview();
  const forgetWarnings = () => {
    accepted.clear();
    go.textContent = submit;
  };
  forgetWarnings();
  form.oninput = () => {
    if (!go.disabled) fill(outcome);
    forgetWarnings();
    preview();
  };
  form.addEventListener("invalid", (event) => /** @type {Element} */ (event.target).closest("details")?.setAttribute("open", ""), true);
  const isShown = () => dialog.open && form.isConnected;
  /** @param {string} message */
  const progress = (message) => {
    if (!isShown()) throw new Error("it was cancelled");
    cancel.textContent = "Cancel";
    fill(outcome, notice("busy", message));
  };
  form.onsubmit = async (event) => {
    event.preventDefault();
    go.disabled = true;
    try {
      const values = new Form(form, false);
      const unchosen = form.querySelector("[data-required]:not(:has(:checked)) legend");
      if (unchosen) throw new Error(`choose at least one under "${unchosen.textContent}"`);
      if (confirm && values.text("confirm") !== confirm) throw new Error(`type ${confirm} to confirm`);
      progress("Working…");
      await values.parse();
      // The dialog may have been cancelled meanwhile.
      if (!isShown()) return;
      // A request that was sent cannot be taken back. Only an action that reports its progress can be cancelled.
      cancel.textContent = "Close";
      const result = await run(values, progress);
      if (!isShown()) return void (result && tellLater(title, result));
      if (result) tell(title, result);
      else dialog.close();
    } catch (error) {
      const refusal = asRefusal(error);
      if (!isShown()) return void tellLater(title, failure(refusal));
      if (refusal.isWarning) {
        accepted.add(refusal.message);
        go.textContent = `${submit} anyway`;
      }
      fill(outcome, refusal.isWarning ? notice("warn", sentence(refusal.message)) : failure(refusal));
      outcome.scrollIntoView({ block: "nearest" });
    } finally {
      cancel.textContent = "Cancel";
      go.disabled = false;
      // Steps that have succeeded are not repeated.
      if (isShown()) preview();
      changed();
    }
  };
}

/**
 * The fields and the behaviour of a form that asks for a token.
 * @param {HTMLFormElement} form
 * @param {Api["TokenRole"]} role
 * @param {Content} cancel
 * @param {() => void} then
 */
export function signInForm(form, role, cancel, then) {
  const outcome = h("div");
  form.append(h("div", {},
    text("token", "Token", { type: "password", help: "The browser keeps it until you close this tab." }),
    flag("stay", "Stay signed in", "The browser then stores the token for all tabs, until you sign out. Do not use this on a shared computer."),
    h("p", { class: "quiet" }, "Ask your provider for a token, or create one as root on the server:"),
    copyable(`ringfence token add YOUR-NAME --role ${role}`),
    outcome,
    h("div", { class: "end" }, buttons(cancel, h("button", { type: "submit", class: "primary" }, "Sign in")))));
  form.oninput = () => fill(outcome);
  form.onsubmit = async (event) => {
    event.preventDefault();
    try {
      const values = new Form(form, false);
      await signIn(values.text("token"), values.flag("stay"));
      then();
    } catch (error) {
      fill(outcome, failure(asRefusal(error)));
    }
  };
  return form;
}

/**
 * Asks for a token, and then continues with `action`.
 * @param {Action} [action]
 */
export function askForToken(action) {
  const role = action ? action.role ?? "operate" : "admin";
  const now = state.visitor?.name ? `Your token has the role ${state.visitor.role}.` : "";
  const form = show("Sign in", action && h("p", {}, `"${action.title}" requires a token with the role ${role}. ${now}`));
  const then = () => {
    if (action) return open(action);
    dialog.close();
    focusTitle();
  };
  signInForm(form, role, closer("Cancel"), then).querySelector("input")?.focus();
}

/** @param {Action} action */
const open = (action) => (may(action.role ?? "operate") ? ask(action) : askForToken(action));

/**
 * A button that opens the dialog of an action. The action is made at the click, from what is known then.
 * @param {string} label
 * @param {() => Action | Promise<Action>} make
 * @param {"primary" | "risky"} [kind]
 */
export function button(label, make, kind) {
  const onclick = async () => {
    const click = ++clicks;
    try {
      const action = await make();
      if (click === clicks) open(action);
    } catch (error) {
      if (click === clicks) tell(label, failure(asRefusal(error)));
    }
  };
  // It still opens the dialog that asks for another token.
  const isLocked = kind && state.visitor?.name && !may("volumes");
  return h("button", {
    type: "button", class: isLocked ? "locked" : kind, title: isLocked && "Your token can only read",
    "aria-haspopup": "dialog", "data-action": true, "data-key": label, onclick,
  }, label);
}

/**
 * Stops an action whose object is no longer what its dialog has described. A dialog may be open for hours.
 * @param {boolean} isSame
 * @param {string} what
 */
export function unchanged(isSame, what) {
  if (!isSame) throw new Error(`${what} has changed since this dialog was opened, so nothing was done; close the dialog, and look again`);
}

/**
 * Waits for a request whose answer the dialog need not show.
 * @param {Promise<unknown>} request
 */
export const done = async (request) => void await request;
