"""Selects, among the fields that a service has gained, those that this process lacks.

A node can't tell which code runs behind one address or version, so it tells every attempt of them.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import lru_cache

import msgspec

from holdfast._values.type_names import is_full_name
from holdfast_proto import endpoint_pb2 as ep
from holdfast_proto.values.schemas import WHOLE_CLASS, Fields


@lru_cache(maxsize=64)
def lacked_here(added: bytes, own_types: Callable[[], str]) -> Sequence[ep.NewerField]:
    """Return those of `Open.added_fields` that the app lacks. ``own_types`` returns its ``RegisterRequest.types``.

    The newer code lacks none, so its narrower classes read what they like, and its attempts check nothing.
    """
    own = msgspec.json.decode(own_types() or "{}", type=dict[str, dict[str, str]])
    lacked = [each for each in ep.NewerFields.FromString(added).fields if own and _lacks(own, each)]
    # A title would also match the class's namesakes, and any TypedDict. A class that has moved, or is local, needs it.
    exact = {(each.type.partition("@")[0], each.name) for each in lacked if is_full_name(each.type)}
    return [each for each in lacked if (each.type, each.name) not in exact]


def _lacks(own: Mapping[str, Fields], field: ep.NewerField) -> bool:
    if field.name.startswith(WHOLE_CLASS):
        return field.type not in own
    return field.type in own and field.name not in own[field.type]
