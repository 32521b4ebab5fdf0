"""OpenTelemetry spans for puts and for the processing of jobs, by the messaging conventions.

A program that has configured tracing has imported OpenTelemetry. Other programs never import it
through this module, even if it is installed.
"""

import re
import sys
from collections.abc import Callable
from functools import cache
from importlib import import_module
from types import ModuleType
from typing import Any

from msgspec.structs import asdict, replace
lazy from opentelemetry.trace import Span, Tracer

from raftd.client.calls.base import Call
from raftd.client.errors import describe_error
from raftd.client.results import JobView
from raftd.client.verdicts import Snooze
from raftd.protocol.schema import operations
from raftd.protocol.schema import replies as r
from raftd.protocol.wire.validation import find_problem

#: The key of the job that is being processed, in OpenTelemetry's context.
_CURRENT_JOB = "raftd-job"
#: The start of the context keys that suppress instrumentation. The API appends a random suffix.
_SUPPRESSION_KEY = "suppress_instrumentation"
#: The generated parts of a tube name: a UUID, or the owner of a private Celery mailbox.
_GENERATED = re.compile(
    r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}|(?<=\.)[0-9a-f]{8}(?=\..*pidbox$)"
)
#: The tracer of each provider.
_tracers: dict[object, Tracer] = {}


def may_trace() -> bool:
    """Return whether the program has imported OpenTelemetry."""
    return "opentelemetry.trace" in sys.modules


@cache
def _import(name: str) -> ModuleType:
    """Return a module of OpenTelemetry. An import statement in each call would be slower."""
    return import_module(f"opentelemetry.{name}")


def _find_tracer() -> Tracer | None:
    """Return the tracer, or None without a provider or an active trace, or if it is suppressed."""
    if not may_trace():
        return None
    trace = _import("trace")
    provider = trace.get_tracer_provider()
    is_default = type(provider) in (trace.ProxyTracerProvider, trace.NoOpTracerProvider)
    if is_default and not trace.get_current_span().get_span_context().is_valid:
        return None
    context = _import("context").get_current()
    if any(
        context[key] and key.startswith(_SUPPRESSION_KEY) for key in context if type(key) is str
    ):
        return None
    if provider not in _tracers:
        _tracers[provider] = provider.get_tracer("raftd")
    return _tracers[provider]


def current_headers() -> dict[str, str]:
    """Return the headers that propagate the current trace, or an empty dict."""
    headers: dict[str, str] = {}
    if _find_tracer() is not None:
        from opentelemetry import propagate

        propagate.inject(headers)
    return headers


def _describe(operation: str, tube: str | None) -> tuple[str, dict[str, str | int]]:
    """Return the name and the attributes of a span. Tracing systems group spans by their names."""
    attributes: dict[str, str | int] = {
        "messaging.system": "raftd",
        "messaging.operation.name": operation,
        "messaging.operation.type": operation,
    }
    if tube is None:
        return operation, attributes
    attributes["messaging.destination.name"] = tube
    if (template := _GENERATED.sub("{id}", tube)) != tube:
        attributes["messaging.destination.template"] = template
    return f"{operation} {template}", attributes


def _record_error(span: Span, error: BaseException) -> None:
    from opentelemetry.trace import StatusCode

    span.set_attribute("error.type", type(error).__qualname__)
    span.set_status(StatusCode.ERROR, describe_error(error))
    span.record_exception(error)


class _TracedPut[T](Call[T], frozen=True, kw_only=True):
    """A put whose span ends with the call."""

    span: Any  # a struct evaluates its annotations, which would import OpenTelemetry

    def parse(self, reply: object) -> T:
        if self.is_background and reply == r.UnchangedJobs([]):  # the real reply arrives later
            return super().parse(reply)
        try:
            if isinstance(reply, r.InsertedMany) and reply.count == 1:
                self.span.set_attribute("messaging.message.id", str(reply.first))
            return super().parse(reply)
        except Exception as error:  # recorded and raised again
            _record_error(self.span, error)
            raise
        finally:
            self.span.end()

    def interrupted(self) -> None:
        self.span.end()


def trace_put[T](call: Call[T]) -> Call[T]:
    """Start a producer span for the new jobs of a call, and add its context to their headers."""
    if (tracer := _find_tracer()) is None:
        return call
    from opentelemetry import propagate, trace

    operation = call.operation
    if isinstance(operation, operations.Checkpoint) and operation.child is not None:
        puts = [operation.child]
    else:
        assert isinstance(operation, operations.Put | operations.DeleteAndPut)
        puts = [operation] if isinstance(operation, operations.Put) else operation.puts
    has_one_tube = all(put.tube == puts[0].tube for put in puts)
    name, attributes = _describe("send", puts[0].tube if has_one_tube else None)
    if (count := sum(len(put.jobs) for put in puts)) > 1:
        attributes["messaging.batch.message_count"] = count
    span = tracer.start_span(name, None, trace.SpanKind.PRODUCER, attributes)
    context: dict[str, str] = {}
    propagate.inject(context, trace.set_span_in_context(span))
    fields = asdict(call)
    if isinstance(operation, operations.Put):
        fields.update(operation=_add_headers(operation, context))
    elif isinstance(operation, operations.Checkpoint):
        fields.update(operation=replace(operation, child=_add_headers(puts[0], context)))
    else:
        traced = [_add_headers(put, context) for put in puts]
        fields.update(operation=replace(operation, puts=traced))
    return _TracedPut(**fields, span=span)


def _add_headers(put: operations.Put, context: dict[str, str]) -> operations.Put:
    """Add as many headers of a trace context as fit. The program's own headers take precedence."""
    own = dict(put.headers)
    if "traceparent" in own:
        return put
    for name, value in context.items():
        if name not in own:
            longer = replace(put, headers=(*put.headers, (name, value)))
            put = put if find_problem(longer) else longer
    return put


class ProcessSpan:
    """A context manager that runs its block in a consumer span for `job`.

    The span links to the span of the put, which is also the parent of the first run. A run after a
    failure or a snooze can be hours later, so it is not part of that trace. Nested blocks for the
    same job share a span.
    """

    __slots__ = ("_detach", "_job", "_span")

    def __init__(self, job: JobView) -> None:
        self._job = job
        self._span: Span | None = None

    def __enter__(self) -> None:
        if (tracer := _find_tracer()) is None:
            return
        from opentelemetry import context, propagate, trace

        job = self._job
        if context.get_value(_CURRENT_JOB) == job.key:
            return
        ambient = trace.get_current_span()
        parent = propagate.extract(job.headers)
        producer = trace.get_current_span(parent).get_span_context()
        links = [producer]
        if job.attempts or job.reserves > 1 or not producer.is_valid:
            parent = trace.set_span_in_context(ambient, parent)
        else:
            links.append(ambient.get_span_context())
        name, attributes = _describe("process", job.tube)
        self._span = tracer.start_span(
            name,
            parent,
            trace.SpanKind.CONSUMER,
            attributes
            | {"messaging.message.id": str(job.id), "messaging.raftd.attempts": job.attempts},
            [trace.Link(link) for link in links if link.is_valid],
        )
        current = trace.set_span_in_context(self._span, parent)
        token = context.attach(context.set_value(_CURRENT_JOB, job.key, current))
        self._detach: Callable[[], None] = lambda: context.detach(token)

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        span, self._span = self._span, None
        if span is None:
            return
        self._detach()
        if getattr(self._job, "timed_out", False) and not isinstance(error, Exception):
            error = TimeoutError("the time limit of the job was exceeded")
        if isinstance(error, Exception) and not isinstance(error, Snooze):
            _record_error(span, error)
        span.end()
