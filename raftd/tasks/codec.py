"""Convert the arguments and the result of a function to JSON and back, by its annotations."""

import builtins
import inspect
import re
from annotationlib import Format
from collections.abc import Awaitable, Callable, Coroutine, Mapping, Sequence
from functools import cached_property, lru_cache, partial
from types import FunctionType, NoneType, SimpleNamespace
from typing import Any, cast, get_args, get_origin, get_type_hints
from weakref import WeakKeyDictionary

import msgspec

from raftd.client import JobResult, ResultGone
from raftd.client.calls.arguments import TaskBody
from raftd.client.calls.attempts import current_attempt
from raftd.common.errors import UNDECODABLE
from raftd.tasks.values import traits
from raftd.tasks.values.changes import Change
from raftd.tasks.values.converter import Converter, find_converter
from raftd.tasks.values.hints import NoJsonForm, bind
from raftd.work import DeadLetter
from raftd.work.outcome import FunctionAttempt, check_value

_NEEDS_TYPES = (
    "a task needs its types at run time, so define or import this name at the top level of the "
    "module, outside of `if TYPE_CHECKING`"
)

#: The messages of msgspec that contain the value.
_QUOTED_VALUE = re.compile(r"(Invalid (?:enum )?value) .*?(?= - at `\$|$)")

_EMPTY = inspect.Signature.empty
_split_object = msgspec.json.Decoder(dict[str, msgspec.Raw]).decode
#: For the functions of steps, by the class to which they are bound.
_result_converters = WeakKeyDictionary[FunctionType, dict[type, Converter]]()


def _read_signature(function: Callable[..., object]) -> inspect.Signature:
    """Return the signature of a function whose annotations can name classes that follow it."""
    return inspect.signature(function, annotation_format=Format.FORWARDREF)


def _resolve(function: Any, annotation: object) -> Converter:
    """Return the converter for one annotation of a callable. Raises NoJsonForm."""
    while isinstance(function, partial):
        function = function.func
    owner = getattr(function, "__self__", function)
    target = inspect.unwrap(function)
    namespace = getattr(target, "__globals__", None) or vars(inspect.getmodule(target) or builtins)
    holder = SimpleNamespace(__annotations__={"": Any if annotation is _EMPTY else annotation})
    try:
        kind = get_type_hints(holder, namespace, include_extras=True)[""]
        kind = get_args(kind)[-1] if get_origin(kind) in (Awaitable, Coroutine) else kind
        return find_converter(bind(kind, owner if isinstance(owner, type) else type(owner)))
    except (NameError, AttributeError, TypeError) as error:
        problem = f"{error}; {_NEEDS_TYPES}" if isinstance(error, NameError) else error
    raise NoJsonForm(problem)


def find_result_converter(function: Callable[..., object]) -> Converter:
    """Return the converter for the result of a step's function. Raises NoJsonForm."""
    while isinstance(function, partial):
        function = function.func
    owner = getattr(function, "__self__", None)
    if not isinstance(unbound := getattr(function, "__func__", function), FunctionType):
        return _resolve_result(function)
    known = _result_converters.get(unbound) or _result_converters.setdefault(unbound, {})
    if (cls := owner if isinstance(owner, type) else type(owner)) not in known:
        known[cls] = _resolve_result(function)
    return known[cls]


def _resolve_result(function: Callable[..., object]) -> Converter:
    if isinstance(function, type):
        return _resolve(function, function)
    try:
        return _resolve(function, _read_signature(function).return_annotation)
    except ValueError:  # some built-in functions have no signature
        return find_converter(Any)


def describe_without_input(error: Exception) -> str:
    """Return the message of a failed validation, without the value that the library has quoted."""
    text = str(error)
    cause: Any = error.__cause__ if isinstance(error, msgspec.ValidationError) else None
    for each in error, cause:  # msgspec repeats the error of a model in one of its fields
        if type(each).__module__.startswith("pydantic") and hasattr(each, "errors"):
            parts = ((".".join(map(str, part["loc"])), part["msg"]) for part in each.errors())
            text = text.replace(str(each), "; ".join(": ".join(filter(None, p)) for p in parts))
    return _QUOTED_VALUE.sub(r"\1", text)


class CallCodec[R]:
    """The JSON forms of the calls of `function`, the task of `tube`."""

    def __init__(self, tube: str, function: Callable[..., object]) -> None:
        self._tube = tube
        self._function = function
        signature, fixed = _read_signature(function), getattr(function, "keywords", {})
        parameters = [each for each in signature.parameters.values() if each.name not in fixed]
        self._signature = signature.replace(parameters=parameters)  # a partial keeps its arguments
        self._find_positions = lru_cache(self._bind)  # binding is slower than encoding
        for parameter in parameters:
            if parameter.kind not in (parameter.POSITIONAL_OR_KEYWORD, parameter.KEYWORD_ONLY):
                problem = f"`{parameter}` cannot be passed by its name"
                raise TypeError(f"task {tube}: {problem}; use named parameters, a list or a dict")

    @cached_property
    def _converters(self) -> dict[str, Converter]:
        """The converter of each argument, and of the result.

        They are created late, because an annotation can name a class that follows the function.
        """
        kinds = {name: each.annotation for name, each in self._signature.parameters.items()}
        kinds["return"] = self._signature.return_annotation
        try:
            return {name: _resolve(self._function, kind) for name, kind in kinds.items()}
        except NoJsonForm as error:
            problem = self._reject("", error)
        raise problem

    def prepare(self) -> None:
        """Raise TypeError now if an annotation is not supported, before it can fail a job."""
        _ = self._converters

    def encode_arguments(self, args: Sequence[object], kwargs: Mapping[str, object]) -> TaskBody:
        """Return the body of a job. Defaults are omitted, so those of the worker apply."""
        values, fields, found = (*args, *kwargs.values()), {}, {}
        for name, position in self._find_positions(len(args), *kwargs).items():
            encode = self._converters[name].encode
            try:
                data, omitted = encode(values[position], name)
            except Exception as error:  # validators and serializers are application code
                raise self._reject(name, error) from None
            fields[name] = msgspec.Raw(data)
            if omitted:
                found[name] = omitted
        return TaskBody(msgspec.json.encode(fields), traits.encode(found))

    def _bind(self, count: int, *names: str) -> Mapping[str, int]:
        """Return the position of each argument in a call with `count` unnamed arguments."""
        named = {name: position for position, name in enumerate(names, count)}
        try:
            return self._signature.bind(*range(count), **named).arguments
        except TypeError as error:
            raise TypeError(f"task {self._tube}: {error}") from None

    def decode_arguments(self, body: bytes, omitted: bytes, skips_unknown: bool) -> dict[str, Any]:
        """Return the arguments in a body and in its traits. Raises TypeError or ValueError."""
        try:
            fields = _split_object(body)
        except UNDECODABLE as error:
            raise ValueError(f"the body is not a JSON object of arguments: {error}") from None
        if skips_unknown:
            fields = {name: fields[name] for name in fields if name in self._signature.parameters}
        values = {name: self._decode(name, bytes(raw)) for name, raw in fields.items()}
        return traits.restore_arguments(values, omitted) if omitted else values

    def _decode(self, name: str, data: bytes) -> Any:
        if name not in self._signature.parameters:
            raise TypeError(f"task {self._tube} has no argument {name!r}")
        decode = self._converters[name].decode
        try:
            return decode(data)
        except NoJsonForm as error:  # no worker of this version could read it
            raise DeadLetter(self._reject(name, error)) from None
        except Exception as error:  # validators are application code
            problem = self._reject(name, error)
        raise problem  # without the original as its context

    def _reject(self, name: str, error: Exception) -> Exception:
        if isinstance(error, NoJsonForm):
            return TypeError(f"task {self._tube} has an unsupported annotation: {error}")
        problem = describe_without_input(error)
        return ValueError(f"invalid argument {name!r} of task {self._tube}: {problem}")

    def encode_result(self, value: object) -> bytes:
        """Return the result of a job. It is empty for a task that is annotated to return None."""
        converter = self._converters["return"]
        if value is None and converter.kind is NoneType:
            return b""
        try:
            return converter.encode(value, "result")[0]
        except Exception as error:  # a retry would only repeat the effects of the task
            try:
                check_value(value)
            except TypeError as problem:
                raise DeadLetter(problem) from None
            is_fatal = not isinstance(error, Change) or error.is_fatal
            if is_fatal and converter.kind not in (Any, object):
                reason = describe_without_input(error)
                raise DeadLetter(f"the task has run, but its result is invalid: {reason}") from None
            if isinstance(attempt := current_attempt.get(), FunctionAttempt):
                attempt.drop_result("unconvertible", error)
            return b""

    @property
    def has_result(self) -> bool:
        """Whether the task can return a value other than None."""
        return self._converters["return"].kind is not NoneType

    def decode_result(self, end: JobResult) -> R:
        """Return the result of a job that is done. Raises ResultGone or ValueError."""
        job = f"job {end.id} of task {self._tube}"
        body = b"" if end.result_gone else end.body
        if not body and self.has_result:
            raise ResultGone(f"{job} is done, but {end.error or 'its worker has sent no result'}")
        try:
            return cast(R, self._converters["return"].decode(body or b"null"))
        except Exception as error:  # another version or language can have stored it
            problem = describe_without_input(error)
        raise ValueError(f"{job} is done, but its result is invalid: {problem}")
