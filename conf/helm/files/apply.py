"""Apply the users and policies of the values, and remove those that have left them.

An *item* is a user, a grant, a denial, a quota or a policy. The *history* lists, for each item that
the chart has applied, the revisions that have set it and the values that they have replaced. A
revision that finds later revisions there is a rollback, and undoes them.

setup.py stores the history. Each node also runs this file when it starts, because a cluster that
has lost all volumes has no users, and gives all rights to every certificate.

The image can have another version than the chart, so this file uses only what 0.8.0 has.
"""

import json
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, Literal

import yaml

from raftd.cli.security.user_file import read_users
from raftd.client import RaftdError

#: The values of items by names such as "user shop", "grant shop put mail" and "policy mail".
Items = dict[str, Any]
#: For each item, pairs of a revision and the former value, which is None if the item was new.
History = dict[str, list[tuple[int, Any]]]
Prune = bool | Literal["applied"]

#: Helm keeps this many revisions by default.
MAX_REVISIONS = 10
#: Applying a file fails if another pod makes the same change at the same time.
MAX_ATTEMPTS = 3
#: The exit status of a dry run that has found changes.
HAS_CHANGES = 2
STDIN = "/dev/stdin"


class CommandFailed(SystemExit):
    """A `raftd` command has failed. The script exits with its message, unless it tries again."""


def raftd(*arguments: object, input: object = None) -> str:
    """Run a command with `input` as JSON, and return its output. Raises CommandFailed."""
    command = ["raftd", *map(str, arguments)]
    result = subprocess.run(command, input=json.dumps(input), capture_output=True, text=True)
    if result.returncode and not (result.returncode == HAS_CHANGES and "--dry-run" in arguments):
        raise CommandFailed(result.stderr.strip() or f"raftd exited with {result.returncode}")
    if arguments[1] == "apply" and "--dry-run" not in arguments:
        print(result.stdout + result.stderr, end="")
    return result.stdout


def name_grant(user: str, right: str, tubes: str, is_denied: bool) -> str:
    return f"{'deny' if is_denied else 'grant'} {user} {right} {tubes}"


class Values:
    """The users and policies in the files of the chart's ConfigMap."""

    def __init__(self, directory: Path) -> None:
        self._users_path = directory / "users.json"
        self.users = json.loads(self._users_path.read_text())
        self.policies = json.loads((directory / "policies.json").read_text())

    def list_items(self) -> Items:
        items = {f"policy {tube}": each for tube, each in self.policies.items() if each is not None}
        try:
            users = read_users(str(self._users_path))
        except RaftdError as error:
            sys.exit(str(error))
        for name, user in users.items():
            assert user is not None
            items[f"user {name}"] = True
            for grant in user.grants:
                items[name_grant(name, grant.right, grant.tubes, grant.is_denied)] = True
            if user.quota is not None:
                items[f"quota {name}"] = self.users[name]["quota"]
        return items


class Cluster:
    """The running nodes. `options` make a command connect to them with all rights."""

    def __init__(self, *options: object) -> None:
        self._options = [*options, "--timeout", 60]

    def list_users(self) -> list[Any]:
        return list(json.loads(raftd("user", "list", "--json", *self._options)))

    def list_items(self) -> Items:
        policies = yaml.safe_load(raftd("tube", "show", *self._options)) or {}
        items = {f"policy {tube}": policy for tube, policy in policies.items()}
        for user in self.list_users():
            name = user["name"]
            items[f"user {name}"] = True
            for grant in user["grants"]:
                items[name_grant(name, grant["right"], grant["tubes"], grant["is_denied"])] = True
            if quota := {key: limit for key, limit in user["quota"].items() if limit}:
                items[f"quota {name}"] = quota
        return items

    def apply(self, values: Values, changes: Items, prunes_all: bool = False) -> None:
        """Apply the values, and give other items the values in `changes`. None removes an item."""
        users, policies, revoked = dict(values.users), dict(values.policies), []
        for item, value in changes.items():
            kind, name, *grant = item.split(" ")
            if kind == "policy":
                policies.setdefault(name, value)
            elif f"user {name}" in changes:
                users[name] = None
            elif kind == "quota":
                users[name] = users.get(name, {}) | {"quota": value or {}}
            else:
                revoked.append((kind == "deny", name, grant))
        prune = ["--prune"] * prunes_all
        if prunes_all and not policies:
            policies = {"default": None}  # the command rejects an empty file
        if policies:  # an invalid policy must not leave the users changed
            raftd("tube", "apply", STDIN, "--dry-run", *prune, *self._options, input=policies)
        # The chart's operator has only a certificate, which the check for a lockout does not count.
        self._apply_file("user", users, *prune, "--force")
        for is_denied, name, (right, tubes) in sorted(revoked):  # a denial protects until the end
            raftd("revoke", name, right, tubes, "--force", *["--deny"] * is_denied, *self._options)
            print(f"revoked: {name_grant(name, right, tubes, is_denied)}")
        if policies:
            self._apply_file("tube", policies, *prune)

    def _apply_file(self, kind: str, document: object, *options: str) -> None:
        for attempts_left in reversed(range(MAX_ATTEMPTS)):
            try:
                raftd(kind, "apply", STDIN, *options, *self._options, input=document)
                return
            except CommandFailed:
                if not attempts_left:
                    raise


def find_changes(history: History, wanted: Items, revision: int, prune: Prune) -> Items:
    """Return the new value of each item that the chart has applied, but that is not `wanted`."""
    changes: Items = {}
    for item, steps in history.items():
        undone = [before for number, before in steps if number > revision]
        if item in wanted:
            continue
        if prune and len(undone) < len(steps):
            changes[item] = None
        elif undone and undone[0] is not True:  # a rollback adds only the rights in its values
            changes[item] = undone[0]
    return changes


def add_steps(history: History, wanted: Items, current: Items, revision: int) -> History:
    """Return the history with the values that this revision will replace."""
    history = dict(history)
    for item, value in wanted.items():
        steps = history.get(item, [])
        earlier = [step for step in steps if step[0] <= revision]
        undone = steps[len(earlier) :]
        before = undone[0][1] if undone else current.get(item)
        if not earlier or (earlier[-1][0] < revision and before != value):
            earlier = [*earlier[:1], *earlier[1:][-MAX_REVISIONS:], (revision, before)]
        history[item] = earlier + undone
    return history


def apply_revision(
    cluster: Cluster,
    values: Values,
    revision: int,
    prune: Prune,
    history: History,
    save: Callable[[History], None],
) -> None:
    """Apply the values of a revision. `save` is also called first, in case the rest fails."""
    wanted, current = values.list_items(), cluster.list_items()
    history = add_steps(history, wanted, current, revision)
    save(history)
    changes = {} if prune is True else find_changes(history, wanted, revision, prune)
    cluster.apply(values, _select_needed(changes, current), prunes_all=prune is True)
    kept = {
        item: [step for step in steps if step[0] <= revision]
        for item, steps in history.items()
        if item in wanted or not prune
    }
    save({item: steps for item, steps in kept.items() if steps})


def _select_needed(changes: Items, current: Items) -> Items:
    """Omit the changes that have been made, and the quotas of users who no longer exist."""
    return {
        item: value
        for item, value in changes.items()
        if value != current.get(item)
        if item.startswith("policy ") or f"user {item.split(' ')[1]}" in current
    }


def fill_empty_cluster(cluster: Cluster, directory: Path) -> None:
    """Wait for the cluster, and apply the values if it has no users. This ends with the pod."""
    while True:
        try:
            if cluster.list_users():
                return
            break
        except CommandFailed:
            time.sleep(2)  # the node is starting, or has no quorum
    print("the cluster has no users: applying the values of the chart")
    cluster.apply(Values(directory), {})


if __name__ == "__main__":
    fill_empty_cluster(Cluster(*sys.argv[1:]), Path(__file__).parent)
