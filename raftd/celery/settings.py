"""The recommended settings, and the warnings of a worker whose settings can lose or strand tasks.

`configure` replaces Celery's own defaults, which every other source of settings precedes. Defaults
that are added with `app.add_defaults` would instead precede those of `config_from_object`.
"""

import logging
import os
import re
from collections.abc import Collection, Mapping
from functools import partial
from weakref import WeakKeyDictionary

from celery import Celery, Task, signals
from celery.app.annotations import resolve_all
from celery.app.defaults import _TO_OLD_KEY, DEFAULTS
from celery.app.utils import Settings
from celery.exceptions import ImproperlyConfigured
from celery.worker import WorkController

from raftd.protocol.connection.url import parse_addresses, url_or_default
from raftd.protocol.connection.url_parameters import SCHEME, SECURE_SCHEME, parse_parameters

log = logging.getLogger("raftd.celery")

#: The default of the result backend's option `namespace`. It is a setting of its own, because the
#: application can replace the dictionary of those options.
NAMESPACE_SETTING = "raftd_namespace"
#: A namespace is part of a tube name. With a semicolon, it could match the grants of another one.
_NAMESPACE = re.compile(r"[A-Za-z0-9_.-]{1,100}")
#: The settings without which a killed task is lost. A worker applies them even without `configure`.
_ACKNOWLEDGEMENTS = {"task_acks_late": True, "task_reject_on_worker_lost": True}
#: The settings that contain the namespace, and the text that follows it.
_SUFFIXES = {
    **dict.fromkeys(("task_default_queue", "control_exchange", NAMESPACE_SETTING), ""),
    **dict.fromkeys(("event_exchange", "event_queue_prefix"), ".events"),
}
#: The environment variables that Celery prefers to all settings.
_URL_VARIABLES = (
    "CELERY_BROKER_URL",
    "CELERY_BROKER_READ_URL",
    "CELERY_BROKER_WRITE_URL",
    "CELERY_RESULT_BACKEND",
)
#: Maximum number of tasks that the warning names for each setting.
_MAX_NAMES = 3

#: The arguments of the last call of `configure` for each application.
_arguments: WeakKeyDictionary[Celery, tuple[str | None, str | None]] = WeakKeyDictionary()


def configure(app: Celery, url: str | None = None, *, namespace: str | None = None) -> None:
    """Make raftd the broker and result backend of `app`, with settings that lose no task.

    The application's own settings take precedence, whether it sets them before or after this call.
    The configuration is not loaded early, and no connection is opened.

    `url` defaults to the application's broker if that is raftd, then to $RAFTD_URL, and then to the
    local node. `namespace` is the name of a user with the role `celery`. It names the default
    queue, the results, and the exchanges for events and remote control. It defaults to the `user`
    in the URL; without a namespace, or with "", Celery's default names apply. Pass "" to keep the
    names of an application that already has tasks or results in the cluster.

    Raises ValueError for an invalid `url`, and ImproperlyConfigured for an invalid `namespace`.
    """
    if url is not None:
        parse_addresses(url)
        parse_parameters(url)
    if namespace not in (None, ""):
        check_namespace(namespace)
    _arguments[app] = url, namespace

    def apply_early() -> dict[str, object]:
        _apply(app)
        return {}

    # This runs now or with the first load, before any receiver of the signal can bind a task.
    app.add_defaults(apply_early)
    app.on_after_configure.connect(_configuration_loaded)  # `config_from_object` can load again


def check_namespace(namespace: object) -> str:
    """Return a valid namespace. Raises ImproperlyConfigured."""
    if not (isinstance(namespace, str) and _NAMESPACE.fullmatch(namespace)):
        raise ImproperlyConfigured(
            f"invalid namespace {namespace!r}: must be 1 to 100 letters, digits, periods, hyphens "
            "or underscores"
        )
    return namespace


def _configuration_loaded(sender: Celery, **_: object) -> None:
    if sender in _arguments:
        _apply(sender)


class _Defaults(dict[str, object]):
    """Celery's defaults. Some are computed at each read, because the broker can be set later."""

    def __getitem__(self, key: str) -> object:
        value = super().__getitem__(key)
        return value() if isinstance(value, partial) else value


def _apply(app: Celery) -> dict[str, str]:
    """Load the configuration, and replace its defaults. Return the key of each setting."""
    conf, (url, namespace) = app.conf.finalize(), _arguments[app]

    def find_url() -> str:
        return url_or_default(url or _find_broker(conf))

    def find_name(setting: str) -> object:
        name = parse_parameters(find_url()).get("user") if namespace is None else namespace
        return name + _SUFFIXES[setting] if name else DEFAULTS.get(setting)

    settings = {
        **_ACKNOWLEDGEMENTS,
        "worker_prefetch_multiplier": 1,
        "broker_url": url_or_default(url),
        "result_backend": partial(find_url),
        **{setting: partial(find_name, setting) for setting in _SUFFIXES},
    }
    if isinstance(options := conf.broker_transport_options, dict):
        options.setdefault("queue_order_strategy", "round_robin")
    return _replace_defaults(conf, settings)


def _replace_defaults(conf: Settings, settings: Mapping[str, object]) -> dict[str, str]:
    """Return the key of each setting."""
    conf.maps[-1] = conf.defaults[-1] = defaults = _Defaults(conf.maps[-1])
    # If the application uses the names of Celery 3, so do the defaults.
    keys = {name: name if name in defaults else _TO_OLD_KEY.get(name, name) for name in settings}
    defaults.update({keys[name]: value for name, value in settings.items()})
    return keys


def _find_broker(conf: Settings) -> str | None:
    """Return the first URL of the broker, or None unless the broker is raftd."""
    urls = conf.broker_url or ""
    url = urls.partition(";")[0] if isinstance(urls, str) else urls[0]
    return url if url.startswith((SCHEME, SECURE_SCHEME)) else None


def _worker_created(sender: WorkController, **_: object) -> None:
    """Store the settings as changes, because a spawned pool process receives no defaults."""
    if (app := sender.app) in _arguments:
        app.conf.update({key: app.conf[name] for name, key in _apply(app).items()})


signals.worker_init.connect(_worker_created)


def apply_late_acknowledgements(app: Celery) -> None:
    """Make a starting worker keep a killed task, unless the application has chosen otherwise."""
    keys = _replace_defaults(app.conf.finalize(), _ACKNOWLEDGEMENTS)
    app.conf.update({key: app.conf[name] for name, key in keys.items()})  # for spawned processes
    for name in keys:
        attribute = name.removeprefix("task_")
        for task in app.tasks.values():
            if _is_copied_from_settings(task, attribute):
                setattr(type(task), attribute, app.conf[name])


def _is_copied_from_settings(task: Task, attribute: str) -> bool:
    """Return whether an attribute of a task has its value from the settings, not from an option.

    Celery has bound the tasks before it loads the transport. `Task.bind` marks a class with
    `__bound__`, and then adds the attributes that the class lacks, so their order tells them apart.
    """
    names = next(list(vars(kind)) for kind in type(task).__mro__ if attribute in vars(kind))
    is_annotated = any(attribute in each for each in resolve_all(task.app.annotations, task))
    return "__bound__" in names[: names.index(attribute)] and not is_annotated


def warn_of_unsafe_settings(app: Celery, has_processes: bool) -> None:
    """Log one warning if a worker can lose tasks. `has_processes` is true for the prefork pool."""
    tasks = {name: task for name, task in app.tasks.items() if not name.startswith("celery.")}
    unsafe = {
        "task_acks_late": [name for name, task in tasks.items() if not task.acks_late],
        "task_reject_on_worker_lost": [
            name
            for name, task in tasks.items()
            if has_processes and not task.reject_on_worker_lost
            if not getattr(task, "retry_on_worker_lost", False)  # from Celery 5.7
        ],
    }
    causes = [f"{setting} is off for {_list(names)}" for setting, names in unsafe.items() if names]
    if app.conf.worker_deduplicate_successful_tasks:
        causes.append("worker_deduplicate_successful_tasks can skip the callback of a chord")
    if causes:
        log.warning(
            "this worker can lose tasks if one of its processes is killed: %s. Remove your own "
            "values of these settings (see `raftd docs celery`)",
            "; ".join(causes),
        )


def warn_of_overriding_variables(app: Celery) -> None:
    """Log a warning for each environment variable that replaces raftd after `configure`.

    A backend without a URL, such as `django-db`, is probably intended. The warning omits the URL,
    which can contain a password.
    """
    if app not in _arguments:
        return
    for name in _URL_VARIABLES:
        url = os.environ.get(name, "")
        if "://" in url and not url.startswith((SCHEME, SECURE_SCHEME)):
            log.warning(
                "the environment variable %s overrides raftd.celery.configure with a URL that is "
                "not raftd's; unset it in all programs, or move the URL to the application's "
                "settings to keep it",
                name,
            )


def warn_of_unused_default_queue(app: Celery, consumed: Collection[str]) -> None:
    """Log a warning if no worker seems to receive the tasks that have no route.

    `consumed` has the names of this worker's queues. Other workers can serve the other queues of
    the application, but a list with `celery` probably dates from before the namespace.
    """
    default, former = app.conf.task_default_queue, DEFAULTS["task_default_queue"]
    declared = app.amqp.Queues(app.conf.task_queues)
    if default in consumed or default in declared.aliases:
        return
    if default not in declared or (former in consumed and former not in declared):
        log.warning(
            "tasks without a route go to the queue %r, which is not among the queues of this "
            "worker (%s); add it to %s, or set task_default_queue",
            default,
            _list(consumed),
            "--queues" if default in declared else "task_queues",
        )


def _list(names: Collection[str]) -> str:
    text = ", ".join(sorted(names)[:_MAX_NAMES])
    return text if len(names) <= _MAX_NAMES else f"{text} and {len(names) - _MAX_NAMES:,} more"
