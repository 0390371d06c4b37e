"""Every route of the ingress, and the errors for paths that match none."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from holdfast_cluster.core.ingress.routes import (
    ById,
    ByIdempotencyKey,
    ByWorkflow,
    CallRoute,
    CompleteAwakeable,
    Find,
    FindMode,
    Health,
    Route,
    RouteError,
    Signal,
    parse_route,
)


def is_keyed(service: str) -> bool:
    return service in ("counter", "publish")


ROUTES: list[tuple[str, str, Route]] = [
    ("POST", "/greeter/greet", CallRoute("greeter", None, "greet")),
    ("GET", "/greeter/greet", CallRoute("greeter", None, "greet")),
    ("POST", "/greeter/greet/", CallRoute("greeter", None, "greet")),
    ("POST", "/greeter/greet/send", CallRoute("greeter", None, "greet", send=True)),
    ("POST", "/greeter/greet/send?delay=PT1S", CallRoute("greeter", None, "greet", True, 1_000)),
    ("POST", "/greeter/greet/send?Delay=1s", CallRoute("greeter", None, "greet", True, 1_000)),
    ("POST", "/greeter/greet/send?x=1&delay=1h%2030m", CallRoute("greeter", None, "greet", True, 5_400_000)),
    ("POST", "/greeter/greet?x=1", CallRoute("greeter", None, "greet")),
    ("POST", "/counter/ada/add", CallRoute("counter", "ada", "add")),
    ("POST", "/counter/ada/add/send", CallRoute("counter", "ada", "add", send=True)),
    ("POST", "/counter/ada/send", CallRoute("counter", "ada", "send")),
    ("POST", "/counter/a%2Fb%20%C3%A9/add", CallRoute("counter", "a/b é", "add")),
    ("POST", "/counter/\xc3\xa9/add", CallRoute("counter", "é", "add")),
    ("POST", "/counter//add", CallRoute("counter", "", "add")),
    ("POST", "/greeter/greet/oops", CallRoute("greeter", "greet", "oops")),  # the catalog refuses the key later
    ("POST", "/restate/call/greeter/greet", CallRoute("greeter", None, "greet", long=True)),
    ("POST", "/restate/call/counter/ada/add", CallRoute("counter", "ada", "add", long=True)),
    ("POST", "/restate/call/counter//add", CallRoute("counter", "", "add", long=True)),
    ("POST", "/restate/send/greeter/greet?delay=5s", CallRoute("greeter", None, "greet", True, 5_000, True)),
    ("POST", "/holdfast/send/counter/ada/add", CallRoute("counter", "ada", "add", True, long=True)),
    ("POST", "/restate/scope/s/call/greeter/greet", CallRoute("greeter", None, "greet", long=True, scope="s")),
    (
        "POST",
        "/restate/scope/s/call/counter/ada/add?limit-key=a/b",
        CallRoute("counter", "ada", "add", long=True, scope="s", limit_key="a/b"),
    ),
    ("POST", "/restate/scope/s/send/greeter/greet?delay=5", CallRoute("greeter", None, "greet", True, 5, True, "s")),
    ("GET", "/restate/invocation/inv_1/attach", Find(FindMode.ATTACH, ById("inv_1"))),
    ("GET", "/restate/invocation/inv_1/output", Find(FindMode.OUTPUT, ById("inv_1"))),
    ("GET", "/restate/attach/inv_1", Find(FindMode.ATTACH, ById("inv_1"))),
    ("HEAD", "/greeter/greet", CallRoute("greeter", None, "greet")),
    ("HEAD", "/holdfast/output/inv_1", Find(FindMode.OUTPUT, ById("inv_1"))),
    ("GET", "/restate/invocation/s/h/k/attach", Find(FindMode.ATTACH, ByIdempotencyKey("s", None, "h", "k"))),
    ("GET", "/restate/invocation/s/o/h/k/output", Find(FindMode.OUTPUT, ByIdempotencyKey("s", "o", "h", "k"))),
    ("GET", "/restate/workflow/publish/ep1/attach", Find(FindMode.ATTACH, ByWorkflow("publish", "ep1"))),
    ("GET", "/restate/workflow/publish/ep1/output", Find(FindMode.OUTPUT, ByWorkflow("publish", "ep1"))),
    ("GET", "/restate/workflow/publish/ep1/status", Find(FindMode.STATUS, ByWorkflow("publish", "ep1"))),
    ("GET", "/restate/invocation/inv_1/status", Find(FindMode.STATUS, ById("inv_1"))),
    ("GET", "/restate/status/inv_1", Find(FindMode.STATUS, ById("inv_1"))),
    ("POST", "/restate/status", Find(FindMode.STATUS, None)),
    ("POST", "/restate/attach", Find(FindMode.ATTACH, None)),
    ("POST", "/restate/output", Find(FindMode.OUTPUT, None)),
    ("POST", "/restate/lookup", Find(FindMode.LOOKUP, None)),
    ("POST", "/restate/awakeables/sign_1x/resolve", CompleteAwakeable("sign_1x", True)),
    ("POST", "/restate/a/sign_1x/reject", CompleteAwakeable("sign_1x", False)),
    ("POST", "/restate/invocation/inv_1/signal/news", Signal(ById("inv_1"), "news", reject=False)),
    ("POST", "/restate/invocation/inv_1/signal/a%2Fb/reject", Signal(ById("inv_1"), "a/b", reject=True)),
    ("POST", "/restate/invocation/inv_1/signal/signal/reject", Signal(ById("inv_1"), "signal", reject=True)),
    ("POST", "/restate/invocation/inv_1/signal/reject", Signal(ById("inv_1"), "reject", reject=False)),
    ("POST", "/restate/workflow/publish/ep1/signal/x", Signal(ByWorkflow("publish", "ep1"), "x", reject=False)),
    ("POST", "/restate/invocation/s/h/k/signal/x", Signal(ByIdempotencyKey("s", None, "h", "k"), "x", reject=False)),
    ("GET", "/restate/health", Health()),
    ("POST", "//greeter/greet", CallRoute("greeter", None, "greet")),
    ("GET", "//restate/health", Health()),
]

NO_ROUTES = [
    ("GET", "/", 404, "/service/handler"),
    ("GET", "/greeter", 404, "/service/handler"),
    ("POST", "/a/b/c/d", 404, "no route"),
    ("POST", "/a/b/c/send/e", 404, "no route"),
    ("GET", "/openapi", 404, "no route"),
    ("GET", "/restate", 400, "no route for '/restate'"),
    ("GET", "/restate/nothing", 404, "no route"),
    ("GET", "/restate/invocation/inv_1", 400, "no route"),
    ("GET", "/restate/invocation/inv_1/nothing", 404, "no route"),
    ("GET", "/restate/workflow/publish/attach", 400, "no route"),
    ("POST", "/restate/call/greeter", 400, "no route"),
    ("POST", "/restate/call/a/b/c/d", 400, "no route"),
    ("POST", "/restate/awakeables/sign_1x", 400, "no route"),
    ("PUT", "/greeter/greet", 405, "PUT"),
    ("DELETE", "/counter/ada/add/send", 405, "DELETE"),
    ("POST", "/restate/health", 405, "GET"),
    ("POST", "/restate/attach/inv_1", 405, "GET"),
    ("GET", "/restate/lookup", 405, "POST"),
    ("GET", "/restate/awakeables/sign_1x/resolve", 405, "POST"),
    ("GET", "/restate/invocation/inv_1/signal/news", 405, "POST"),
    ("POST", "/restate/signal/news", 404, "no route"),
    ("POST", "/restate/nothing/x/signal/news", 404, "no route"),
    ("POST", "/greeter/greet?delay=5s", 400, "/send"),
    ("POST", "/greeter/greet/send?delay=soon", 400, "'soon' is not a duration"),
    ("POST", "/greeter/greet/send?delay=", 400, "not a duration"),
    ("POST", "/greeter/greet/send?delay=-1s", 400, "not a duration"),
    ("POST", "/counter/%ff/add", 400, "UTF-8"),
    ("POST", "/restate/scope//call/greeter/greet", 400, "/restate/scope/SCOPE/call"),
]


@pytest.mark.parametrize(("method", "target", "route"), ROUTES)
def test_routes(method: str, target: str, route: Route) -> None:
    assert parse_route(method.encode(), target.encode("latin-1"), is_keyed) == route


@pytest.mark.parametrize(("method", "target", "status", "expected_text"), NO_ROUTES)
def test_an_invalid_route_is_refused_with_the_reason(method: str, target: str, status: int, expected_text: str) -> None:
    with pytest.raises(RouteError) as caught:
        parse_route(method.encode(), target.encode("latin-1"), is_keyed)
    assert (caught.value.status, expected_text in caught.value.message) == (status, True), caught.value.message
    assert (status == 405) == bool(caught.value.allowed)


@given(st.sampled_from([b"GET", b"POST", b"PUT"]), st.binary(max_size=60))
def test_any_target_is_a_route_or_refused(method: bytes, rest: bytes) -> None:
    statuses = set()
    for start in (b"/", b"/restate/", b""):
        try:
            parse_route(method, start + rest, is_keyed)
        except RouteError as error:
            statuses.add(error.status)
    assert statuses <= {400, 404, 405}
