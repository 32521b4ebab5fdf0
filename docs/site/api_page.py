"""A Sphinx extension for `docs/reference/python-api.rst`.

Autodoc renders this page twice: as HTML for the site, and as `python-api.md` for `raftd docs` and
git hosts. Other pages link to the Markdown file, whose headings are the names of the objects.
"""

import inspect
import re
from contextlib import suppress
from types import SimpleNamespace, UnionType
from typing import Any, get_type_hints

from docutils import nodes
from msgspec import NODEFAULT, Struct, structs
from sphinx import addnodes
from sphinx.application import Sphinx
from sphinx.environment import BuildEnvironment
from sphinx.pycode import ModuleAnalyzer
from sphinx.util import typing as sphinx_typing
from sphinx.util.inspect import stringify_signature

import raftd.client
from raftd.cli.docs import make_anchor
from raftd.client import JobOptions, errors
from raftd.tasks import Child, Signal, Task, UsingOptions

PAGE = "docs/reference/python-api"
_EXCEPTIONS = [name for name in dir(errors) if name in raftd.client.__all__] + ["TaskFailed"]
#: The name of an exception in a sentence, as in "Raises NotFound."
_EXCEPTION = re.compile(rf"(?<![`\w.])({'|'.join(_EXCEPTIONS)})(?![`\w])")

# -- content ------------------------------------------------------------------------------------


def prepare_tasks(app: Sphinx) -> None:
    """Provide two facts about `Task` that autodoc cannot find."""
    # The descriptor of `must_be_awaited` hides that the method is a coroutine function.
    for kind, name in (Task, "put"), (Task, "spawn"), (Signal, "send"), (Child, "result"):
        setattr(kind, name, getattr(kind, name))
    # A TypedDict does not record its bases, which have the comments of its inherited keys.
    comments = ModuleAnalyzer.for_module(UsingOptions.__module__).find_attr_docs()
    for (_, key), text in ModuleAnalyzer.for_module(JobOptions.__module__).find_attr_docs().items():
        if key in UsingOptions.__annotations__:
            comments.setdefault((UsingOptions.__name__, key), text)


def skip_member(app: Sphinx, kind: str, name: str, member: Any, *details: object) -> bool | None:
    """Omit conversions from wire formats, and the methods of other packages."""
    function = getattr(member, "fget", member)
    if not inspect.isroutine(function):
        return None
    is_own = (getattr(function, "__module__", None) or "").startswith("raftd.")
    return True if not is_own or name.startswith("from_") else None


def edit_docstring(
    app: Sphinx, kind: str, name: str, value: Any, options: object, lines: list[str]
) -> None:
    """Link the exceptions in a docstring, and name the bases of an exception."""
    if isinstance(value, UnionType):
        lines.clear()  # the docstring of all unions
    lines[:] = [_EXCEPTION.sub(r"`\1`", line) for line in lines]
    # A parameter such as `parent` must not become a link to the method with its name.
    with suppress(TypeError, ValueError):  # some objects have no signature
        for parameter in inspect.signature(value).parameters:
            lines[:] = [line.replace(f"`{parameter}`", f"``{parameter}``") for line in lines]
    if kind == "exception":
        bases = " and ".join(f"`{base.__name__}`" for base in value.__bases__)
        lines += ["", f"Subclass of {bases}."]


def edit_signature(
    app: Sphinx, kind: str, name: str, value: Any, *details: object
) -> tuple[str, None] | None:
    """Show the fields of a struct without their constraints, and with their actual defaults."""
    if kind != "class" or not issubclass(value, Struct):
        return None
    fields = structs.fields(value)
    types = get_type_hints(SimpleNamespace(__annotations__={f.name: f.type for f in fields}))
    defaults = {f.name: f.default_factory() for f in fields if f.default_factory is not NODEFAULT}
    parameters = [
        parameter.replace(annotation=types[key], default=defaults.get(key, parameter.default))
        for key, parameter in inspect.signature(value).parameters.items()
    ]
    return stringify_signature(inspect.Signature(parameters), unqualified_typehints=True), None


def restore_param_specs(
    app: Sphinx, kind: str, name: str, value: Any, options: object, signature: str, result: str
) -> tuple[str, str] | None:
    """Autodoc shows a ParamSpec as if it were a type variable."""
    edited = re.sub(r"\*(args|kwargs): [\w.~]*\bP\b", r"*\1: P.\1", signature or "")
    edited = re.sub(r"\[\[[\w.~]*\bP\]", "[P", edited)
    return (edited, result) if signature and edited != signature else None


def find_public_name(
    app: Sphinx, environment: BuildEnvironment, link: addnodes.pending_xref, text: nodes.Element
) -> nodes.Element | None:
    """Resolve a name such as `Client.put` that the docstring of another module uses."""
    if link.get("refdomain") != "py":
        return None
    target = f"raftd.client.{link['reftarget']}"
    domain = environment.domains.python_domain
    return domain.resolve_xref(environment, PAGE, app.builder, "obj", target, link, text)


# -- links from other pages ---------------------------------------------------------------------


def add_labels(app: Sphinx, document: nodes.document) -> None:
    """Give each module and object a label with its anchor in the Markdown file."""
    if app.env.docname != PAGE:
        return
    targets = [(node[0].astext(), node) for node in document.findall(nodes.section)]
    targets += [(node["fullname"], node) for node in document.findall(addnodes.desc_signature)]
    labels = app.env.domains.standard_domain
    for title, node in targets:
        label = f"api-{make_anchor(title)}"
        if node["ids"] and label not in labels.labels:  # as in Markdown, the first heading wins
            labels.note_hyperlink_target(label, PAGE, node["ids"][0], title)


def link_to_labels(app: Sphinx, name: str, source: list[str]) -> None:
    source[0] = re.sub(r"\]\([\w./]*python-api\.md#", "](#api-", source[0])


# -- Markdown -----------------------------------------------------------------------------------


def format_signature(signature: addnodes.desc_signature, max_length: int) -> str:
    """Return a signature as text, with one parameter on each line if it is long."""
    text = signature.astext()
    if len(text) > max_length:
        for parameters in signature.findall(addnodes.desc_parameterlist):
            lines = "".join(f"    {parameter.astext()},\n" for parameter in parameters)
            text = text.replace(parameters.astext(), f"(\n{lines})")
    return text


def simplify_for_terminal(app: Sphinx, document: nodes.document, name: str) -> None:
    """Turn objects into sections and attributes into lists, and remove the links to objects.

    By default, a heading contains the complete signature, with a link for each type.
    """
    if app.builder.name != "markdown":
        return
    for link in list(document.findall(nodes.reference)):
        if "refid" in link:
            link.parent.replace(link, link.children)
    max_length = app.config.python_maximum_signature_line_length
    for entry in reversed(list(document.findall(addnodes.desc))):
        *signatures, content = entry.children
        text = "\n".join(format_signature(signature, max_length) for signature in signatures)
        if entry["objtype"] == "attribute":
            item = nodes.paragraph("", "", nodes.literal(text=text))
            for paragraph in content:
                item += [nodes.Text("\n"), *paragraph]
            entry.parent.replace(entry, nodes.bullet_list("", nodes.list_item("", item)))
        else:
            title = nodes.title("", "", nodes.literal(text=signatures[0]["fullname"]))
            code = nodes.literal_block(text=text, language="python")
            # Attributes have no heading, so they must precede the sections of the methods.
            parts = sorted(content, key=lambda node: isinstance(node, nodes.section))
            entry.parent.replace(entry, nodes.section("", title, code, *parts))


def setup(app: Sphinx) -> None:
    # Sphinx takes type parameters for those of `typing` itself, and shows `Child[R]` as `Child`.
    sphinx_typing.is_system_TypeVar = lambda _: False
    app.connect("builder-inited", prepare_tasks)
    app.connect("autodoc-skip-member", skip_member)
    app.connect("autodoc-process-docstring", edit_docstring)
    app.connect("autodoc-process-signature", edit_signature)
    app.connect("autodoc-process-signature", restore_param_specs)
    app.connect("missing-reference", find_public_name)
    app.connect("doctree-read", add_labels)
    app.connect("source-read", link_to_labels)
    app.connect("doctree-resolved", simplify_for_terminal)
