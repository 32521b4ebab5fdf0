// Running the user's actions, with or without a dialog. An action cannot start again while it
// runs, and its error is always shown.

import { mustSignIn, showMessage, state, update } from "./app.js";
import { explainProblem } from "./invalid_input.js";

// The ids of the actions in progress.
const running = new Set();

export const isRunning = (id) => running.has(id);

// Run `act`, and show the message that it returns. `description` begins its error message.
// `showProblem` can display an error elsewhere, and returns whether it did.
export async function runAction(description, act, { id = description, showProblem } = {}) {
  if (running.has(id)) return;
  running.add(id);
  update();
  try {
    const message = await act();
    if (message) showMessage(message);
  } catch (problem) {
    if (problem.status === 401 || !showProblem?.(problem)) {
      problem.message = `${description}: ${problem.message}`;
      showMessage(problem);
    }
  }
  running.delete(id);
  if (!mustSignIn()) state.view.reload?.();
  update();
}

// An action can end between the clicks of a double click, or while Enter is held down. The next
// event would then reach a button that the user has not seen, such as "Resume" after "Pause".
export function ignoreRepeat(event) {
  const isRepeat = event.detail > 1 || (event.repeat && event.key === "Enter");
  const control = event.target.closest?.("button, .button, dialog input");
  if (isRepeat && control && !control.closest(".pager, .toasts, .field.check")) {
    event.preventDefault();
    event.stopPropagation();
  }
}

// -- dialogs ------------------------------------------------------------------------------------

// The element that had the focus before the dialog opened.
let opener = null;

// Open a dialog. `fields`: [{ name, label, ... }]. `act` receives their values and the dialog, and
// returns a message. An action with many steps (`hasSteps`) updates `progress`, and ends after a
// step if `isStopped`. `closeText` replaces "Cancel". The dialog's `id` is random.
export function openDialog(dialog) {
  const fields = dialog.fields ?? [];
  opener ??= document.activeElement;
  state.dialog = {
    id: crypto.getRandomValues(new Uint32Array(4)).join("-"),
    values: Object.fromEntries(fields.map(({ name, value = "" }) => [name, value])),
    problem: "",
    isBusy: false,
    ...dialog,
  };
  update();
}

// A dialog cannot be closed during its action, because that would not cancel the action.
export function closeDialog() {
  if (!state.dialog?.isBusy) state.dialog = null;
  else if (state.dialog.hasSteps) state.dialog.isStopped = true;
  update();
}

export function submitDialog() {
  const dialog = state.dialog;
  const act = async () => {
    Object.assign(dialog, { isBusy: true, isStopped: false, problem: "" });
    try {
      const message = await dialog.act(dialog.values, dialog);
      if (state.dialog === dialog) state.dialog = null; // `act` can open the next dialog
      return message;
    } finally {
      dialog.isBusy = false;
    }
  };
  const showProblem = (problem) => {
    dialog.problem = explainProblem(problem, dialog.fields ?? []);
    return state.dialog === dialog; // the user may have gone to another view
  };
  runAction(dialog.title.replace(/\?$/, ""), act, { id: dialog.id, showProblem });
}

// Return the focus if a dialog has closed. Call this after drawing.
export function restoreFocus() {
  if (state.dialog || !opener) return;
  (opener.isConnected ? opener : document.getElementById("main")).focus({ preventScroll: true });
  opener = null;
}
