"""No input makes an admin route fail with an internal error.

Each request starts from a valid one, if `BODIES` has it, and has a few parts replaced by values that are drawn from the
route's OpenAPI schema or that break it.
"""

import asyncio
import http.client
import json
import random
import re
from contextlib import closing
from urllib.parse import quote, urlencode

import pytest

from tests.cluster.admin.live_node import TOKENS, live_node
from tests.waiting import SECONDS_MAX

NUMBERS = [0, 1, -1, 2**31, 2**32 - 1, 2**32, 2**63 - 1, 2**63, 2**64 - 1, 2**64, -(2**63) - 1, 10**400]
TEXTS = [
    "", " ", "x", "\0", "\x1f", "\x1fa\x1f", "a\r\nb", "é😀", "\ud800", "²", "'", "%", "*", "..", "a/b", "a=b", "{",
    "😀" * 200, "-1", "0s", "1h", "nan", "9" * 30, "9" * 5_000, "9" * 30 + "d", "9" * 5_000 + "/s", "0001-01-01",
    "9999-12-31T23:59:59-23:00", "latest", "matches", "retry_max_attempts=" + "9" * 30, "AAAA", "x" * 600,
]  # fmt: skip
OTHERS = [None, True, 1.5, 1e308, [], {}, [None], [[]], {"": None}]
NOT_JSON = [b"", b"{", b"\xff", b"[" * 5_000, b'{"a":' * 400 + b"1" + b"}" * 400]
ADDRESSES = re.compile(r"(^|_)(uri|url|arn|address)$")
"""The fields that the node would connect to. They get no text that could name a host."""

SCHEDULE = {"name": "known", "target": "orders/nap", "input": "x", "cron": "0 0 1 1 *"}
BODIES = {
    "/schedules": SCHEDULE,
    "/schedules/{name}": SCHEDULE,
    "/schedules/{name}/backfill": {"from": "2020-06-01", "until": "2021-06-01"},
    "/kafka-clusters": {"name": "known", "properties": {"bootstrap.servers": "only-stored.invalid:1"}},
    "/subscriptions": {"source": "kafka://known/topic", "sink": "service://orders/nap"},
    "/jobs": {"action": "restart", "filter": {"service": "mail"}},
    "/jobs/preview": {"action": "kill", "filter": {"service": "mail"}},
    "/limits/rules": [{"pattern": "a", "precondition": {"type": "matches", "version": 1}}],
    "/limits/rules/bulk-delete": [{"pattern": "a"}],
    "/services/{service}/state": {"object_key": "a", "new_state": {}},
}


class Requests:
    """Draws the requests of one route."""

    def __init__(self, rng, schemas, known):
        self._rng, self._schemas, self._known = rng, schemas, known

    def draw(self, path, operation):
        rng, query, body = self._rng, {}, None
        target, parameters = path, operation.get("parameters", ())
        for each in parameters:
            name, is_changed = each["name"], rng.random() < 1 / (1 + len(parameters))
            value = self._value(each["schema"], name) if is_changed else rng.choice(self._known.get(name, ["known"]))
            if each["in"] == "path":
                target = target.replace(f"{{{name}}}", quote(str(value), safe="", errors="surrogatepass"))
            elif is_changed or each.get("required"):
                query[name] = value
        if "requestBody" in operation:
            schema = operation["requestBody"]["content"]["application/json"]["schema"]
            body = json.dumps(self._value(schema, "", BODIES.get(path))).encode()
            body = rng.choice(NOT_JSON) if rng.random() < 0.05 else body
        return f"{target}?{urlencode(query, doseq=True, errors='surrogatepass')}", body

    def _value(self, schema, name, valid=None):
        rng = self._rng
        if ADDRESSES.search(name):
            return rng.choice(["", *OTHERS])
        while "$ref" in schema or "anyOf" in schema:
            schema = rng.choice(schema.get("anyOf") or [self._schemas[schema["$ref"].rpartition("/")[2]]])
        kind = schema.get("type") if rng.random() > 0.07 else None
        if "enum" in schema and rng.random() < 0.7:
            return rng.choice(schema["enum"])
        if kind == "object" and (members := schema.get("properties")):
            valid = valid or {}
            names = [each for each in schema.get("required", ()) if each not in valid]
            names += rng.choices(list(members), k=rng.randint(1, 2))
            return valid | {each: self._value(members[each], each, valid.get(each)) for each in names}
        if kind == "object":
            return {rng.choice(TEXTS): self._value(schema.get("additionalProperties") or {}, "")}
        if kind == "array":
            return [self._value(schema.get("items") or {}, name, valid and valid[0]) for _ in range(rng.randint(1, 2))]
        if name in self._known and rng.random() < 0.4:
            return rng.choice(self._known[name])
        pools = {"integer": NUMBERS, "number": NUMBERS, "string": TEXTS, "boolean": [True, False], "null": [None]}
        return rng.choice(pools.get(str(kind)) or rng.choice([NUMBERS, TEXTS, OTHERS]))


async def known_names(live):
    """Create things for the requests to name, and return them by the name of the parameter or field."""
    created = {
        path: await live.ok("POST", path, BODIES[path])
        for path in ("/schedules", "/kafka-clusters", "/subscriptions", "/jobs")
    }
    invocations = [await live.send(f"/{target}/send") for target in ("orders/nap", "orders/fail", "signup/a/run")]
    return {
        "invocation": invocations,
        "invocation_ids": invocations,
        "id": [created["/jobs"]["id"], created["/subscriptions"]["id"], *invocations[:1]],
        "service": ["signup"],
        "handler": ["run"],
        "deployment": list(live.node.core.catalog.deployments),
        "partition": ["1"],
        "verb": ["pause", "resume", "restart-as-new"],
    }


def exchange(port, method, target, body):
    headers = {"authorization": f"Bearer {TOKENS['ada']}", "content-type": "application/json"}
    with closing(http.client.HTTPConnection("127.0.0.1", port, timeout=SECONDS_MAX)) as connection:
        connection.request(method, target, body, headers)
        response = connection.getresponse()
        return response.status, response.read()


@pytest.mark.slow
@pytest.mark.parametrize("count", [30, pytest.param(500, marks=[pytest.mark.long, pytest.mark.timeout(900)])])
async def test_no_input_causes_an_internal_error(tmp_path, seed, count):
    async with live_node(tmp_path) as live:
        document, known, failures = await live.ok("GET", "/openapi"), await known_names(live), []
        routes = [(method, path) for path, methods in document["paths"].items() for method in methods]
        # What removes the known things comes last.
        for method, path in sorted(
            routes, key=lambda each: (each[0] != "get", each[0] == "delete", "deploy" in each[1])
        ):
            operation = document["paths"][path][method]
            requests = Requests(random.Random(f"{seed} {method} {path}"), document["components"]["schemas"], known)
            for target, body in dict.fromkeys(requests.draw(path, operation) for _ in range(count)):
                status, content = await asyncio.to_thread(exchange, live.node.admin.port, method.upper(), target, body)
                if status == 500:
                    failures.append(f"{method} {target:.200} {body!r:.300}: {content!r:.100}")
        assert not failures, "\n".join(failures)
        assert all(each.failure is None for each in live.node.processors.values())


async def test_numbers_beyond_their_range_are_refused(tmp_path):
    async with live_node(tmp_path) as live:
        invocation = await live.send("/orders/fail/send")
        await live.until_completed(1)
        for request in (
            ("POST", "/limits/rules/bulk-delete", [{"pattern": "a", "expected_version": -1}]),
            ("PUT", "/limits/rules", [{"pattern": "a", "precondition": {"type": "matches", "version": 2**64}}]),
            ("PUT", "/limits/rules/a", {"rate": "9" * 5_000 + "/s"}),
            ("PATCH", f"/invocations/{invocation}/restart-as-new?from={2**32 - 1}"),
        ):
            assert (await live.request(*request))[0] in (400, 409, 422), request[1]
