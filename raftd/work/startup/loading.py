"""Import a worker's functions, applications and lifespan. A wrong name raises UsageError."""

import os
import sys
from collections.abc import Mapping, Sequence
from contextlib import AbstractAsyncContextManager, AbstractContextManager, suppress
from dataclasses import dataclass, field
from fnmatch import fnmatchcase
from operator import attrgetter

import click

from raftd.work.integrations.django_support import import_with_setup
from raftd.work.options import JobFunction
from raftd.work.startup.application import WorkerApplication
from raftd.work.startup.lifespans import Lifespan

#: The MODULE:NAME of the function or of the applications for each tube, or pattern of tubes.
Assignments = Mapping[str, Sequence[str]]


@dataclass
class Program:
    """The objects that a command line names."""

    functions: dict[str, JobFunction] = field(default_factory=dict)
    #: Whether each application has a task among the `functions`.
    applications: dict[WorkerApplication, bool] = field(default_factory=dict)


def is_pattern(tube: str) -> bool:
    """Return whether `tube` has a wildcard, which no name of a tube can contain."""
    return not set(tube).isdisjoint("*?[")


def load_program(assignments: Assignments) -> Program:
    program = Program()
    for tube, names in assignments.items():
        objects = {name: load_object(name) for name in names}
        if applications := _find_applications(tube, objects):
            tasks = _select_tasks(tube, applications)
            selected = {application for application, _ in tasks.values()}
            for application in applications.values():
                is_selected = program.applications.get(application) or application in selected
                program.applications[application] = is_selected
            handlers = {name: handler for name, (_, handler) in tasks.items()}
            program.functions = handlers | program.functions
        else:
            program.functions[tube] = _check_function(tube, names[0], objects[names[0]])
    return program


def _find_applications(tube: str, objects: dict[str, object]) -> dict[str, WorkerApplication]:
    """Return the `objects` if they are all applications. Only these can share an assignment."""
    found = {name: item for name, item in objects.items() if isinstance(item, WorkerApplication)}
    if len(objects) > 1 and len(found) < len(objects):
        raise click.UsageError(
            f"tube {tube!r} has several functions; use TUBE=MODULE:FUNCTION to give each function "
            "its own tube"
        )
    return found


def _check_function(tube: str, name: str, found: object) -> JobFunction:
    if isinstance(getattr(found, "app", None), WorkerApplication):
        raise click.UsageError(
            f"{name!r} is a task; name its application instead, and select tasks with --tube"
        )
    if not callable(found):
        raise click.UsageError(f"{name!r} is not a function")
    if is_pattern(tube):
        raise click.UsageError(f"the pattern {tube!r} can only select the tasks of an application")
    return found


def _select_tasks(
    pattern: str, applications: dict[str, WorkerApplication]
) -> dict[str, tuple[WorkerApplication, JobFunction]]:
    """Return the tasks whose tubes match, or all tasks if the command line names no tube."""
    tasks: dict[str, tuple[WorkerApplication, JobFunction]] = {}
    for name, application in applications.items():
        for tube, handler in _list_handlers(name, application).items():
            if tasks.setdefault(tube, (application, handler))[0] is not application:
                raise click.UsageError(f"two applications have a task for tube {tube!r}")
    if pattern == "default":
        return tasks
    if selected := {tube: task for tube, task in tasks.items() if fnmatchcase(tube, pattern)}:
        return selected
    names, tubes = " and ".join(map(repr, applications)), ", ".join(sorted(tasks))
    verb, owner = ("has", "its") if len(applications) == 1 else ("have", "their")
    raise click.UsageError(
        f"{names} {verb} no task for tube {pattern!r}; {owner} tubes are {tubes}"
    )


def _list_handlers(name: str, application: WorkerApplication) -> dict[str, JobFunction]:
    try:
        handlers = application.list_handlers()
    except TypeError as error:  # a mistake in a declaration, which the message locates
        raise click.UsageError(f"cannot load {name!r}: {error}") from None
    if not handlers:
        raise click.UsageError(f"{name!r} has no tasks; import the modules that declare them")
    return handlers


def load_lifespan(name: str) -> Lifespan[object]:
    """Import a context manager, or a function that returns one."""
    found = load_object(name)
    if isinstance(found, AbstractAsyncContextManager | AbstractContextManager):
        return lambda: found
    if not callable(found):
        raise click.UsageError(f"--lifespan {name!r} is neither a function nor a context manager")
    return found


def load_object(name: str) -> object:
    module, colon, path = name.partition(":")
    if not (module and colon and path):
        raise click.UsageError(
            f"invalid function {name!r}: expected MODULE:FUNCTION, such as tasks:send_mail"
        )
    with suppress(FileNotFoundError):  # the directory can have been removed
        sys.path.insert(0, os.getcwd())  # for imports after a function has called `os.chdir`
    sys.path.insert(0, "")
    try:
        imported = import_with_setup(module)
    except ModuleNotFoundError as error:
        raise click.UsageError(f"cannot import {name!r}: no module named {error.name!r}") from None
    try:
        return attrgetter(path)(imported)
    except AttributeError as error:
        if error.name not in path.split("."):  # a lazy import or a property has failed
            raise
        raise click.UsageError(f"cannot load function {name!r}: {error}") from None
