// The sign-in form.

import { signIn, state, update } from "./app.js";
import { errorText, field } from "./parts.js";
import { h } from "./h.js";

const input = { token: "", user: "", password: "", problem: "", isBusy: false };

export function signInView() {
  const { takes_passwords: takesPasswords, cluster } = state.session;
  const change = (name) => (value) => {
    input[name] = value;
    update();
  };
  const canSubmit = !input.isBusy && (input.token || (input.user && input.password));
  return h(
    "form",
    { key: "sign-in", class: "sign-in", onsubmit: submit },
    h("h1", {}, `Sign in to ${cluster}`),
    state.signedOut && errorText(state.signedOut),
    h(
      "p",
      { class: "quiet" },
      "Use a token from an operator (",
      h("code", {}, "raftd token create"),
      takesPasswords ? "), or your name and password." : "). Passwords are only accepted over TLS.",
    ),
    field({
      name: "token",
      label: "Token",
      kind: "password",
      autocomplete: "off",
      created: (node) => node.focus(),
      value: input.token,
      oninput: change("token"),
    }),
    takesPasswords && [
      field({
        name: "user",
        label: "Name",
        autocomplete: "username",
        value: input.user,
        oninput: change("user"),
      }),
      field({
        name: "password",
        label: "Password",
        kind: "password",
        autocomplete: "current-password",
        value: input.password,
        oninput: change("password"),
      }),
    ],
    field({
      name: "read-only",
      label: "Read-only: allow no changes until I sign in again",
      kind: "checkbox",
      value: state.wantsReadOnly,
      oninput: (isChecked) => (state.wantsReadOnly = isChecked),
    }),
    input.problem && errorText(input.problem),
    h(
      "p",
      { class: "buttons" },
      h("button", { type: "submit", class: "main", disabled: !canSubmit }, "Sign in"),
    ),
  );
}

function authorization({ token, user, password }) {
  // A browser cannot send other characters in a header.
  if (/[^!-~]/.test(token.trim())) {
    throw new Error("The token has invalid characters. Paste it without quotes or spaces.");
  }
  if (token) return `Bearer ${token.trim()}`;
  const bytes = new TextEncoder().encode(`${user}:${password}`);
  return `Basic ${btoa(String.fromCharCode(...bytes))}`;
}

async function submit(event) {
  event.preventDefault();
  input.isBusy = true;
  input.problem = "";
  update();
  try {
    await signIn(authorization(input));
    input.token = input.password = "";
  } catch (problem) {
    const isInvalid = problem.status === 401;
    input.problem = isInvalid ? "Invalid, expired or revoked credentials." : problem.message;
  }
  input.isBusy = false;
  update();
}
