"""Test control messages of Celery that exceed the size of a job."""

import pytest

celery = pytest.importorskip("celery", reason="requires Celery: pip install '.[celery]'")

from raftd.celery import remote_control  # noqa: E402

pytestmark = pytest.mark.slow

LARGE = "x" * (2 << 20)


@pytest.fixture
def mailbox(node_url):
    """Yield the mailbox of a worker, and its connection."""
    with celery.Celery(broker=node_url, set_as_current=False) as app, app.connection() as link:
        mailbox = app.control.mailbox(link)
        mailbox.get_queue("other")(link).declare()
        mailbox.reply_queue(link).declare()
        yield mailbox


def test_worker_starts_although_its_hello_is_too_large(mailbox, monkeypatch, caplog):
    monkeypatch.setattr(remote_control, "_send_hello", lambda *_: mailbox.abcast("a", {"b": LARGE}))
    assert remote_control._try_hello(None, None) == {}
    assert "could not ask other workers" in caplog.text


def test_reply_that_is_too_large_is_replaced_by_an_error(mailbox, monkeypatch, caplog):
    node = mailbox.Node("other", channel=mailbox.connection.default_channel)
    place = mailbox.reply_exchange.name, mailbox.oid
    remote_control._try_reply(node, {"other": LARGE}, *place, ticket="1")
    (reply,) = mailbox._collect("1", limit=1, timeout=10)
    assert reply["other"]["error"].startswith("TooLarge")
    monkeypatch.setattr(remote_control, "_send_hello", lambda *_: reply)
    assert remote_control._try_hello(None, None) == reply
    assert "could not get the revoked tasks of 'other'" in caplog.text
