"""The mode in which values are written and read.

It is a context variable, because the interface `Serde` and the hooks of msgspec and pydantic take no further argument.
"""

from __future__ import annotations

from collections.abc import Callable, Generator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any, Literal

import msgspec
from msgspec.structs import replace


class Mode(msgspec.Struct, frozen=True):
    """What the serdes check and write. The defaults are those of a client, and of a new invocation."""

    checks_changes: bool = True
    """Refuse a value that its declared class would read back as another one; see `changes`."""
    conversions: Literal["accept", "warn", "refuse"] = "warn"
    """What to do with a value that an open type converts; see `open_types`."""
    refuses_losses: bool = True
    """Raise LossyValue for what would otherwise be converted with a warning, or lose a subclass's fields."""
    uses_notes: bool = True
    """Write and read the `notes` on keys and time zones."""
    writes_relationships: bool = True
    writes_unset_fields: bool = True
    sorts_dicts: bool = False
    sorts_all_sets: bool = False
    """Also sort the sets that journals hold in their own order; see `sort_sets`."""
    enforces_row_rules: bool = False
    """Validate a table's constraints. The handler of an HTTP caller's input relies on that."""
    keeps_subclasses: bool = False
    """The writer records the classes if JSON loses a subclass, so that loss needs no warning."""
    step_function: Any = None
    """The function of the step whose result is being written."""

    def unchecked(self) -> Mode:
        """Return the mode for JSON that no Python type will read."""
        return replace(self.accepting_losses(), checks_changes=False, writes_relationships=False)

    def accepting_losses(self) -> Mode:
        """Return the mode for a value whose loss has been found, and dealt with."""
        return replace(self, refuses_losses=False, conversions="accept")

    def tolerating_losses(self) -> Mode:
        """Return the mode for a step's result that no form keeps, which is then converted with a warning."""
        return replace(self, refuses_losses=False)

    def as_release_0_10(self) -> Mode:
        """Return the mode that accepts, writes and reads what release 0.10 did."""
        return replace(self, refuses_losses=False, uses_notes=False)

    def as_release_0_4(self) -> Mode:
        """Return the mode that accepts what release 0.4 accepted, and adds no members that it lacked."""
        earlier = self.as_release_0_10()
        return replace(earlier, conversions="accept", writes_relationships=False, writes_unset_fields=False)

    def sorted(self) -> Mode:
        """Return the mode that writes the very bytes of release 0.4."""
        return replace(self.as_release_0_4(), sorts_dicts=True)

    def canonical(self) -> Mode:
        """Return the mode in which equal values have equal bytes, however their dicts and sets were filled."""
        return replace(self.sorted(), sorts_all_sets=True)

    def for_http_input(self) -> Mode:
        return replace(self, enforces_row_rules=True)

    def keeping_subclasses(self) -> Mode:
        return replace(self, keeps_subclasses=True)


DEFAULT_MODE = Mode()
MODE: ContextVar[Mode] = ContextVar("holdfast_value_mode", default=DEFAULT_MODE)


@contextmanager
def in_mode(derive: Callable[[Mode], Mode]) -> Generator[None]:
    """Run a block in a mode that is derived from the current one, as in ``with in_mode(Mode.unchecked)``."""
    token = MODE.set(derive(MODE.get()))
    try:
        yield
    finally:
        MODE.reset(token)
