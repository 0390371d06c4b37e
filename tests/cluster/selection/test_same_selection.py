"""Every interface selects the same invocations for the same filter, and refuses a filter that is empty or unknown.

tests/ui/test_selection.py applies the same filters to the web UI.
"""

from __future__ import annotations

import time
from urllib.parse import urlencode

import grpc
import pytest

from holdfast_partition_processor.model.features.scope import within
from holdfast_proto import admin_pb2 as pb
from holdfast_proto.notation.quantity import parse_duration
from tests.cluster.selection.site import FILTERS, parameters_of, populate, running_site, selected_by
from tests.shared_nodes import shared


@pytest.fixture(scope="module")
def site():
    with running_site() as running:
        yield shared(running, running.node.address)


@pytest.fixture(scope="module")
def labels(site):
    return populate(site)


def options_of(parameters):
    return [word for name, value in parameters for word in (f"--{name}", value)]


def grpc_request(parameters):
    """Return the filter as a gRPC request, or None if that has no field for it."""
    given = dict(parameters)
    statuses = [value.upper() for name, value in parameters if name == "status"]
    if "where" in given or ("scope" in given and "key" not in given) or {"FAILED", "SUCCEEDED"} & set(statuses):
        return None
    times = {
        name: max(1, int(time.time() * 1000) - parse_duration(given[name])) for name in {"since", "until"} & set(given)
    }
    return pb.ListInvocationsRequest(
        service=given.get("service"),
        handler=given.get("handler"),
        key=within(given.get("scope", ""), given["key"]) if "key" in given else None,
        deployment_id=given.get("deployment"),
        statuses=statuses,
        attributes=dict(value.split("=") for name, value in parameters if name == "attribute"),
        created_after_ms=times.get("since"),
        created_before_ms=times.get("until"),
        page_size=7,
    )


def listed_by_grpc(site, request):
    with site.node.stubs() as (_, admin):
        while True:
            page = admin.ListInvocations(request, timeout=30)
            yield from page.invocations
            request.page_token = page.next_page_token
            if not request.page_token:
                return


@pytest.mark.parametrize("query", FILTERS)
def test_all_interfaces_select_the_same_invocations(site, labels, query, monkeypatch):
    monkeypatch.setattr("holdfast_cluster.cli.common.selection.PAGE", 7)
    parameters, expected = parameters_of(site, query), selected_by(labels, query)
    options = options_of(parameters)

    listed = site.node.json("invocations", "list", "--limit", "1000", *options)["invocations"]
    assert sorted(item["id"] for item in listed) == sorted(expected)

    rows = site.request("GET", f"/invocations?{urlencode(parameters)}")[1]["rows"]
    assert [row["id"] for row in rows] == [item["id"] for item in listed]
    assert [row["status"].replace("-", "_") for row in rows] == [item["status"] for item in listed]
    counts = site.request("GET", f"/invocations/count?{urlencode(parameters)}")[1]["rows"]
    assert sum(row["n"] for row in counts) == len(expected)

    if (request := grpc_request(parameters)) is not None:
        assert sorted(item.id for item in listed_by_grpc(site, request)) == sorted(expected)

    completed = labels["succeeded"] | labels["failed"]
    unfinished = set().union(*labels.values()) - completed
    not_pausable = labels["scheduled"] | labels["ada_pending"] | labels["paused"]
    without_status = {
        "kill": unfinished,
        "cancel": unfinished,
        "purge": completed,
        "pause": unfinished - not_pausable,
        "resume": labels["paused"],
        "restart": labels["failed"],
    }
    for verb, default in without_status.items():
        if query in ("service=car", "deployment=dp_unknown"):
            assert site.node.cli("invocations", verb, "--dry-run", *options).code == 3
            continue
        wanted = expected if "--status" in options else expected & default
        assert sorted(site.node.json("invocations", verb, "--dry-run", *options)["ids"]) == sorted(wanted), verb


@pytest.mark.parametrize(
    "options", [("--service", "Cart"), ("--service", "cart", "--handler", "nope"), ("--handler", "nope")]
)
def test_an_unknown_name_is_an_error_when_changing_and_a_warning_when_listing(site, labels, options):
    killed = site.node.cli("invocations", "kill", *options, "--yes")
    listed = site.node.cli("invocations", "list", *options)
    assert (killed.code, listed.code) == (3, 0)
    assert repr(options[-1]) in killed.err
    assert repr(options[-1]) in listed.err


def test_a_known_service_without_matches_is_no_error(site, labels):
    assert site.node.json("invocations", "kill", "--service", "cart", "--key", "nobody", "--yes")["done"] == []


def test_blanks_around_the_equals_sign_of_an_attribute_are_ignored(site, labels):
    listed = site.node.json("invocations", "list", "--limit", "1000", "--attribute", "customer = 4711")["invocations"]
    assert sorted(item["id"] for item in listed) == sorted(selected_by(labels, "attribute=customer=4711")) != []
    assert "' 4711'" in site.node.cli("invocations", "list", "--attribute", "customer= 4711").err


BAD_FILTERS = [
    *(
        [(name, "")]
        for name in ("handler", "key", "scope", "deployment", "status", "attribute", "since", "until", "where")
    ),
    [("service", "")],
    [("attribute", "customer=")],
    [("where", "  ")],
    [("where", "status = 'paused') OR (true")],
    [("where", "status = 'paused' --\r) OR (true")],
    [("key", "ada"), ("key", "bob")],
    [("kye", "ada")],
    [("status", "runing")],
]


@pytest.mark.parametrize("bad", BAD_FILTERS, ids=urlencode)
def test_a_filter_that_is_empty_unknown_or_repeated_is_refused(site, labels, bad):
    parameters, name = [("status", "suspended"), *bad], bad[0][0]
    before = site.statuses(labels["ada"])
    for command in ("list", "kill", "cancel", "purge", "pause", "resume", "restart"):
        result = site.node.cli("invocations", command, *options_of(parameters), *["--yes"] * (command != "list"))
        assert (result.code, result.out) == (2, ""), command
        assert name in result.err
    for path in ("/invocations", "/invocations/count"):
        status, answer = site.request("GET", f"{path}?{urlencode(parameters)}")
        assert status == 400
        assert name in answer["message"]
    assert site.statuses(labels["ada"]) == before


@pytest.mark.parametrize(
    ("method", "message"),
    [
        *(
            ("ListInvocations", pb.ListInvocationsRequest(**{name: ""}))
            for name in ("service", "handler", "key", "deployment_id")
        ),
        ("ListInvocations", pb.ListInvocationsRequest(attributes={"customer": ""})),
        ("ListState", pb.ListStateRequest(service="cart", key="")),
        ("ListSchedules", pb.ListSchedulesRequest(service="")),
    ],
)
def test_grpc_refuses_an_empty_filter(site, method, message):
    with site.node.stubs() as (_, admin), pytest.raises(grpc.RpcError) as raised:
        getattr(admin, method)(message, timeout=30)
    assert raised.value.code() is grpc.StatusCode.INVALID_ARGUMENT
    assert "is empty" in raised.value.details()


@pytest.mark.parametrize(
    "command",
    [
        "state get cart ''",
        "state get cart --scope ''",
        "state clear cart ada --scope '' --yes",
        "schedules list --service ''",
        "cluster trim --node ''",
        "cluster transfer 0 ''",
        "deployments remove '' --drained",
        "invocations kill '' --yes",
        "invocations resume --service jobs --on '' --yes",
    ],
)
def test_other_commands_refuse_an_empty_value(site, command):
    result = site.node.cli(*(word.strip("'") for word in command.split()))
    assert result.code == 2
    assert "is empty" in result.err


@pytest.mark.parametrize(
    "path",
    [
        "/schedules?service=",
        "/schedules?servise=jobs",
        "/subscriptions?sink=",
        "/subscriptions?topic=orders",
        "/services/cart/state?key=",
        "/services/cart/state",
        "/limits?name=steps",
        "/invocations?columns=id,(SELECT+1)",
        "/invocations?sort=random()",
    ],
)
def test_other_routes_refuse_an_empty_or_unknown_parameter(site, path):
    assert site.request("GET", path)[0] == 400


def test_a_batch_refuses_a_filter_that_it_would_ignore(site, labels):
    batch = {"invocation_ids": list(labels["ada"]), "status": "paused"}
    assert site.request("POST", "/internal/invocations_batch_operations/kill", batch)[0] == 422
