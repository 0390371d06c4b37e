"""The version of an object's state, which lets an operator's edit detect a concurrent write."""

from __future__ import annotations

import base64
import hashlib

from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.tables import TableReader


def state_version(storage: TableReader, service: str, key: str) -> str:
    """Return a hash of all names and values of a key's state, without the pending writes of a running handler.

    Restate's command line computes the same hash, so the algorithm is fixed.
    """
    digest = hashlib.sha256()
    for number, (name, row) in enumerate(storage.scan(t.STATE, t.object_group(service, key))):
        digest.update(b"%b\x01%b\x02%b\x03" % (number.to_bytes(8, "big"), name, t.state_value(row) or b""))
    return base64.urlsafe_b64encode(digest.digest()).rstrip(b"=").decode()
