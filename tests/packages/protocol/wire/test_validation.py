"""Validation of operations."""

from typing import get_args

import pytest

from raftd.protocol.schema import operations as o
from raftd.protocol.wire import validation

JOB = o.NewJob(0, 0, 1_000, b"")


@pytest.mark.parametrize("kind", get_args(o.Operation | validation._Part))
def test_every_field_has_a_check(kind):
    assert any(check for _, _, check in validation._find_checks(kind)[1]) or kind is o.End


@pytest.mark.parametrize(
    ("operation", "field"),
    [
        (o.Put("mail", [JOB]), ""),
        (o.Put("mail", []), "jobs"),
        (o.Put("mail", [JOB], ttl_ms=-1), "ttl_ms"),
        (o.Put("mail", [JOB], copy_to=("mail",)), "copy_to"),
        (o.Put("mail", [JOB], copy_to=("-",)), "tube"),
        (o.Put("mail", [JOB] * 501, copy_to=("a",)), "jobs"),
        (o.Put("mail", [JOB], unique=o.Unique("key"), copy_to=("a",)), "unique"),
        (o.Put("mail", [o.NewJob(0, 0, 0, bytes(9 << 20))], copy_to=("a", "b")), "copy_to"),
        (o.Put("mail", [JOB, o.NewJob(0, -1, 0, b"")]), "delay_ms"),
        (o.Put("mail", [JOB, JOB], unique=o.Unique("key")), "unique"),
        (o.Release([(1, -1)]), "jobs"),
        (o.Release([(1, 1)], pri=1 << 32), "pri"),
        (o.Replay(o.Selection("dead", origin="-"), "move"), "tube"),
        (o.SetSchedule("daily", None), ""),
        (o.SetSchedule("daily", o.Plan("mail", JOB, every_ms=1)), "every_ms"),
        (o.Put("mail", [JOB], headers=(("a", "é" * 4_095),), time_limit_ms=1), ""),
        (o.Put("mail", [JOB], headers=(("a", "x" * 4_096),)), "headers"),
        (o.Put("mail", [JOB], headers=(("a" * 129, ""),)), "headers"),
        (o.Put("mail", [JOB], headers=(("a", "1"), ("a", "2"))), "headers"),
        (o.Put("mail", [JOB], headers=tuple((str(n), "") for n in range(33))), "headers"),
        (o.Put("mail", [JOB], time_limit_ms=-1), "time_limit_ms"),
        (o.SetSchedule("daily", o.Plan("mail", JOB, headers=(("", "x"),))), "headers"),
        (o.Fail([(1, 1)], traceback="x" * 4_097), "traceback"),
        (o.CancelJobs([1] * 401), "jobs"),
        (o.Put("t", [JOB], group="g" * 256), "group"),
        (o.Put("t", [JOB], parent=-1), "parent"),
        (o.Put("t", [JOB] * 2, traits=(b"t",)), "traits"),
        (o.Put("t", [JOB], traits=(b"t" * 1_000,)), "traits"),
        (o.Put("t", [o.NewJob(0, 0, 0, bytes(1 << 16))], traits=(bytes(65_537),)), "traits"),
        (o.Put("t", [JOB], unique=o.Unique("k"), parent=1), "unique"),
        (o.Put("t", [JOB], unique=o.Unique("k", max_delay_ms=1)), "max_delay"),
        (o.StoreResultRecord("t", "key", b""), "tube"),
        (o.StoreResultRecord("results;t", "", b""), "unique"),
        (o.StoreResultRecord("results;t", "key", b"", set_name="s" * 201), "set_name"),
        (o.Put("t", [JOB], link_keys=o.LinkKeys("t", ("key",))), "tube"),
        (o.Put("t", [JOB], link_keys=o.LinkKeys("results;t", ("key",), (), "ann")), "owner"),
        (o.Put("t", [JOB], link_keys=o.LinkKeys("results;t", ("a",) * 3, ("b",) * 2)), "link_keys"),
        (o.Put("t", [JOB] * 2, link_keys=o.LinkKeys("results;t", ("key",))), "link_keys"),
        (o.DeleteAndPut((1, 1), [o.Put("t", [JOB], link_keys=o.LinkKeys("t", ()))]), "puts"),
        (o.DeleteAndPut((1, 1), []), "puts"),
        (o.DeleteAndPut((1, 1), [o.Put("t", [JOB], "key")]), "puts"),
        (o.DeleteAndPut((1, 1), [o.Put("t", [JOB] * 501)] * 2), "puts"),
        (o.DeleteAndPut((1, 1), [o.Put("-", [JOB])]), "tube"),
        (o.ReportProgress([(1, 1)], 1.01), "fraction"),
        (o.ReportProgress([(1, 1)], float("nan")), "fraction"),
        (o.ReportProgress([(1, 1)], 1, "x" * 201), "text"),
        (o.Replay(o.Selection("dead"), "move", ids=(1,) * 201), "ids"),
    ],
)
def test_problem_names_the_invalid_field(operation, field):
    assert validation.find_problem(operation).partition(":")[0] == field
