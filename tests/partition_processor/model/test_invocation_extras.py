"""The rarely used fields of an invocation's row are stored apart, so that other invocations don't pay for them."""

import msgspec

from holdfast_partition_processor.model.command import HandlerType, InvokedBy, Target
from holdfast_partition_processor.model.invocation import Extras, Invocation, Status

TARGET = Target("greeter", "greet", None, HandlerType.SERVICE)
ROW = Invocation(bytes(24), TARGET, Status.INVOKED, 0, 0, InvokedBy.INGRESS, b"", (), None, 0, 0, 0)


def test_a_change_of_one_extra_keeps_the_others_also_in_the_stored_row() -> None:
    row = ROW.with_extras(updates=(b"update",)).with_extras(rerun_index=7)
    stored = msgspec.msgpack.decode(msgspec.msgpack.encode(row), type=Invocation)
    assert (stored.updates, stored.rerun_index, stored.holds) == ((b"update",), 7, ())


def test_a_row_without_extras_has_their_defaults() -> None:
    assert Extras(*(getattr(ROW, name) for name in Extras.__struct_fields__)) == Extras()
    assert ROW.with_extras(awaits_events=True).with_extras(awaits_events=False) == ROW
