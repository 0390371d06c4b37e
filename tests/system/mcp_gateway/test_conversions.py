"""Tests the conversion of schemas, arguments, results and forms, and the command's options. No node is needed."""

import json
import random
import re
from dataclasses import dataclass
from enum import Enum
from typing import Annotated, Literal

import pydantic
import pytest
from click.testing import CliRunner
from mcp_types import methods

from holdfast import Context, DefinitionError, Service, VirtualObject
from holdfast.discovery import manifest
from holdfast.serde import schema_text, serde_for
from holdfast_cluster.cli.main import cli
from holdfast_cluster.programs.mcp import schemas
from holdfast_cluster.programs.mcp.blocking_call import parse_request_state
from holdfast_cluster.programs.mcp.catalog import page_of
from holdfast_cluster.programs.mcp.forms import Form
from holdfast_cluster.programs.mcp.schemas import InvalidInput
from holdfast_cluster.programs.mcp.tasks import UnknownTask, was_cancelled
from holdfast_cluster.programs.mcp.tools import Output, Tool, offered_name, service_of
from holdfast_proto import admin_pb2
from holdfast_proto import endpoint_pb2 as ep
from holdfast_proto.features.questions import Question


@dataclass
class Tree:
    name: str
    children: "list[Tree]"


class Color(Enum):
    RED = "red"
    BLUE = "blue"


class Survey(pydantic.BaseModel):
    age: Annotated[int, pydantic.Field(ge=0, description="In years.")]
    color: Color = Color.RED
    note: str | None = None
    sizes: list[Literal["s", "m"]] = []
    tree: Tree | None = None


def tool_of(function, service=None, **options):
    service = service or Service("s")
    service.handler(**options)(function)
    (declared,) = manifest([service]).services
    return Tool(declared, declared.handlers[0], ep.Options(idempotency_retention_ms=1))


def form_of(kind):
    return Form(Question("id", "Well?", json.loads(schema_text(serde_for(kind)) or "{}"), None))


def fits(value, schema):
    try:
        schemas.validate(value, schema)
    except InvalidInput:
        return False
    return True


async def of_tree(ctx: Context, tree: Tree) -> Tree: ...
async def of_trees(ctx: Context, trees: list[Tree]) -> list[Tree] | None: ...
async def of_model(ctx: Context, survey: Survey) -> Survey: ...
async def of_optional(ctx: Context, tree: Tree = Tree("default", [])) -> None: ...  # noqa: B008
async def of_mapping(ctx: Context, counts: dict[str, int]) -> dict[str, int]: ...
async def of_anything(ctx: Context, value): ...


TREE = {"name": "a", "children": [{"name": "b", "children": []}]}


@pytest.mark.parametrize(
    ("function", "arguments", "body", "invalid"),
    [
        (of_tree, TREE, TREE, {"name": "a", "children": [{"name": 1, "children": []}]}),
        (of_trees, {"input": [TREE]}, [TREE], {"input": [{"name": "a"}]}),
        (of_model, {"age": 3, "tree": TREE}, {"age": 3, "tree": TREE}, {"age": -1}),
        (of_optional, {}, None, TREE),
        (of_mapping, {"input": {"key": 1}}, {"key": 1}, {"key": 1}),
        (of_anything, {"input": [None]}, [None], {"input": float("nan")}),
    ],
)
def test_arguments_become_the_handlers_body(function, arguments, body, invalid):
    tool = tool_of(function)
    assert json.loads(tool.request(arguments).body or "null") == body
    with pytest.raises(InvalidInput):
        tool.request(invalid)
    listed = {"tools": [tool.description.model_dump(by_alias=True, exclude_none=True)]}
    assert methods.serialize_server_result("tools/list", "2025-06-18", listed)["tools"][0]["name"] == tool.name


@pytest.mark.parametrize(("function", "value"), [(of_tree, TREE), (of_trees, [TREE]), (of_trees, None)])
def test_structured_content_fits_the_output_schema(function, value):
    tool = tool_of(function)
    result = tool.output.result(json.dumps(value).encode(), "inv_1").model_dump(by_alias=True, exclude_none=True)
    assert fits(result["structuredContent"], tool.description.output_schema)
    assert not fits({"result": 1}, tool.description.output_schema)


def test_a_single_parameter_keeps_its_name_and_input_is_accepted_too():
    async def keyed(ctx, key: str): ...

    tool = tool_of(of_mapping, mcp=True)
    assert tool.description.input_schema["required"] == ["counts"]
    assert tool.request({"counts": {"a": 1}}).body == tool.request({"input": {"a": 1}}).body == b'{"a":1}'
    with pytest.raises(InvalidInput):
        tool.request({"counts": {}, "input": {}})
    assert tool_of(keyed, VirtualObject("o"), mcp=True).description.input_schema["required"] == ["key", "input"]


def test_a_handlers_option_replaces_the_hints_of_its_service():
    def hints(**options):
        annotations = tool_of(of_tree, Service("s", mcp={"read_only": True}), **options).description.annotations
        return annotations and annotations.model_dump(by_alias=True, exclude_none=True)

    assert hints() == {"readOnlyHint": True}
    assert hints(mcp=True) is hints(mcp={}) is None
    assert hints(mcp={"destructive": False}) == {"destructiveHint": False}
    for wrong in ("read_only", 1, {"readonly": True}, {"read_only": "yes"}):
        with pytest.raises(DefinitionError, match="read_only, destructive"):
            hints(mcp=wrong)


def test_names_are_accepted_by_desktop_clients_and_stay_distinct():
    generator, names = random.Random(37), {}
    for _ in range(2_000):
        service = "s" + "".join(generator.choices("a._-", k=generator.choice([1, 2, 30, 200])))
        handler = "h" + "".join(generator.choices("a_1", k=generator.choice([0, 1, 32, 200])))
        name, full_name = offered_name(service, handler), f"{service}-{handler}"
        assert re.fullmatch("[a-zA-Z0-9_-]{1,64}", name)
        assert (name == full_name) == (len(full_name) <= 64 and "." not in service)
        assert service_of(name) == (service if name == full_name else None)
        assert names.setdefault(name, full_name) == full_name
    assert offered_name("shop.orders", "get") == "shop_orders-get-2105132954"


def test_a_long_list_has_pages():
    template = tool_of(of_tree).description
    tools = [template.model_copy(update={"name": f"s-h{n:02}", "description": "x" * 100_000}) for n in range(20)]
    pages = [page_of(tools, None)]
    while pages[-1].next_cursor is not None:
        pages.append(page_of(tools, pages[-1].next_cursor))
    assert len(pages) == 3
    assert [tool for page in pages for tool in page.tools] == tools
    with pytest.raises(InvalidInput):
        page_of(tools, "17")


def test_a_portable_schema_keeps_the_shape():
    schema = tool_of(of_model).describe(is_portable=True).output_schema
    assert schema["properties"]["age"] == {"type": "integer", "title": "Age", "description": "In years."}
    assert fits({"age": 3, "tree": TREE}, schema)
    assert not fits({"age": 3, "tree": {"name": "a", "children": [{"name": 1}]}}, schema)


def test_outputs_that_are_not_json():
    assert Output("text/csv", False).result(b"a,b", "inv_1").content[0].text == "a,b"
    assert Output("image/png", False).result(b"\x89PNG", "inv_1").content[0].mime_type == "image/png"
    assert Output("application/json", False).result(b"{", "inv_1").is_error


def test_a_nested_schema_accepts_the_same_values():
    """The first schema refers to its own root, as those of other SDKs do."""

    def value(depth):
        if depth == 0 or generator.random() < 0.1:
            return generator.choice([1, "a", None, {"name": "z", "children": []}])
        return {"name": "a", "children": [value(depth - 1) for _ in range(generator.randrange(3))]}

    generator, verdicts = random.Random(27), set()
    members = {"name": {"type": "string"}, "children": {"type": "array", "items": {"$ref": "#"}}}
    for schema in ({"type": "object", "properties": members}, json.loads(schema_text(serde_for(Tree)))):
        nested = schemas.as_member("input", schema, required=True)
        for candidate in (value(3) for _ in range(100)):
            verdicts.add(verdict := fits(candidate, schema))
            assert fits({"input": candidate}, nested) == verdict
    assert verdicts == {True, False}


@pytest.mark.parametrize("text", ["{", "true", '{"type": "object", "properties": 1}', '{"type": "no such type"}'])
def test_a_broken_schema_leaves_the_check_to_the_handler(text):
    payload = ep.Payload(required=True, content_type="application/json", json_schema=text)
    handler = ep.HandlerManifest(name="h", input=payload, output=payload)
    tool = Tool(ep.ServiceManifest(name="s", type=ep.SERVICE), handler, ep.Options())
    assert tool.request({"input": {"a": 1}}).body == b'{"a":1}'


def test_a_form_has_only_flat_fields():
    form = form_of(Survey)
    fields = form.params.requested_schema["properties"]
    assert fields["age"] == {"type": "integer", "minimum": 0, "title": "Age", "description": "In years."}
    assert (fields["color"]["enum"], fields["color"]["default"]) == (["red", "blue"], "red")
    assert fields["note"]["type"] == fields["tree"]["type"] == "string"
    assert fields["sizes"]["items"] == {"type": "string", "enum": ["s", "m"]}
    assert form.params.requested_schema["required"] == ["age"]
    assert form.answer({"age": 3.0}) == b'{"age":3}'
    assert json.loads(form.answer({"age": 3, "tree": json.dumps(TREE)}))["tree"] == TREE
    assert form_of(list[int]).answer({"answer": "[1, 2]"}) == b"[1,2]"


@pytest.mark.parametrize(
    ("kind", "content"),
    [
        (bool, None),
        (bool, {"answer": 1}),
        (bool, {"answer": True, "x": 1}),
        (list[int], {"answer": "[1,"}),
        (Survey, {}),
    ],
)
def test_an_invalid_answer_is_refused(kind, content):
    with pytest.raises(InvalidInput):
        form_of(kind).answer(content)


def test_any_request_state_is_parsed_or_refused():
    generator = random.Random(27)
    assert parse_request_state("inv_1.a:12") == ("inv_1.a", 12)
    for _ in range(2_000):
        text = "".join(generator.choices([":", "9", "9" * 10, "-", "٣", "a", "."], k=generator.randrange(6)))
        try:
            assert 0 <= parse_request_state(text)[1] < 2**63
        except UnknownTask:
            continue


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ("--tokens t.toml", "--tokens has no effect without --http"),
        ("--http 0.0.0.0:0", "pass --tokens, --certificate, --key"),
        ("--http 0.0.0.0:0 --tokens t.toml", "pass --certificate, --key"),
        ("--http 0.0.0.0:0 --insecure", "pass --allow-host"),
        ("--http 0 --token-file own.token", "pass --tokens"),
        ("--http 0 --tokens absent.toml", "absent.toml can't be read"),
        ("--http 0 --certificate c.pem", "together"),
        ("--http 0 --certificate c.pem --key k.pem", "c.pem"),
        ("--http 0 --allow-host a.example:80", "without a port"),
        ("--http 0 --allow-origin *", "must be an origin"),
        ("--address 127.0.0.1:1,2", "lists an address that"),
        ("--http 99999", "ports go from"),
        ("--codec no_such_module:codec", "no_such_module"),
        ("--codec json:dumps", "must name the instance"),
        ("--wait 0s", "above zero"),
        ("--max-result 5", "--max-result"),
        ("--max-result 1KB", "at least"),
        ("--token-file absent.token", "absent.token"),
    ],
)
def test_the_command_refuses_unsafe_or_wrong_options(options, message, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)  # This restores the path afterwards.
    monkeypatch.setattr("holdfast_cluster.cli.invocations.mcp._set_up_logging", lambda level: None)
    (tmp_path / "own.token").write_text("hf_own_" + "a" * 40)
    ended = CliRunner().invoke(cli, ["mcp", *options.split()])
    assert (ended.exit_code, ended.stdout) == (2, ""), ended.exception
    assert message in ended.stderr


@pytest.mark.parametrize(
    ("code", "message", "recorded", "is_cancelled"),
    [
        (409, "cancelled", {}, True),  # before it started
        (409, "killed", {"standing_work": "a handler was ended"}, True),
        (409, "Cancelled by the caller", {"cancelled_at_ms": 1}, True),
        (409, "too late for ship", {"cancelled_at_ms": 1, "standing_work": "a saga has committed"}, False),
        (409, "the seat is taken", {}, False),
        (500, "the cleanup has failed", {"cancelled_at_ms": 1}, False),
    ],
)
def test_a_recorded_cancellation_counts_however_the_handler_words_it(code, message, recorded, is_cancelled):
    invocation = admin_pb2.Invocation(failure={"code": code, "message": message}, **recorded)
    assert was_cancelled(invocation) == is_cancelled


def test_a_tool_result_has_no_related_rows():
    stored = b'{"id":1,"$related":{"rows":[{"password":"secret"}],"links":[{"users":[1]},{}]}}'
    result = Output("application/json", is_record=True).result(stored, "inv_1")
    assert (result.structured_content, result.content[0].text) == ({"id": 1}, '{"id":1}')
