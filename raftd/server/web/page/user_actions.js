// Revoking a token, and the commands for the other changes to users.

import { openDialog } from "./actions.js";
import { call, path } from "./api.js";
import { canOperate } from "./app.js";
import { h } from "./h.js";
import { button, command } from "./parts.js";

export function userButtons({ name, tokens }) {
  const revokeButton = (token) => (
    button(`Revoke ${token.name} …`, () => askRevoke(name, token.name), {
      key: token.name,
      class: "dangerous",
    })
  );
  return h(
    "span",
    { class: "buttons wrap" },
    button("Change …", () => explainChanges(name)),
    canOperate() && tokens.map(revokeButton),
  );
}

function askRevoke(user, token) {
  openDialog({
    title: `Revoke the token ${token} of ${user}?`,
    text: "Clients and browsers that use it are logged out. Other credentials stay valid.",
    verb: "Revoke token",
    isDangerous: true,
    act: async () => {
      await call("DELETE", path("v1", "users", user, "tokens", token));
      return `Revoked the token ${token} of ${user}.`;
    },
  });
}

// The name of a user has no characters that a shell would interpret.
function explainChanges(user) {
  openDialog({
    title: `Change user ${user}`,
    text: [
      ["Grant a right:", command(`raftd grant ${user} RIGHT TUBES`)],
      ["Revoke a right:", command(`raftd revoke ${user} RIGHT TUBES`)],
      ["Create a token:", command(`raftd token create ${user} NAME`)],
      ["Set a password:", command(`raftd user passwd ${user}`)],
      ["Set a quota:", command(`raftd user quota ${user} --jobs PER_SECOND`)],
      ["Remove the user:", command(`raftd user remove ${user}`)],
    ],
  });
}

export function explainAddUser() {
  openDialog({
    title: "Add a user",
    text: [command("raftd user add NAME --role ROLE"), "The option --help lists the roles."],
  });
}
