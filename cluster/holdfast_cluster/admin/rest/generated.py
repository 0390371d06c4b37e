"""Routes that are generated from an operation's declaration, such as ``rest="POST /backups/{id}/verify"``.

``{id}`` in the path sets the request's field ``id``, and so does ``{backup=id}``. The other fields are query parameters
for GET and DELETE, where they must be scalars, and the JSON body for other methods. Unknown names are refused. The
response is the rpc's response as `document_of` writes it, which is also what the command line prints with ``--json``.

An operation is one rpc of the gRPC Admin service, declared with its permission and whether it is audited.
"""

from __future__ import annotations

import inspect
import re
from typing import Any

from google.protobuf.descriptor import Descriptor, FieldDescriptor
from google.protobuf.json_format import ParseDict, ParseError

from holdfast_cluster.admin.operations import Audit, Operation
from holdfast_cluster.admin.rest.routes import QueryParameter, Reply, RestRequest, Route
from holdfast_cluster.core.routing.admin_error import InvalidRequest, WrongShape

_PATH_FIELD = re.compile(r"\{(\w+)(?:=(\w+))?\}")
_INTEGER_MAXIMUMS = {
    FieldDescriptor.CPPTYPE_INT32: 2**31 - 1,
    FieldDescriptor.CPPTYPE_UINT32: 2**32 - 1,
    FieldDescriptor.CPPTYPE_INT64: 2**63 - 1,
    FieldDescriptor.CPPTYPE_UINT64: 2**64 - 1,
}


def path_fields(operation: Operation[Any, Any]) -> dict[str, str]:
    """Return the request field that each parameter in the path of the operation's route sets."""
    return {name: field or name for name, field in _PATH_FIELD.findall(operation.rest or "")}


def generated_route(operation: Operation[Any, Any]) -> Route:
    assert operation.rest is not None, f"{operation.name} declares no route"
    method, path = operation.rest.split()
    assert method != "GET" or operation.audit is Audit.NONE, f"GET {path} must not change anything"
    descriptor, in_path = operation.request_type.DESCRIPTOR, path_fields(operation)
    assert set(in_path.values()) <= set(descriptor.fields_by_name), f"{path} names a field that the request lacks"
    others = [field for field in descriptor.fields if field.name not in in_path.values()]
    has_body = method not in ("GET", "DELETE")
    query = () if has_body else tuple(map(_query_parameter, others))

    async def serve(request: RestRequest) -> Reply[Any]:
        fields = request.decode_body(dict[str, Any]) if has_body else {}
        if query:
            given = request.strict_query()
            fields = {each.name: each.parse(given[each.name]) for each in query if each.name in given}
        elif request.query and method != "GET":
            raise InvalidRequest(f"this route takes no query parameters, got {request.query[0][0][:80]!r}")
        for parameter, field in in_path.items():
            if field in fields:
                raise WrongShape(f"{field} is set by the path, so the body must not contain it")
            fields[field] = request.path[parameter]
        try:
            message = ParseDict(_with_proto_enums(descriptor, fields), operation.request_type())
        except (ParseError, RecursionError) as error:
            raise WrongShape(" ".join(str(error).split())[:500]) from None
        return Reply(await request.execute(operation, message))

    return Route(
        method=method,
        path=_PATH_FIELD.sub(r"{\1}", path),
        name=re.sub(r"(?<!^)(?=[A-Z])", "_", operation.name).lower(),
        description=inspect.getdoc(operation.implementation) or "",
        operations=(operation,),
        permission=operation.permission,
        query=query,
        body_type=operation.request_type if has_body and others else None,
        response_type=operation.response_type,
        statuses=(200,),
        serve=serve,
    )


def _query_parameter(field: Any) -> QueryParameter:
    is_scalar = not field.is_repeated and field.message_type is None
    assert is_scalar, f"{field.full_name} does not fit into a query"
    maximum = _INTEGER_MAXIMUMS.get(field.cpp_type)
    value_type = int if maximum else bool if field.cpp_type == FieldDescriptor.CPPTYPE_BOOL else str
    return QueryParameter(field.name, value_type, f"The field {field.full_name}.", maximum=maximum)


def _with_proto_enums(descriptor: Descriptor, document: Any) -> Any:
    """Return a JSON object with the values of its enum fields in upper case, as protobuf's parser expects them."""
    if not isinstance(document, dict):
        return document

    def convert(field: Any, value: Any) -> Any:
        if isinstance(value, list):
            return [convert(field, item) for item in value]
        if field.enum_type is not None and isinstance(value, str):
            return value.upper()
        return value if field.message_type is None or _is_map(field) else _with_proto_enums(field.message_type, value)

    return {name: convert(_field(descriptor, name, value), value) for name, value in document.items()}


def _field(descriptor: Descriptor, name: str, value: Any) -> Any:
    """Return the field for a member of a JSON object. Raises WrongShape, in terms of the documented JSON."""
    field = descriptor.fields_by_name.get(name) or descriptor.fields_by_camelcase_name.get(name)
    if field is None:
        raise WrongShape(f"there is no field {name[:80]!r}; expected one of {', '.join(descriptor.fields_by_name)}")
    if field.is_repeated and isinstance(value, str | int | float):
        raise WrongShape(f"{name} must be {'an object' if _is_map(field) else 'a list'}")
    return field


def _is_map(field: Any) -> bool:
    return field.message_type is not None and bool(field.message_type.GetOptions().map_entry)
