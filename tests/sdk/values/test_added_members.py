"""A callee that builds no models gets a Python caller's JSON without ``$defaulted`` and ``$related``."""

import json
import random
from types import SimpleNamespace

import msgspec
import pydantic
import pytest

from holdfast import Context, Service, Workflow, WorkflowContext
from holdfast._handler.attempt import callers
from holdfast._handler.journal import journal
from holdfast.serde import serde_for
from holdfast.testing import Engine
from holdfast_partition_processor.invoker.attempt.added_members import MemberFilter
from holdfast_partition_processor.invoker.attempt.attempt_stream import InSession
from holdfast_partition_processor.model.command import InvokedBy
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.journal.framing import MessageType, encode_frame
from holdfast_proto.names.identifiers import PATH_HEADER
from holdfast_proto.values.defaulted_fields import without_defaulted
from tests.sdk.values.tables import Login, Member

MARKED = {"active": True, "$defaulted": ["active"]}
PLAIN = {"active": True}
RELATED = {"active": True, "$related": {"rows": [], "links": [{"orders": False}]}}


class Patch(pydantic.BaseModel):
    active: bool = True


users, edits = Service("users"), Workflow("edits")


@users.handler
async def as_bytes(ctx: Context, body: bytes) -> list[str]:
    await ctx.sleep(1)
    return list(json.loads(body))


@users.handler
async def as_members(ctx: Context, active: bool, other: Patch | None = None) -> list[str]:
    return ["active"]


@users.handler
async def as_body(ctx: Context, patch: Patch) -> list[str]:
    return list(json.loads(ctx.body))


@users.handler(batch=2, max_wait=1)
async def as_batch(ctx: Context, patches: list[dict]) -> list[list[str]]:
    return list(map(list, patches))


@users.handler
async def mixed(ctx: Context, patch: Patch, plain: dict) -> list[list[str]]:
    return [list(patch.model_fields_set), list(plain)]


@edits.main
async def run(ctx: WorkflowContext) -> None:
    await ctx.handle_updates([])


@edits.update
def edit(ctx: WorkflowContext, variables: list, patch: dict) -> list[str]:
    return list(patch)


@pytest.mark.parametrize("sent", [MARKED, RELATED])
@pytest.mark.parametrize("remover", ["sdk", "node"])
@pytest.mark.parametrize("replay", ["always", "never"])
async def test_the_members_are_removed_unless_an_http_caller_has_sent_them(remover, sent, replay, monkeypatch):
    if remover == "node":
        monkeypatch.setattr(InSession, "reads_added_members", False)  # As for Restate's SDKs.
        monkeypatch.setattr(callers, "has_added_members", lambda _: False)
    async with Engine([users, edits], replay=replay) as engine:
        await engine.send(run["a"])
        for name in ("as_bytes", "as_members", "as_body", "as_batch"):
            assert await engine.call_by_name("users", name, sent) == ["active"], name
        assert await engine.call(edit["a"], sent) == ["active"]
        http = engine.options(headers={PATH_HEADER: "/users/as_bytes"})
        assert await http.call_by_name("users", "as_bytes", sent) == list(sent)
        assert await http.call(edit["a"], sent) == list(sent)


async def test_a_model_beside_a_dict_still_knows_its_unset_fields():
    async with Engine([users]) as engine:
        assert await engine.call(mixed, Patch(), MARKED) == [[], ["active"]]


def test_a_strict_model_reads_a_row():
    class Summary(pydantic.BaseModel, extra="forbid"):
        id: int
        member_id: int

    data = serde_for(Login).serialize(Login(id=1, member_id=2, member=Member(name="ada")))
    assert serde_for(Summary).deserialize(data) == Summary(id=1, member_id=2)


async def test_an_invocation_that_began_with_the_member_keeps_it(monkeypatch):
    monkeypatch.setattr(journal, "CURRENT_RULES", 3)
    monkeypatch.setattr(journal, "RULES_FIELD", pb.IssuedAt(rules=3).SerializeToString())
    async with Engine([users]) as engine:
        assert await engine.call_by_name("users", "as_bytes", MARKED) == list(MARKED)


def test_the_node_keeps_a_member_that_the_app_has_passed_on():
    def entries(received, passed):
        value, headers = pb.Value(content=msgspec.json.encode(received)), [pb.Header(key=PATH_HEADER, value="/")]
        messages = {
            MessageType.INPUT: pb.InputCommandMessage(value=value, headers=headers),
            MessageType.CALL: pb.CallCommandMessage(parameter=msgspec.json.encode(passed)),
            MessageType.CALL_COMPLETION: pb.Notification(completion_id=1, value=value),
        }
        return b"".join(encode_frame(code, message.SerializeToString()) for code, message in messages.items())

    row = SimpleNamespace(by=InvokedBy.SERVICE, flow=None)
    for passed in (PLAIN, MARKED):
        stored = entries(MARKED, passed)
        assert MemberFilter(row, stored).apply(stored) == entries(passed, passed)


def test_only_the_member_is_removed_from_random_json(seed):
    draw = random.Random(seed)
    leaves = [None, 1.5, 10**30, "é", ',"$defaulted":["a"]}', "\\", {"$defaulted": 1}, {'a,"$defaulted': ["a"]}]

    def pair(depth):
        if depth == 0 or draw.random() < 0.2:
            return (draw.choice(leaves),) * 2
        pairs = [pair(depth - 1) for _ in range(draw.randrange(3))]
        marked, plain = ([each[side] for each in pairs] for side in (0, 1))
        if draw.random() < 0.3:
            return marked, plain
        return dict(enumerate(marked)) | draw.choice([{}, {"$defaulted": ["a", "é"]}]), dict(enumerate(plain))

    for _ in range(500):
        marked, plain = map(msgspec.json.encode, pair(4))
        assert without_defaulted(marked) == plain
        assert without_defaulted(b"\0" + marked) == b"\0" + marked
