"""`raftd.celery.configure`, and the warnings of a worker about its settings."""

import pickle
from functools import partial
from types import SimpleNamespace

import pytest

celery = pytest.importorskip("celery", reason="requires Celery: pip install '.[celery]'")

from kombu import Queue  # noqa: E402
from kombu.utils.url import maybe_sanitize_url  # noqa: E402

from raftd.celery import configure, settings  # noqa: E402
from raftd.cli.security.roles import describe_settings  # noqa: E402

pytestmark = pytest.mark.slow

URL, OWN_URL = "raftd://127.0.0.1:21001", "raftd://127.0.0.1:21002"
create_app = partial(celery.Celery, set_as_current=False)

OWN = {"task_acks_late": False, "broker_url": OWN_URL, "broker_transport_options": {"a": 1}}
OLD = {"CELERY_ACKS_LATE": False, "BROKER_URL": OWN_URL, "BROKER_TRANSPORT_OPTIONS": {"a": 1}}
DJANGO = {f"CELERY_{name.upper()}": value for name, value in OWN.items()}
#: Ways in which an application can set the same three settings.
SOURCES = {
    "update": lambda app: app.conf.update(OWN),
    "defaults": lambda app: app.add_defaults(OWN),
    "object": lambda app: app.config_from_object(SimpleNamespace(**OWN)),
    "old object": lambda app: app.config_from_object(SimpleNamespace(**OLD)),
    "django": lambda app: app.config_from_object(SimpleNamespace(**DJANGO), namespace="CELERY"),
}


@pytest.fixture(autouse=True)
def set_url(monkeypatch):
    monkeypatch.setenv("RAFTD_URL", URL)


def add_task(app, name="work", **options):
    def work():
        pass

    return app.task(work, name=name, shared=False, **options)


def test_defaults_are_safe_and_lazy():
    configure(app := create_app())
    task = add_task(app)
    assert not app.configured
    assert (task.acks_late, task.reject_on_worker_lost) == (True, True)
    assert app.conf.broker_url == app.backend.url == URL
    assert app.conf.worker_prefetch_multiplier == 1
    assert app.conf.broker_transport_options == {"queue_order_strategy": "round_robin"}
    assert (app.conf.task_default_queue, app.backend._namespace) == ("celery", "celery")
    assert not create_app().conf.task_acks_late


@pytest.mark.parametrize("order", ["set configure", "configure set", "configure load set"])
@pytest.mark.parametrize("is_loaded", [False, True])
@pytest.mark.parametrize("source", SOURCES)
def test_own_settings_take_precedence(source, is_loaded, order):
    steps = {
        "set": SOURCES[source],
        "configure": partial(configure, namespace="shop"),
        "load": lambda app: app.conf.finalize(),
    }
    app = create_app()
    for step in ["load"] * is_loaded + order.split():
        steps[step](app)
    conf = app.conf
    assert (conf.task_acks_late, conf.broker_url) == (False, OWN_URL)
    assert conf.broker_transport_options["a"] == 1
    assert (conf.task_reject_on_worker_lost, conf.task_default_queue) == (True, "shop")


def test_backend_follows_the_broker_unless_a_url_is_given(monkeypatch):
    configure(app := create_app(broker=f"{OWN_URL};{URL}"))
    assert app.backend.url == OWN_URL
    monkeypatch.setenv("CELERY_BROKER_URL", OWN_URL)
    configure(app := create_app(), URL)
    assert (app.conf.broker_url, app.backend.url) == (OWN_URL, URL)
    configure(app := create_app(backend="cache+memory://"))
    assert type(app.backend).__name__ == "CacheBackend"


@pytest.mark.parametrize("source", [None, "old object", "django"])
@pytest.mark.parametrize(("query", "name"), [("?user=shop&password=file", "shop"), ("", "celery")])
def test_producer_and_worker_follow_a_broker_that_is_set_late(monkeypatch, source, query, name):
    monkeypatch.setenv("RAFTD_URL", f"{URL}?user=mail&password=file")
    configure(app := create_app())
    if source:
        SOURCES[source](app)
    conf = app.conf.finalize()
    key = {"old object": "BROKER_URL", "django": "CELERY_BROKER_URL"}.get(source, "broker_url")
    conf[key] = url = f"raftd://127.0.0.1:21003{query}"
    in_producer = conf.result_backend, conf.task_default_queue, app.backend._namespace
    settings._worker_created(SimpleNamespace(app=app))
    assert in_producer == (url, name, name)
    assert (conf.result_backend, conf.task_default_queue) == (url, name)


@pytest.mark.parametrize(("given", "used"), [(None, "shop"), ("mail", "mail"), ("", "celery")])
def test_namespace_defaults_to_the_user_in_the_url(given, used):
    configure(app := create_app(), f"{URL}?user=shop&password=file", namespace=given)
    app.conf.finalize().result_backend_transport_options = {"global_keyprefix": "a"}
    assert app.conf.task_default_queue == app.conf.control_exchange == used
    assert app.backend._namespace == used
    events = "celeryev" if given == "" else f"{used}.events"
    assert app.conf.event_exchange == app.conf.event_queue_prefix == events


def test_printed_settings_select_a_queue_of_the_user(monkeypatch):
    monkeypatch.setattr(celery.Celery, "set_current", lambda app: None)
    exec(describe_settings("celery", "shop", ["orders.*"]), names := {})
    conf = names["app"].conf
    assert (conf.task_default_queue, conf.control_exchange) == ("orders.shop", "shop")


def test_invalid_arguments_are_rejected_at_once():
    with pytest.raises(ValueError, match="invalid URL"):
        configure(create_app(), "raftd://a:b")
    with pytest.raises(celery.exceptions.ImproperlyConfigured, match="invalid namespace 'a;b'"):
        configure(create_app(), namespace="a;b")


def test_task_that_an_earlier_receiver_binds_is_safe():
    task = add_task(app := create_app())
    seen = []
    app.on_after_configure.connect(lambda **options: seen.append(task.acks_late), weak=False)
    configure(app)
    app.conf.finalize()
    assert seen == [True]


@pytest.mark.parametrize("source", ["update", "old object"])
def test_spawned_pool_process_receives_the_settings(source):
    SOURCES[source](app := create_app())
    configure(app, namespace="shop")
    settings._worker_created(SimpleNamespace(app=app))
    previous = celery.current_app._get_current_object()
    copy = pickle.loads(pickle.dumps(app))
    previous.set_current()
    assert (copy.conf.task_acks_late, copy.conf.task_reject_on_worker_lost) == (False, True)
    assert (copy.backend.url, copy.backend._namespace) == (OWN_URL, "shop")


@pytest.mark.parametrize(
    ("options", "has_processes", "cause"),
    [
        ({}, True, None),
        ({"acks_late": False}, False, "task_acks_late is off for a, b, c and 1 more"),
        ({"reject_on_worker_lost": False}, True, "task_reject_on_worker_lost is off for a, b, c"),
        ({"reject_on_worker_lost": False}, False, None),
    ],
)
def test_warning_names_the_settings_and_tasks(caplog, options, has_processes, cause):
    configure(app := create_app())
    add_task(app, "safe")
    for name in "dcba":
        add_task(app, name, **options)
    settings.warn_of_unsafe_settings(app, has_processes)
    assert [f"is killed: {cause}" in text for text in caplog.messages] == [True] * bool(cause)


@pytest.mark.parametrize("source", [None, *SOURCES])
def test_worker_without_configure_acknowledges_late_unless_told_otherwise(source):
    app = create_app(broker=URL)
    if source:
        SOURCES[source](app)
    task = add_task(app)
    app.finalize()  # as a worker does before it loads the transport
    settings.apply_late_acknowledgements(app)
    for each in task, add_task(app, "later"):
        assert (each.acks_late, each.reject_on_worker_lost) == (source is None, True)
    assert not app.conf.result_backend


def test_worker_without_configure_keeps_the_options_of_a_task():
    app = create_app(broker=URL, task_annotations={"annotated": {"acks_late": False}})
    base = type("Early", (celery.Task,), {"acks_late": False})
    add_task(app, "option", acks_late=False, reject_on_worker_lost=False)
    add_task(app, "inherited", base=base)
    add_task(app, "annotated")
    add_task(app, "assigned").acks_late = False
    add_task(app, "plain")
    settings.apply_late_acknowledgements(app)
    early = {name for name, task in app.tasks.items() if not task.acks_late}
    assert early == {"option", "inherited", "annotated", "assigned"}
    assert app.tasks["option"].reject_on_worker_lost is False


def test_key_prefix_of_the_broker_is_rejected():
    app = create_app(broker=URL, broker_transport_options={"global_keyprefix": "staging"})
    with pytest.raises(ValueError, match=r"global_keyprefix .* namespace="):
        app.send_task("work")


@pytest.mark.parametrize(
    ("declared", "consumed", "remedy"),
    [
        (None, ["shop"], None),
        (None, ["mail"], None),
        (None, ["celery", "mail"], "--queues"),
        ([Queue("celery"), Queue("mail")], ["celery", "mail"], "task_queues"),
        ({"mail": {}}, ["mail"], "task_queues"),
        ([Queue("mail")], ["shop"], None),
        ([Queue("shop"), Queue("celery")], ["celery"], None),
        ([Queue("orders", alias="shop")], ["orders"], None),
    ],
)
def test_worker_warns_if_no_queue_receives_the_default_route(caplog, declared, consumed, remedy):
    configure(app := create_app(task_queues=declared), namespace="shop")
    settings.warn_of_unused_default_queue(app, consumed)
    assert [f"add it to {remedy}," in text for text in caplog.messages] == [True] * bool(remedy)


@pytest.mark.parametrize(
    "name", ["BROKER_URL", "BROKER_READ_URL", "BROKER_WRITE_URL", "RESULT_BACKEND"]
)
@pytest.mark.parametrize(
    ("value", "warns"), [("redis://:secret@old", True), (OWN_URL, False), ("django-db", False)]
)
def test_worker_warns_of_a_variable_that_replaces_raftd(caplog, monkeypatch, name, value, warns):
    monkeypatch.setenv(f"CELERY_{name}", value)
    settings.warn_of_overriding_variables(app := create_app())
    assert not caplog.messages
    configure(app)
    settings.warn_of_overriding_variables(app)
    assert getattr(app.conf, name.lower()) == value
    assert [f" CELERY_{name} " in text for text in caplog.messages] == [True] * warns
    assert "secret" not in caplog.text


def test_report_shows_a_url_with_several_ports():
    url = f"{URL},127.0.0.1:21002"
    assert maybe_sanitize_url(f"{url}?token=secret") == url  # as in Celery 5.3 to 5.5
    assert maybe_sanitize_url("redis://:secret@host/0") == "redis://:**@host/0"
    configure(app := create_app(), url)
    assert f"results:{url}" in app.bugreport()


def test_printed_settings_keep_the_default_queue_wherever_it_is_listed():
    settings = describe_settings("celery", "shop", ["mail", "celery"])
    assert settings.endswith('task_default_queue = "celery"')
