"""Gives a call its row of the table, and stops the step if that would skip or repeat work; `calls` has the rules.

The row's key holds the cluster's id, because a cluster that was wiped repeats the references of its keys. It holds the
invocation's id, so that no restart under a new id depends on a row that is pruned with the old one.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, field
from functools import partial
from hashlib import blake2b
from operator import is_
from typing import Any

from msgspec.structs import replace

from holdfast._handler.attempt.invocation import Invocation
from holdfast._handler.journal.rules import DIRECT_CALL_RULES
from holdfast._handler.steps.model.references import StepDraws, StepOrigin, drawn_uuid
from holdfast._transactions.arguments import bound_rows
from holdfast._transactions.calls import Call, IdentityOption, Record, describe_call
from holdfast._transactions.earlier_calls import EarlierCall, EarlierCalls
from holdfast._transactions.left_changes import Habits
from holdfast._transactions.look_alikes import LookAlikes
from holdfast._transactions.refusals import refusal_of_same_identity
from holdfast._transactions.table import TABLE
from holdfast.errors import UsageError

GAP_POSITIONS_MAX = 4_096
"""A search for earlier calls ends after this many positions without a row. Even a failed call leaves one, unless the
database was unreachable. The table has no index by invocation, so the search has to name each reference."""
FIRST_GAP_POSITIONS_MAX = 32
"""The same for a step that is not known to be repeated, since each one that uses an identity pays for this."""

ReadRecords = Callable[[list[str]], Awaitable[Mapping[str, Record | None]]]
"""Returns those of the references that have a row, with None for a fence."""


class StepStopped(BaseException):
    """Ends a step that must pause or run again. A loop that catches Exception must not go on to other rows."""


@dataclass
class _Seen:
    """What one execution knows about the direct calls of the functions with one name."""

    earlier: EarlierCalls | None = None
    by_identity: dict[bytes, object] = field(default_factory=dict[bytes, object])  # The calls that have succeeded.
    habits: Habits = field(default_factory=Habits)
    look_alikes: LookAlikes = field(default_factory=LookAlikes)


class Placement:
    """The place of one call. ``data`` are its arguments by name. Raises what `stop` returns."""

    def __init__(
        self,
        invocation: Invocation,
        draws: StepDraws,
        name: str,
        function: Any,
        data: dict[str, Any],
        option: IdentityOption | None,
        *,
        is_direct: bool,
    ) -> None:
        origin = self._origin = draws.origin
        self._invocation, self._draws, self._name, self.is_direct = invocation, draws, name, is_direct
        self._code = getattr(function, "__code__", None)
        self._purpose = f"transaction {name}"
        self._seen: _Seen = draws.seen_calls.setdefault(self._purpose, _Seen())
        self.habits = self._seen.habits
        if origin.refusal is not None:
            raise self.stop(origin.refusal)
        try:
            identity = None if option is None else option.of(data)
        except UsageError as error:
            raise self.stop(error) from error.__cause__
        self._position = 0  # It stays 0 if the identity selects the row.
        if identity is not None and is_direct:
            origin.has_used_reference = True
            key = blake2b(invocation.id.encode()).digest() if draws.retries_earlier_steps else origin.reference()
            purpose = f"identity {getattr(function, '__qualname__', name)} {identity.digest}"
        else:
            self._position, key, purpose = draws.next_number(self._purpose), origin.reference(), self._purpose
        self.part = drawn_uuid(key, self._position, purpose).bytes
        """Tells this call from the others in the step."""
        self.reference = self._reference_of(self.part)
        rows = bound_rows(function) if is_direct else []
        values = [*data.values(), *rows]
        known: tuple[list[Any], Call] | None = origin.described_calls.get(self.part)
        self._is_repeated = origin.was_recorded or bool(origin.opening.resets) or known is not None
        is_old, readings = invocation.rules < DIRECT_CALL_RULES, origin.clock_readings_ms
        describe = partial(describe_call, data, rows, identity, readings, is_direct=is_direct, has_earlier_rules=is_old)
        # The step's first execution may have changed these very objects, so they count as they were then.
        if (
            known is None
            or len(known[0]) != len(values)
            or not all(map(is_, known[0], values))
            or known[1].has_replaced_rows(data)
        ):
            call = describe()
            if call.record.parameters is not None:
                call = self._seen.look_alikes.with_contents(call, data)
            known = origin.described_calls[self.part] = values, call
        self.call = self._seen.look_alikes.compared(known[1]) if known[1].record.contents else known[1]
        self._check_look_alikes()

    def _reference_of(self, part: bytes) -> str:
        owner = f"{self._origin.opening.cluster_id} {'' if self._origin.is_in_batch else self._invocation.id}"
        return blake2b(owner.encode(), key=part, digest_size=16).hexdigest()

    def stop(self, error: Exception) -> BaseException:
        """Return what to raise so that the step ends with ``error``, whatever the code around a direct call catches."""
        if not self.is_direct:
            return error
        self._origin.refusal = self._origin.refusal or error
        return StepStopped(str(error))

    # ---------------------------------------------------------------- the call's own row

    def check_record(self, stored: str | None) -> None:
        """Raise unless the committed row with this column ``arguments`` is the record of this call."""
        if stored is None:
            return
        if self.call.record.matches(record := Record.parse(stored)):
            self._seen.look_alikes.note_stored(self.call.record, record)
            self._check_look_alikes()
            return
        if self.is_direct:
            raise self._moved() if self._position else self._ambiguous()
        raise UsageError(
            f"the transaction step {self._name!r} was committed before with other arguments, so nothing was "
            "written now. Either it has taken another step's place, after a reset or a restore, or the handler "
            f"computes an argument anew in each attempt. Check the row of {TABLE} with the reference "
            f"'{self.reference}'. Set its column `arguments` to NULL if it stands for this work, or delete it to do "
            "this work too; then resume the invocation"
        )

    def _check_look_alikes(self) -> None:
        if self._seen.look_alikes.are_mixed_up:
            raise self._mixed_up()

    def note_success(self) -> None:
        """Raise if a different call of this execution has had the same identity, and so the same result."""
        if not self._position:
            call = self._code, {name: each.digests.value for name, each in self.call.arguments.items()}
            if self._seen.by_identity.setdefault(self.part, call) != call:
                raise self._ambiguous()

    # ---------------------------------------------------------------- the rows of other positions

    @property
    def needs_earlier_calls(self) -> bool:
        has_objects = self.call.has_rows or bool(self.call.record.contents)
        return self._seen.earlier is None and (not self._position or (self._is_repeated and has_objects))

    async def read_earlier_calls(self, read: ReadRecords, fence: Callable[[str], Awaitable[bool]]) -> EarlierCalls:
        """``fence`` keeps earlier attempts from committing a reference, or returns False if it is too late."""
        if self._seen.earlier is not None:  # A concurrent call was faster.
            return self._seen.earlier
        origin = self._origin
        calls, last = await self._read_calls_of(origin, read)
        # An execution of the code without the identity may be frozen in its next call.
        while origin.was_recorded and not self._position and not await fence(self._at(origin.reference(), last + 1)):
            previous, (calls, last) = last, await self._read_calls_of(origin, read)
            if last == previous:  # A later attempt has fenced it.
                break
        if self._draws.retries_earlier_steps and not self._position:
            for number in range(1, origin.number):
                calls += (await self._read_calls_of(replace(origin, number=number), read))[0]
        return EarlierCalls(calls)

    async def _read_calls_of(self, origin: StepOrigin, read: ReadRecords) -> tuple[list[EarlierCall], int]:
        """Return the committed calls of a step, and the last position that has a row."""
        calls: list[EarlierCall] = []
        key, last = origin.reference(), 0
        while True:
            size = GAP_POSITIONS_MAX if self._is_repeated or last else FIRST_GAP_POSITIONS_MAX
            positions = {self._at(key, each): each for each in range(last + 1, last + 1 + size)}
            if not (found := await read([*positions])):
                return calls, last
            calls += [
                EarlierCall(each, positions[each], record) for each, record in found.items() if record is not None
            ]
            last = max(positions[each] for each in found)

    def _at(self, step_reference: bytes, position: int) -> str:
        return self._reference_of(drawn_uuid(step_reference, position, self._purpose).bytes)

    def keep_earlier_calls(self, earlier: EarlierCalls) -> None:
        self._seen.earlier = self._seen.earlier or earlier
        self._seen.look_alikes.telling |= earlier.telling

    def earlier_reference(self) -> str | None:
        """Return the reference under which this call was committed before it had an identity, if it was."""
        if (earlier := self._seen.earlier) is None:
            return None
        if self._position:
            if (self.call.has_rows or earlier.telling) and earlier.has_moved(self.call, self._position):
                raise self._mixed_up() if earlier.telling else self._moved()
            return None
        if (reference := earlier.find(self.call)) is None and earlier.may_include(self.call):
            raise self._unrecognized()
        return reference

    # ---------------------------------------------------------------- errors

    def _moved(self) -> BaseException:
        problem = (
            f"call {self._position} of the transaction step {self._name!r} had other arguments before its step was "
            "repeated, so nothing was written now. Calls are matched by their position, and a loop may find other rows "
            "when it runs again. Tell the calls apart by a primary key: give the decorator an identity=, such as "
            "identity=lambda account: account.id. Change nothing else, and resume the invocation on the new code. The "
            f"calls that have committed are not repeated. This call's reference in {TABLE} is '{self.reference}'"
        )
        return self.stop(UsageError(problem))

    def _mixed_up(self) -> BaseException:
        problem = (
            f"the calls of the transaction step {self._name!r} differ only inside objects that have no key, and those "
            "have changed since its step last ran, so nothing was written now. If the loop has found other items or "
            "another order, give the decorator an identity=, make the code leave out the items that your tables have, "
            f"and run `DELETE FROM {TABLE} {self._own_rows}`. If it has the same items in the same order, run `UPDATE "
            f"{TABLE} SET arguments = NULL {self._own_rows}` instead. Then resume the invocation"
        )
        return self.stop(UsageError(problem))

    @property
    def _own_rows(self) -> str:
        return f"WHERE invocation = '{self._invocation.id}' AND step = '{self._name}'"

    def _ambiguous(self) -> BaseException:
        return self.stop(refusal_of_same_identity(self._name))

    def _unrecognized(self) -> BaseException:
        problem = (
            f"the transaction step {self._name!r} has committed calls before it had an identity=, and their records "
            "don't tell whether this call is one of them, so nothing was written now. They can tell only if the "
            "parameters are unchanged, the identity consists of arguments or their primary keys, and Holdfast 0.6 or "
            "newer began the invocation. Otherwise make the code leave out finished work, run `DELETE FROM "
            f"{TABLE} {self._own_rows}`, and resume the invocation"
        )
        return self.stop(UsageError(problem))
