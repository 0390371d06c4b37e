"""References that follow from a name or from an item of a batch, rather than from their position.

After a restore, items form other batches, and signals and events come in another order. A reference that follows from
its position then stands for other work.
"""

from __future__ import annotations

from hashlib import blake2b
from uuid import UUID

from holdfast._handler.diagnostics.location import caller
from holdfast._handler.features.batches import Batch
from holdfast.errors import UsageError
from holdfast_proto.names.identifiers import renewed_seed


class NamedReferences:
    """Derives the named references of one attempt."""

    def __init__(self, seed: int, batch: Batch | None) -> None:
        self._seed = seed
        self._batch = batch
        self._made: dict[tuple[str, int | None], UUID] = {}  # A reset renews none that its kept part has drawn.

    def derive(self, name: object, item: int | None, renewal: int) -> UUID:
        """``renewal`` is `Resets.renewal`. Raises UsageError."""
        if name is not ... and (not isinstance(name, str) or not name):
            raise UsageError(f"the name for ctx.uuid must be a string that is not empty, got {name!r}, in {caller()}")
        if self._batch is None and item is not None:
            raise UsageError(f"ctx.uuid takes an item only in a handler with the option batch, in {caller()}")
        seed = self._seed if self._batch is None else self._batch.seed_of(item, self._seed)
        text = name if isinstance(name, str) else ""
        digest = blake2b(
            f"{renewed_seed(seed, renewal)} {text}".encode(errors="surrogatepass"), digest_size=16
        ).digest()
        made = self._made.setdefault((text, item), UUID(bytes=digest, version=4))
        if self._batch is not None and item is not None:
            self._batch.add_reference(made, item)
        return made
