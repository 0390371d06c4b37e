"""Generates the manual's reference pages: the commands from click, and the Python API from its source files."""

from __future__ import annotations

import ast
import importlib
import inspect
import re
import sys
import textwrap
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field, replace
from functools import lru_cache, reduce
from itertools import groupby, pairwise
from types import ModuleType
from typing import Any, is_typeddict

import click

import holdfast
from holdfast_cluster.cli.common import options as cli_options
from holdfast_cluster.cli.common.selection import filter_options
from holdfast_cluster.cli.invocations import bulk_actions
from holdfast_cluster.cli.main import cli
from tests.repository.sources import ROOT

API_MODULES = (
    "holdfast",
    "holdfast.testing",
    "holdfast.adapters",
    "holdfast.agents",
    "holdfast.agents.scripted",
    "holdfast.asgi",
    "holdfast.aws_lambda",
    "holdfast.flask",
    "holdfast.log",
    "holdfast.replaying",
    "holdfast.telemetry",
)
DESCRIBED_PACKAGES = (
    "holdfast.agents.langgraph",
    "holdfast.agents.openai_agents",
    "holdfast.agents.pydantic_ai",
    "holdfast.django",
    "holdfast.django.tasks",
)
"""The page shows only the docstrings of these packages, because importing one needs its framework."""
Function = ast.FunctionDef | ast.AsyncFunctionDef
NOTE = "<!-- Written by HOLDFAST_WRITE_DOCS=1 pytest tests/repository/test_reference.py: edit the code instead. -->\n"

# ---------------------------------------------------------------- commands


OPTION_GROUPS: dict[str, Callable[[Any], Any]] = {
    "connection options": cli_options.connection_options,
    "request options": cli_options.request_options,
    "filter options": filter_options,
    "bulk options": bulk_actions.job_options,
    "node options": cli_options.node_settings,
}
"""Decorators whose options are described once, at the top of the page."""
COMMON_FLAGS = ("--json", "--dry-run", "--yes")
EXAMPLES_MAX = 2
NEARLY_UNIVERSAL = ("connection options", "--json")
"""For these, the page lists the commands that lack them."""


def cli_page() -> str:
    groups = {title: _options_added_by(decorator) for title, decorator in OPTION_GROUPS.items()}
    generic = _options_added_by(cli_options.client_options, cli_options.dry_run_option, cli_options.yes_option)
    flags = {flag: {flag: generic[flag]} for flag in COMMON_FLAGS}
    commands = dict(_commands(cli, ()))
    leaves = {path: command for path, command in commands.items() if not isinstance(command, click.Group)}
    parts = [
        "# Commands\n",
        NOTE,
        "`holdfast COMMAND --help` prints the same, with more examples. "
        "[Operations](../operations/cluster.md#commands-in-scripts) lists the exit codes.\n",
        "## Common options\n",
        "Each command names the common options that it takes, apart from those that nearly all take:\n",
        _lines(_exceptions(title, (groups | flags)[title], leaves) for title in NEARLY_UNIVERSAL),
        "Flags:\n",
        _lines(generic[flag] for flag in COMMON_FLAGS),
    ]
    for title, options in groups.items():
        note = f"These commands act on many invocations. {bulk_actions.SELECTION_HELP}\n" * (title == "bulk options")
        parts += filter(None, [f"### {title.capitalize()}\n", note, _lines(options.values())])
    shared: dict[str, str] = {}
    for path, command in commands.items():
        parts.append(f"{'#' * (len(path) + 1)} holdfast {' '.join(path)}\n")
        if len(path) == 1:
            below = [each for other, each in leaves.items() if other[:-1] == path]
            shared = _shared_options(below, groups | flags)
        parts += _command(command, groups | flags | {name: {name: text} for name, text in shared.items()})
        if len(path) == 1 and shared:
            parts += ["Several of its commands take:\n", _lines(shared.values())]
    return "\n".join(parts)


def _shared_options(commands: list[click.Command], common: dict[str, dict[str, str]]) -> dict[str, str]:
    """Return the options, other than the common ones, that at least three of these commands have alike."""
    counts = Counter(option for command in commands for option in _options(command).items())
    described = {name for group in common.values() for name in group}
    return {name: text for (name, text), count in counts.items() if count >= 3 and name not in described}


def _exceptions(title: str, group: dict[str, str], commands: dict[tuple[str, ...], click.Command]) -> str:
    lacking = [" ".join(path) for path, command in commands.items() if not group.keys() <= _options(command).keys()]
    return f"* Only these commands lack {_title(title)}: {', '.join(f'`{name}`' for name in lacking)}."


def _command(command: click.Command, groups: dict[str, dict[str, str]]) -> Iterator[str]:
    """Yield a command's help, its own options, and a line with its arguments and common options."""
    assert command.epilog in (None, bulk_actions.SELECTION_HELP), f"the page would lack the epilog of {command.name}"
    options = _options(command)
    common = [title for title, group in groups.items() if group.items() <= options.items()]
    for paragraph in inspect.cleandoc(command.help or "").split("\n\n"):
        if not paragraph.startswith("\b"):
            yield f"{_angled(paragraph)}\n"
        elif not isinstance(command, click.Group) and (lines := _preformatted(paragraph)):
            yield f"```text\n{_lines(lines)}```\n"
    if own := [text for name, text in options.items() if not any(name in groups[title] for title in common)]:
        yield _lines(own)
    context = click.Context(command)
    arguments = " ".join(piece for parameter in command.params for piece in parameter.get_usage_pieces(context))
    taken = [f"`{arguments}`"] if arguments else []
    taken += [_title(title) for title in common if title not in NEARLY_UNIVERSAL]
    if taken:
        yield f"Takes {', '.join(taken)}.\n"


def _title(group: str) -> str:
    return f"`{group}`" if group.startswith("--") else group


def _options(command: click.Command) -> dict[str, str]:
    """Return the list item of each of a command's options, by the option's name."""
    shown = [each for each in command.params if isinstance(each, click.Option) and not each.hidden]
    return {option.opts[0]: _option(option) for option in shown}


def _options_added_by(*decorators: Callable[[Any], Any]) -> dict[str, str]:
    return _options(click.command("sample")(reduce(lambda inner, add: add(inner), decorators, lambda: None)))


def _lines(lines: Iterable[str]) -> str:
    return "".join(f"{line}\n" for line in lines)


def _commands(group: click.Group, path: tuple[str, ...]) -> Iterator[tuple[tuple[str, ...], click.Command]]:
    context = click.Context(group)
    for name in group.list_commands(context):
        command = group.get_command(context, name)
        assert command is not None
        yield (*path, name), command
        if isinstance(command, click.Group):
            yield from _commands(command, (*path, name))


def _preformatted(paragraph: str) -> list[str]:
    """Return the lines of a paragraph that click does not wrap. Of examples, the first few that show something."""
    heading, _, rest = paragraph.removeprefix("\b\n").partition("\n")
    if not heading.startswith("Example"):
        return [heading, *rest.splitlines()]
    return [line for line in textwrap.dedent(rest).splitlines() if not _is_trivial(line)][:EXAMPLES_MAX]


def _is_trivial(example: str) -> bool:
    """Return whether an example is a command with nothing but one name or id, and common flags."""
    program, *words = [word for word in example.split() if word not in COMMON_FLAGS]
    command: click.Command | None = cli
    while words and isinstance(command, click.Group):
        command = command.get_command(click.Context(command), words.pop(0))
    return program == "holdfast" and re.fullmatch(r"(\w[\w-]*(/[\w-]+|\.\.\.)?)?", " ".join(words)) is not None


def _option(option: click.Option) -> str:
    if isinstance(option.type, click.Choice):
        value = "|".join(map(str, option.type.choices))
    else:
        value = option.metavar or {"integer": "N", "float": "N"}.get(option.type.name.split()[0], option.type.name)
        value = value.upper()
    text, default = " ".join((option.help or "").split()), option.to_info_dict()["default"]
    if option.required:
        text += " Required."
    elif not option.is_flag and default not in (None, (), "") and "default" not in text.lower():
        text += f" Default: {default}."
    return f"* `{', '.join(option.opts)}{'' if option.is_flag else f' {value}'}`: {_angled(text)}"


def _angled(text: str) -> str:
    return text.replace("<", "&lt;")


# ---------------------------------------------------------------- the Python API


MADE_BY_THE_SDK = {
    "Application", "Handler", "InvocationHandle", "ItemStream", "Keyed", "Producer", "Saga", "SyncInvocationHandle",
    "SyncItemStream", "SyncProducer", "SyncRecord", "AsyncTask", "Task", "TaskSender", "SendReport",
}  # fmt: skip
"""Classes that users receive but don't construct, so the page omits their constructors."""
PLUMBING = {"attach_to", "cancel_of", "output_of", "stream_of", "stream_url_of"}
"""The methods of a client that only its handles call."""

GUIDES = {
    "Conversation": "integrations/agents.md",
    "Embedded": "integrations/embedded.md",
    "Limit": "handlers/limits.md",
    "OutcomeUnknown": "handlers/steps.md",
    "Service": "handlers/basics.md",
    "task": "handlers/tasks.md",
    "VirtualObject": "handlers/objects.md",
    "Workflow": "handlers/workflows.md",
    "awakeable": "handlers/signals.md",
    "checkpoint": "handlers/workflows.md",
    "emit": "handlers/events.md",
    "hold": "handlers/limits.md",
    "ingest": "integrations/clients.md",
    "or_start": "handlers/workflows.md",
    "patched": "handlers/versions.md",
    "record_progress": "handlers/steps.md",
    "state_list": "handlers/objects.md",
    "update": "handlers/workflows.md",
    "validator": "handlers/workflows.md",
}
"""The guides whose tested examples the page links to, instead of repeating a docstring's."""

SECTION = re.compile(r"^(.+)\n-{3,}$", re.MULTILINE)
"""Matches an underlined heading. A package's docstring that has one precedes the package's names on the page."""

Described = dict[tuple[str, str], str]
"""The class under which a member was first described, by the member's name and docstring."""


def api_page() -> str:
    parts = [
        "# Python API\n",
        NOTE,
        "[Handler basics](../handlers/basics.md) explains what belongs together; here is each name by itself. "
        "Signatures omit the type hints that a name or a default implies, and `=...` marks an optional argument. A "
        '`Duration` is seconds, a timedelta or text such as `"1h 30m"`; a `When` may also be a timezone-aware '
        "datetime.\n",
    ]
    documented = {name for module in API_MODULES for name in _names(module)}
    described: Described = {}
    for module in map(importlib.import_module, API_MODULES):
        parts.append(f"## {module.__name__}\n")
        if SECTION.search(module.__doc__ or ""):
            parts.append(_description(module.__name__))
        items = [(name, getattr(module, name)) for name in sorted(_names(module.__name__), key=str.lower)]
        for name, item in items:  # The list grows by the classes that its entries need.
            parts += [f"### {name}\n", *_entry(name, item, described)]
            for needed in sorted(_needed_names(name, item) - documented):
                if found := _class_named(needed, item):
                    documented.add(needed)
                    if found in getattr(item, "__mro__", ()):  # Its members were just listed.
                        parts += [f"### {needed}\n", _markdown(inspect.getdoc(found) or "")]
                    else:
                        items.append((needed, found))
    for package in DESCRIBED_PACKAGES:
        parts += [f"## {package}\n", _description(package)]
    return "\n".join(filter(str.strip, parts))


def _description(package: str) -> str:
    """Return the docstring of one of the SDK's packages as Markdown, without importing the package."""
    source = ROOT.joinpath("sdk", *package.split("."), "__init__.py").read_text()
    return SECTION.sub(r"### \1", _markdown(ast.get_docstring(ast.parse(source)) or ""))


def _names(module: str) -> list[str]:
    return _exports_of(module) or _own_names(module)


def _exports_of(module: str) -> list[str]:
    """The package `holdfast` also exports names that ``import *`` leaves out."""
    members = vars(importlib.import_module(module))
    return list(members.get("_MODULE_OF", members.get("__all__", ())))


def _needed_names(name: str, item: object) -> set[str]:
    """Return the types that signatures return or use for ``**options``. Users need them even if they are not exported.

    The types of decorators only serve type checkers.
    """
    functions = [version for versions in _functions_of(name, item).values() for version in versions]
    hints = [hint for each in functions for hint in (each.returns, each.args.kwarg and each.args.kwarg.annotation)]
    annotations = [ast.unparse(hint) for hint in hints if hint]
    return {name for name in re.findall(r"\b[A-Z]\w+", " ".join(annotations)) if not name.endswith("Decorator")}


def _class_named(name: str, user: object) -> type | None:
    """Return the SDK's class that ``name`` means in the module of ``user`` or of one of its bases."""
    for owner in getattr(user, "__mro__", (user,)):
        found = vars(sys.modules[_module_of(owner)]).get(name)
        if isinstance(found, type) and found.__module__.startswith("holdfast."):
            return found
    return None


def _own_names(module: str) -> list[str]:
    return [
        node.name for node in _tree(module).body if isinstance(node, ast.ClassDef | ast.FunctionDef) and _public(node)
    ]


def _entry(name: str, item: object, described: Described) -> Iterable[str]:
    definitions = _definitions(name, item)
    if not definitions:
        return _alias(name)
    if isinstance(definitions[0], ast.ClassDef):
        return _class(definitions[0], item, described)
    return [_function(_functions_of(name, item)[name], name, sys.modules[_module_of(item)])]


def _definitions(name: str, item: object) -> list[ast.stmt]:
    return [node for node in _tree(_module_of(item)).body if getattr(node, "name", None) == name]


def _alias(name: str) -> list[str]:
    """Return the assignment that defines ``name`` in the SDK, and its docstring."""
    modules = [each for each in sorted(sys.modules) if each.startswith("holdfast.") and name in vars(sys.modules[each])]
    for module in modules:
        for pair in pairwise(_tree(module).body):
            match pair:
                case (
                    ast.Assign([ast.Name(target)], value) | ast.AnnAssign(ast.Name(target), _, ast.expr() as value),
                    ast.Expr(ast.Constant(str(text))),
                ) if target == name:
                    return [f"```py\n{name} = {ast.unparse(value)}\n```\n", _markdown(inspect.cleandoc(text))]
    raise LookupError(f"{name} is exported, but is no class, function or assignment with a docstring")


def _module_of(item: object) -> str:
    module: str = getattr(item, "__module__", holdfast.__name__)
    return module


def _hidden_bases(item: object) -> list[ast.ClassDef]:
    """Return the base classes of ``item`` that are defined in private modules."""
    hidden = [base for base in getattr(item, "__mro__", ())[1:] if base.__module__.startswith("holdfast._")]
    return [
        node
        for base in hidden
        for node in _tree(base.__module__).body
        if isinstance(node, ast.ClassDef) and node.name == base.__name__
    ]


def _statements(node: ast.ClassDef, item: object) -> list[ast.stmt]:
    """Return the body of a class, followed by what it inherits from classes that are not exported."""
    bases = {ast.unparse(base).partition("[")[0] for base in node.bases} - _exported()
    inherited = [each for each in _tree(_module_of(item)).body if isinstance(each, ast.ClassDef) and each.name in bases]
    own = {part.name for part in node.body if isinstance(part, Function)}
    more = [part for other in inherited for part in other.body if getattr(part, "name", "") not in own]
    hidden = [part for other in _hidden_bases(item) for part in other.body if isinstance(part, ast.FunctionDef)]
    methods = [part for part in hidden if {*map(ast.unparse, part.decorator_list)} <= {"overload"}]
    return [*node.body, *more, *(part for part in methods if part.name != "__init__")]


def _functions_of(name: str, item: object) -> dict[str, list[Function]]:
    """Return the definitions of a function, or of the methods of a class that users call, by name."""
    statements = _definitions(name, item)
    if statements and isinstance(statements[0], ast.ClassDef):
        statements = _statements(statements[0], item)
    functions: dict[str, list[Function]] = {}
    for part in statements:
        if isinstance(part, Function) and (
            name not in MADE_BY_THE_SDK if part.name == "__init__" else _public(part) and part.name not in PLUMBING
        ):
            functions.setdefault(part.name, []).append(part)
    return functions


def _class(node: ast.ClassDef, item: object, described: Described) -> Iterator[str]:
    """Yield the Markdown of a class. A member that an earlier class has described in the same words is only named."""
    module = sys.modules[_module_of(item)]
    functions = _functions_of(node.name, item)
    constructor = functions.pop("__init__", None)
    attributes = _fields(_statements(node, item), module)
    if is_typeddict(item):  # Options are left out rather than set to None.
        attributes = {shown.removesuffix(" | None"): text for shown, text in attributes.items()}
    methods: list[str] = []
    elsewhere: dict[str, list[str]] = {}

    def is_new(member: str, text: str) -> bool:
        twin = re.fullmatch(rf"(?:See|.*; see(?= `\w+\.{member}`)) `(\w+)\.\w+`\.", text)
        first = twin[1] if twin else described.setdefault((member, text), node.name) if text else node.name
        if first != node.name:
            elsewhere.setdefault(first, []).append(f"`{member}`")
        return first == node.name

    attributes = {shown: text for shown, text in attributes.items() if is_new(shown.partition(":")[0], text)}
    for member, versions in functions.items():
        if not is_new(member, _docstring(versions)):
            continue
        if "property" in map(ast.unparse, versions[0].decorator_list):
            attributes[f"{member}: {_source(versions[0].returns)}"] = _docstring(versions)
        else:
            methods.append(_function(versions, member, module))
    yield _markdown(ast.get_docstring(node) or "", GUIDES.get(node.name))
    if constructor:
        yield _function(constructor, node.name, module)
    yield _lines(_attribute_items(attributes))
    yield from methods
    yield _lines(f"As in `{first}`: {', '.join(members)}." for first, members in elsewhere.items())


def _attribute_items(attributes: dict[str, str]) -> Iterator[str]:
    """Yield a list item for each attribute with a docstring, and one for each run of those without."""
    for is_described, run in groupby(attributes.items(), key=lambda attribute: bool(attribute[1])):
        if is_described:
            yield from (_attribute_item(shown, text) for shown, text in run)
        else:
            yield "* " + ", ".join(f"`{shown}`" for shown, _ in run)


def _attribute_item(shown: str, text: str) -> str:
    """Return an attribute's list item, with each further paragraph of its docstring as a nested item."""
    paragraphs = (_markdown(_one_line(each)).rstrip() for each in re.split(r"(?<!::)\n\n", text))
    return f"* `{shown}`: " + "\n    * ".join(paragraphs)


def _fields(body: list[ast.stmt], module: ModuleType) -> dict[str, str]:
    """Return the docstring of each public field of a class, by the field's declaration."""
    fields: dict[str, str] = {}
    for part, below in pairwise([*body, ast.Pass()]):
        if isinstance(part, ast.AnnAssign) and not ast.unparse(part.target).startswith("_"):
            words = below.value if isinstance(below, ast.Expr) else None
            default = f" = {_default(part.value, module)}" if part.value else ""
            hint = ast.unparse(part.annotation)
            hint = hint.removesuffix(" | None") if default == " = None" else hint  # As in signatures.
            declaration = f"{ast.unparse(part.target)}: {hint}{default}"
            fields[declaration] = inspect.cleandoc(str(words.value)) if isinstance(words, ast.Constant) else ""
    return fields


def _one_line(text: str) -> str:
    return " ".join(text.split())


def _docstring(versions: list[Function]) -> str:
    return next((text for version in versions if (text := ast.get_docstring(version))), "")


def _function(versions: list[Function], name: str, module: ModuleType) -> str:
    """Return the distinct signatures of a function as one paragraph, followed by its docstring."""
    prefix = "async " if isinstance(versions[0], ast.AsyncFunctionDef) else ""
    signatures = " or ".join(f"**`{prefix}{name}{each}`**" for each in _signatures(versions, module))
    return f"{signatures}\n\n{_markdown(_docstring(versions), GUIDES.get(name))}".rstrip() + "\n"


@dataclass(frozen=True)
class Parameter:
    name: str
    """With its stars; ``/`` and ``*`` count as parameters."""
    hint: str = field(default="", compare=False)
    default: str = field(default="", compare=False)

    def __str__(self) -> str:
        return self.name + (self.hint and f": {self.hint}") + (self.default and f"={self.default}")


def _signatures(versions: list[Function], module: ModuleType) -> list[str]:
    """Return a function's signatures. Overloads are merged where one only lacks some parameters of another."""
    overloads = [version for version in versions if "overload" in map(ast.unparse, version.decorator_list)]
    defaults = {each.name: each.default for each in _parameters(versions[-1], module) if each.default}
    merged: list[tuple[list[Parameter], list[str]]] = []
    for version in sorted(overloads or versions, key=lambda each: -len(_parameters(each, module))):
        parameters, result = _parameters(version, module), _source(version.returns)
        longer = next((entry for entry in merged if _named(parameters) <= _named(entry[0])), None)
        if longer is None:
            merged.append((parameters, [result]))
            continue
        if parameters == longer[0] and result not in (*longer[1], "Any"):
            longer[1].append(result)
        optional = _named(longer[0]) - _named(parameters)
        longer[0][:] = [
            replace(each, default=each.default or "...") if each in optional else each for each in longer[0]
        ]
    signatures = []
    for parameters, results in sorted(merged, key=lambda entry: len(entry[0])):
        shown = [replace(p, default=defaults.get(p.name, "...")) if p.default == "..." else p for p in parameters]
        result = " | ".join(each for each in results if not re.match(r"\w+Decorator\b", each))
        signatures.append(f"({', '.join(map(str, shown))}){f' -> {result}' if result not in ('', 'None') else ''}")
    return signatures


def _named(parameters: list[Parameter]) -> set[Parameter]:
    return {each for each in parameters if each.name not in ("/", "*")}


def _parameters(function: Function, module: ModuleType) -> list[Parameter]:
    def of(argument: ast.arg, default: ast.expr | None = None, stars: str = "") -> Parameter:
        shown = _default(default, module) if default else ""
        return Parameter(stars + argument.arg, _hint(argument, shown), shown)

    arguments = function.args
    positional = [*arguments.posonlyargs, *arguments.args]
    defaults = [None] * (len(positional) - len(arguments.defaults)) + arguments.defaults
    parameters = [of(*pair) for pair in zip(positional, defaults, strict=True) if pair[0].arg not in ("self", "cls")]
    if count := sum(each.arg not in ("self", "cls") for each in arguments.posonlyargs):
        parameters.insert(count, Parameter("/"))
    if arguments.vararg:
        parameters.append(of(arguments.vararg, stars="*"))
    elif arguments.kwonlyargs:
        parameters.append(Parameter("*"))
    parameters += [of(*pair) for pair in zip(arguments.kwonlyargs, arguments.kw_defaults, strict=True)]
    return [*parameters, of(arguments.kwarg, stars="**")] if arguments.kwarg else parameters


def _hint(argument: ast.arg, default: str) -> str:
    """Return the type hint of a parameter, or "" if it is generic, plain text, or follows from name or default."""
    hint = re.sub(r"^Unpack\[(\w+)\]$", r"\1", _source(argument.annotation))
    hint = hint.removesuffix(" | None") if default == "None" else hint
    is_generic = re.search(r"\b(Any|[A-Z]|Callable|Handler|ServiceBase)\b", hint)
    follows_from_name = argument.arg.removesuffix("s") in hint.lower() and not hint.endswith(("Options", "Filters"))
    follows_from_default = default not in ("", "None", "...") and hint in ("bool", "int", "float")
    return "" if hint in ("str", "str | None") or is_generic or follows_from_name or follows_from_default else hint


def _default(value: ast.expr, module: ModuleType) -> str:
    """Return a default as a user would write it: with the values of constants, and without a dataclass's ``field``."""
    match value:
        case ast.Name(name) if isinstance(constant := getattr(module, name, None), int | float | str):
            return repr(float(constant) if isinstance(constant, float) else constant)
        case ast.Name() | ast.BinOp():
            return "..."
        case ast.Call(ast.Name("field"), _, [ast.keyword("default", default), *_]):
            return ast.unparse(default)
        case ast.Call(ast.Name("field"), _, [ast.keyword("default_factory", factory), *_]):
            return f"{ast.unparse(factory).partition('[')[0]}()"
        case _:
            return ast.unparse(value)


def _source(node: ast.expr | None) -> str:
    return ast.unparse(node) if node else ""


def _markdown(text: str, guide: str | None = None) -> str:
    """Convert a docstring to Markdown: its literal blocks after a double colon, and its double backticks."""
    if guide:
        text = re.sub(r"::(\n\n?    .*)+", f" ([example](../{guide})).", text)
    text = re.sub(r"::\n\n    (.*)(?=$|\n\n\S)", r": `\1`.", text)  # An example of one line stays in its sentence.
    lines: list[str] = []
    blocks = text.split("\n\n")
    for position, block in enumerate(blocks):
        after_colons = position > 0 and blocks[position - 1].endswith("::")
        if after_colons:
            lines.append(f"```py\n{textwrap.dedent(block)}\n```")
        elif lines and lines[-1].startswith("```py") and block.startswith("    "):
            lines[-1] = f"{lines[-1].removesuffix('```')}\n{textwrap.dedent(block)}\n```"
        elif block.startswith("Args:\n"):
            arguments = re.findall(r"^    (\w+): (.*(?:\n     .*)*)", block.replace("``", "`"), re.MULTILINE)
            lines.append("\n".join(f"* `{name}`: {_one_line(meaning)}" for name, meaning in arguments))
        else:
            lines.append(re.sub(r"::$", ":", block.replace("``", "`")))
    return "\n\n".join(lines) + "\n"


def _public(node: ast.ClassDef | Function) -> bool:
    return not node.name.startswith("_")


def _exported() -> set[str]:
    return {name for module in API_MODULES for name in _exports_of(module)}


@lru_cache
def _tree(module: str) -> ast.Module:
    return ast.parse(inspect.getsource(importlib.import_module(module)))
