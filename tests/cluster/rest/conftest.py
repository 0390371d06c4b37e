"""A REST client that checks every response against the OpenAPI document."""

import http.client
import json

import pytest
from jsonschema import Draft202012Validator

from holdfast_cluster.admin.rest import openapi
from holdfast_cluster.admin.rest.dispatch import ROUTES
from holdfast_cluster.admin.rest.routes import VERSION_MAX, split_target


@pytest.fixture(scope="session")
def closed_document():
    """The OpenAPI document, changed so that an object may have no fields other than the declared ones."""
    document = openapi.document(ROUTES, VERSION_MAX)
    for schema in document["components"]["schemas"].values():
        schema["additionalProperties"] = False
    return document


@pytest.fixture
def ask(real, closed_document):
    """A function that sends a request to the admin port, and returns the status and the decoded body."""

    def ask(method, target, body=None, **headers):
        connection = http.client.HTTPConnection("127.0.0.1", real.admin, timeout=30)
        try:
            encoded = None if body is None else json.dumps(body)
            connection.request(method, target, encoded, {"content-type": "application/json", **headers})
            response = connection.getresponse()
            data = response.read()
        finally:
            connection.close()
        decoded = json.loads(data) if data else None
        check_response(closed_document, method, target, response.status, decoded)
        return response.status, decoded

    return ask


def check_response(document, method, target, status, body):
    path = split_target(target.encode())[1]
    found = ROUTES.find(method, path)
    operation = document["paths"].get(path if isinstance(found, list) else found[0].path, {}).get(method.lower())
    if operation is None:
        assert status in (404, 405), f"{method} {path} is not in the OpenAPI document"
        return
    response = operation["responses"].get(str(status)) or operation["responses"][f"{status // 100}XX"]
    assert ("content" in response) == (body is not None)
    if body is not None:
        schema = response["content"]["application/json"]["schema"]
        Draft202012Validator({**schema, "components": document["components"]}).validate(body)
