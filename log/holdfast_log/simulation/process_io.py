"""One simulated process's view of its machine's disk and connections.

Each call is a named point at which the process may die, and network events are delivered only while it runs.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from holdfast_log.network.hello import Hello
from holdfast_log.network.messages import Parcel
from holdfast_log.network.transport import AddressSource, TransportEvents
from holdfast_log.network.transport_memory import MemoryTransport
from holdfast_log.runtime.files import FileId, write_all
from holdfast_log.simulated_disk import SimulatedDisk
from holdfast_log.simulation.process import Process


class ProcessDisk:
    """Implements `files.Disk`. ``on_synced`` is called with the path of each file whose content became durable."""

    def __init__(self, disk: SimulatedDisk, process: Process, on_synced: Callable[[str], None]) -> None:
        self._disk = disk
        self._process = process
        self._on_synced = on_synced
        self._paths: dict[int, str] = {}  # paths of the open files, by handle
        self._locks: set[int] = set()

    def release_handles(self) -> None:
        """Release handles and locks because the process ended. Its unsynced writes stay in the machine's cache."""
        for handle in [*self._paths, *self._locks]:
            self._disk.close(handle)
        self._paths.clear()
        self._locks.clear()

    # ------------------------------------------------------------ operations that change the disk

    def create(self, path: str) -> int:
        self._before("create")
        handle = self._disk.create(path)
        self._paths[handle] = path
        self._after("create")
        return handle

    def pwritev(self, handle: int, buffers: Sequence[bytes], offset: int) -> int:
        self._before("write")
        written = self._disk.pwritev(handle, buffers, offset)
        self._after("write")
        return written

    def allocate(self, handle: int, size: int) -> None:
        self._before("allocate")
        self._disk.allocate(handle, size)
        self._after("allocate")

    def fdatasync(self, handle: int) -> None:
        self._before("sync")
        self._disk.fdatasync(handle)
        self._on_synced(self._paths[handle])
        self._after("sync")

    def write_synced(self, handle: int, buffers: Sequence[bytes], offset: int) -> None:
        write_all(self, handle, buffers, offset)
        self.fdatasync(handle)

    def sync_directory(self, path: str) -> None:
        self._before("sync directory")
        self._disk.sync_directory(path)
        self._after("sync directory")

    def rename(self, path: str, new_path: str) -> None:
        self._before("rename")
        self._disk.rename(path, new_path)
        for handle, name in self._paths.items():
            if name == path:
                self._paths[handle] = new_path
        self._after("rename")

    def unlink(self, path: str) -> None:
        self._before("unlink")
        self._disk.unlink(path)
        self._after("unlink")

    def make_directory(self, path: str) -> None:
        self._process.check_alive()
        self._disk.make_directory(path)

    # ------------------------------------------------------------ other operations

    def list_directory(self, path: str) -> list[str]:
        self._process.check_alive()
        return self._disk.list_directory(path)

    def free_bytes(self, path: str) -> int:
        self._process.check_alive()
        return self._disk.free_bytes(path)

    def total_bytes(self, path: str) -> int:
        self._process.check_alive()
        return self._disk.total_bytes(path)

    def open(self, path: str) -> int:
        self._process.check_alive()
        handle = self._disk.open(path)
        self._paths[handle] = path
        return handle

    def close(self, handle: int) -> None:
        self._process.check_alive()
        self._disk.close(handle)
        self._paths.pop(handle, None)
        self._locks.discard(handle)

    def identify(self, path: str) -> FileId:
        self._process.check_alive()
        return self._disk.identify(path)

    def size(self, handle: int) -> int:
        self._process.check_alive()
        return self._disk.size(handle)

    def read(self, handle: int, size: int, offset: int) -> bytes:
        self._process.point("disk: read")
        return self._disk.read(handle, size, offset)

    def lock(self, path: str) -> int:
        self._process.check_alive()
        handle = self._disk.lock(path)
        self._locks.add(handle)
        return handle

    def _before(self, call: str) -> None:
        self._process.point(f"disk: before {call}")

    def _after(self, call: str) -> None:
        self._process.point(f"disk: after {call}")


class ProcessTransport:
    """Implements `Transport`. ``on_sent`` is called with each message before it is sent."""

    damaged = 0
    patience_seconds = 0.0

    def __init__(self, inner: MemoryTransport, process: Process, on_sent: Callable[[Parcel], None]) -> None:
        self._inner = inner
        self._process = process
        self._on_sent = on_sent

    def start(self, events: TransportEvents, incarnation: bytes, boot: bytes = b"") -> None:
        self._inner.start(_ProcessEvents(events, self._process), incarnation, boot)

    def connect(self, peer: str, address: str, source: AddressSource = AddressSource.METADATA) -> None:
        self._inner.connect(peer, address, source)

    def forget(self, peer: str) -> None:
        self._inner.forget(peer)

    def poll_slow_senders(self) -> list[str]:
        return self._inner.poll_slow_senders()

    def announce(self, size: int) -> None:
        """Do nothing, since processing takes no time here."""

    def send(self, peer: str, parcels: Sequence[Parcel]) -> bool:
        for parcel in parcels:
            self._on_sent(parcel)
        self._process.point("send: before")
        sent = self._inner.send(peer, parcels)
        self._process.point("send: after")
        return sent

    async def close(self) -> None:
        await self._inner.close()


class _ProcessEvents:
    """Implements `TransportEvents`."""

    def __init__(self, events: TransportEvents, process: Process) -> None:
        self._events = events
        self._process = process

    def on_connected(self, peer: Hello) -> None:
        self._process.run(lambda: self._events.on_connected(peer))

    def on_disconnected(self, peer: str) -> None:
        self._process.run(lambda: self._events.on_disconnected(peer))

    def on_messages(self, peer: str, parcels: Sequence[Parcel]) -> None:
        self._process.run(lambda: self._events.on_messages(peer, parcels))

    def on_dropped(self, peer: str, groups: Sequence[int]) -> None:
        self._process.run(lambda: self._events.on_dropped(peer, groups))
