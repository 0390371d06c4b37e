"""``holdfast log``"""

from __future__ import annotations

import secrets
import sys
import time
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from typing import TYPE_CHECKING, Any, BinaryIO, TypeVar

import click

from holdfast_cluster.admin.documents import value_of
from holdfast_cluster.cli.common.connection import ANSWER_SECONDS_MAX, connect, failure_of
from holdfast_cluster.cli.common.dry_run import would
from holdfast_cluster.cli.common.failure import FAILED, UNAVAILABLE, USAGE, CommandFailed
from holdfast_cluster.cli.common.options import MAY_BE_EMPTY, confirmed, connected, is_preview, previewed
from holdfast_cluster.cli.common.output import print_fields, print_json, print_value
from holdfast_proto.text import printable_json

if TYPE_CHECKING:
    from holdfast_proto import log_pb2
    from holdfast_proto.log_pb2_grpc import LogStub


F = TypeVar("F", bound=Callable[..., Any])

BATCH_BYTES = 1024 * 1024
BATCH_RECORDS = 4_096
READ_BYTES = 64 * 1024


@click.group()
def log() -> None:
    """Append to and read public logs: replicated, durable sequences of records.

    \b
    Examples:
      holdfast log append 'hello' 'world'
      holdfast log read
      holdfast log tail --from 0
    """


def numbered(function: F) -> F:
    """``--log``, passed on as ``number``."""
    return click.option(
        "--log", "number", type=click.IntRange(0), default=0, show_default=True, metavar="N", help="Which log."
    )(function)


@log.command()
@click.argument("records", type=MAY_BE_EMPTY, nargs=-1)
@numbered
@click.option("--producer", metavar="ID", help="Append as this producer; needs --sequence.")
@click.option("--sequence", type=click.IntRange(0), metavar="N", help="Sequence number of the first record, from 0.")
@previewed
@connected
def append(
    records: tuple[str, ...], number: int, producer: str | None, sequence: int | None, address: str, as_json: bool
) -> None:
    """Append RECORDS, or each line of stdin when there are none. Returns when they are durable.

    Records that had to be resent, for example after a leader change, are in the log once. With --producer and
    --sequence the whole command is idempotent: running it again appends nothing.

    \b
    Examples:
      holdfast log append 'hello' 'world'
      holdfast log append --producer import --sequence 0 'line 1' 'line 2'
      journalctl -o json | holdfast log append --log 2
    """
    if (producer is None) != (sequence is None):
        raise CommandFailed("--producer and --sequence go together", USAGE)
    if is_preview():
        tail = _find_tail(LogConnection(address), number, local=False).tail_offset
        count = len(records) or sum(map(len, _lines(sys.stdin.buffer)))
        would(f"append {count:,} records to log {number}, from offset {tail} on", as_json, log=number, count=count)
        return
    appender = _Appender(LogConnection(address), number, producer or secrets.token_urlsafe(16), sequence or 0)
    try:
        for batch in [[record.encode() for record in records]] if records else _batches(_lines(sys.stdin.buffer)):
            appender.append(batch)
    except CommandFailed as failed:
        if appender.count == 0 and failed.exit_code != UNAVAILABLE:
            raise
        raise CommandFailed(f"{failed.message}\n{appender.how_to_go_on()}", failed.exit_code) from failed
    if as_json:
        print_json({"log": number, "count": appender.count, "offsets": appender.ranges})
    else:
        click.echo(f"appended {appender.count:,}" + (f" at {_shown(appender.ranges)}" if appender.ranges else ""))


class _Appender:
    """``ranges``: first and last offset of what was appended, those that follow each other joined."""

    def __init__(self, connection: LogConnection, log: int, producer_id: str, sequence: int) -> None:
        self.count = 0
        self.ranges: list[list[int]] = []
        self._connection = connection
        self._log = log
        self._producer_id = producer_id
        self._sequence = sequence

    def how_to_go_on(self) -> str:
        """After a failure: the records under way may be in the log, and are recognised when they come again."""
        place = f"--producer {self._producer_id} --sequence {self._sequence}"
        return f"appended before: {self.count:,}; the same command with {place} and only the rest appends none twice"

    def append(self, records: list[bytes]) -> None:
        """Raises CommandFailed."""
        from holdfast_proto import log_pb2

        request = log_pb2.AppendRequest(
            log=self._log, producer_id=self._producer_id, first_sequence=self._sequence, records=records
        )
        answer = self._connection.ask(lambda log, seconds: log.Append(request, timeout=seconds))
        self._sequence += len(records)
        self.count += len(records)
        for place in answer.appended:
            if not place.HasField("first_offset"):
                continue  # so long ago that the log does not remember where
            if self.ranges and self.ranges[-1][1] == place.first_offset - 1:
                self.ranges[-1][1] += place.count
            else:
                self.ranges.append([place.first_offset, place.first_offset + place.count - 1])


def _shown(ranges: Iterable[list[int]]) -> str:
    return ", ".join(f"offset {first}" if first == last else f"offsets {first} to {last}" for first, last in ranges)


def _lines(stream: BinaryIO) -> Iterator[list[bytes]]:
    """Lines as they come, those that are there at once together."""
    rest = b""
    while data := stream.read1(READ_BYTES):  # type: ignore[attr-defined]  # stdin is buffered
        *lines, rest = (rest + data).split(b"\n")
        if lines:
            yield lines
    if rest:
        yield [rest]


def _batches(chunks: Iterable[list[bytes]]) -> Iterator[list[bytes]]:
    """What one request takes."""
    for lines in chunks:
        batch: list[bytes] = []
        size = 0
        for line in lines:
            if batch and (size + len(line) > BATCH_BYTES or len(batch) >= BATCH_RECORDS):
                yield batch
                batch, size = [], 0
            batch.append(line)
            size += len(line)
        yield batch


@log.command(short_help="Print the existing records.")
@numbered
@click.option("--from", "from_offset", type=click.IntRange(0), metavar="N", help="First offset; default: the oldest.")
@click.option("--limit", type=click.IntRange(1), default=1_000, show_default=True, help="Maximum number of records.")
@click.option("--offsets", is_flag=True, help="Show each record's offset before it.")
@connected
def read(number: int, from_offset: int | None, limit: int, offsets: bool, address: str, as_json: bool) -> None:
    """Print the existing records, one per line, starting at the oldest or at an offset.

    \b
    Examples:
      holdfast log read
      holdfast log read --from 1200 --limit 10 --offsets
      holdfast log read --json
    """
    from holdfast_proto import log_pb2

    connection = LogConnection(address)
    if from_offset is None:
        from_offset = _find_tail(connection, number, local=True).first_offset
    shown: list[dict[str, Any]] = []
    tail = from_offset
    while limit > 0:
        request = log_pb2.ReadRequest(log=number, from_offset=from_offset, max_records=limit)
        answer = connection.ask(partial(_read, request))
        tail = answer.tail_offset
        if not answer.records:
            break
        for offset, record in enumerate(answer.records, answer.first_offset):
            if as_json:
                shown.append({"offset": offset, "value": value_of(record)})
            else:
                _print_record(offset, record, offsets)
        from_offset += len(answer.records)
        limit -= len(answer.records)
    if as_json:
        print_json({"log": number, "records": shown, "tail_offset": tail})
    elif from_offset < tail:
        click.echo(f"there is more, up to offset {tail - 1}; --limit ends it here", err=True)


@log.command(short_help="Print records and follow new ones.")
@numbered
@click.option("--from", "from_offset", type=click.IntRange(0), metavar="N", help="First offset; default: the tail.")
@click.option("--count", type=click.IntRange(1), metavar="N", help="Stop after this many records.")
@click.option("--offsets", is_flag=True, help="Show each record's offset before it.")
@connected
def tail(number: int, from_offset: int | None, count: int | None, offsets: bool, address: str, as_json: bool) -> None:
    """Print records, one per line, and then each new one, until interrupted (Ctrl-C).

    With --json, one document per record and line.

    \b
    Examples:
      holdfast log tail
      holdfast log tail --from 0 --count 100 --json
    """
    connection, shown = LogConnection(address), 0
    end = _find_tail(connection, number, local=True).tail_offset
    for answer in connection.tail(number, end if from_offset is None else from_offset):
        for offset, record in enumerate(answer.records, answer.first_offset):
            if as_json:
                click.echo(printable_json({"offset": offset, "value": value_of(record)}))
            else:
                _print_record(offset, record, offsets)
            shown += 1
            if shown == count:
                return


def _read(request: log_pb2.ReadRequest, log: LogStub, seconds: float) -> log_pb2.ReadResponse:
    return log.Read(request, timeout=seconds)


def _print_record(offset: int, record: bytes, with_offset: bool) -> None:
    """Byte by byte."""
    prefix = f"{offset}\t".encode() if with_offset else b""
    print_value(prefix + record)


@log.command("find-tail")
@numbered
@click.option("--local", is_flag=True, help="Use the contacted node's view, which may be stale.")
@click.option("--producer", metavar="ID", help="Also show this producer's next sequence number.")
@connected
def find_tail(number: int, local: bool, producer: str | None, address: str, as_json: bool) -> None:
    """Show a log's first and tail offsets, and its leader.

    \b
    Examples:
      holdfast log find-tail
      holdfast log find-tail --log 2 --producer import --json
    """
    found = _find_tail(LogConnection(address), number, local, producer)
    known = found.HasField("next_sequence")
    if as_json:
        document: dict[str, Any] = {
            "log": number,
            "first_offset": found.first_offset,
            "tail_offset": found.tail_offset,
            "leader": found.leader or None,
        }
        if producer:
            document |= {"next_sequence": found.next_sequence if known else None}
        print_json(document)
        return
    fields = [("first offset", f"{found.first_offset}"), ("tail offset", f"{found.tail_offset}")]
    fields.append(("leader", found.leader or "not known"))
    if producer:
        fields.append(
            ("next sequence", f"{found.next_sequence}" if known else "0 (the log does not know the producer)")
        )
    print_fields(fields)


def _find_tail(
    connection: LogConnection, number: int, local: bool, producer: str | None = None
) -> log_pb2.FindTailResponse:
    from holdfast_proto import log_pb2

    request = log_pb2.FindTailRequest(log=number, local=local, producer_id=producer or "")
    answer = connection.ask(lambda log, seconds: log.FindTail(request, timeout=seconds))
    assert isinstance(answer, log_pb2.FindTailResponse)
    return answer


@log.command(short_help="Delete records permanently.")
@click.argument("before", type=click.IntRange(0))
@numbered
@confirmed
@previewed
@connected
def trim(before: int, number: int, yes: bool, address: str, as_json: bool) -> None:
    """Permanently delete the records before offset BEFORE. Asks for confirmation unless --yes is given.

    \b
    Examples:
      holdfast log trim 5000
      holdfast log trim 5000 --log 2 --yes
    """
    from holdfast_proto import log_pb2

    if is_preview():
        there = _find_tail(LogConnection(address), number, local=False)
        count = max(0, min(before, there.tail_offset) - there.first_offset)
        would(f"forget {count:,} records of log {number}, before offset {before}", as_json, log=number, count=count)
        return
    if not yes:
        if as_json:
            raise CommandFailed("trimming with --json needs --yes", USAGE)
        if not click.confirm(f"Forget all records of log {number} before offset {before}?", err=True):
            raise CommandFailed("nothing was trimmed", FAILED)
    request = log_pb2.TrimRequest(log=number, before_offset=before)
    answer = LogConnection(address).ask(lambda log, seconds: log.Trim(request, timeout=seconds))
    if as_json:
        print_json({"log": number, "first_offset": answer.first_offset})
    else:
        click.echo(f"log {number} begins at offset {answer.first_offset}")


PAUSE_SECONDS = 0.1
TRY_SECONDS_MAX = 10.0
"""Far longer than it takes to find another leader."""
LEADER_SECONDS_MAX = 5.0
"""For an answer of the leader that the named node sent us to: it may have been frozen since."""


class LogConnection:
    """Asks the node that was named, or the leader that it names. What is asked is safe to ask twice."""

    def __init__(self, address: str) -> None:
        self._named = self._address = address

    def ask(self, call: Callable[[LogStub, float], Any]) -> Any:
        """The answer of one rpc; ``call`` is given the seconds it may take. Raises CommandFailed."""
        import grpc

        give_up = time.monotonic() + TRY_SECONDS_MAX
        while True:
            try:
                with connect(self._address) as node:
                    return call(node.log, ANSWER_SECONDS_MAX if self._address == self._named else LEADER_SECONDS_MAX)
            except grpc.RpcError as error:
                kind, _ = _details(error)
                gone = not kind and error.code() in (grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.DEADLINE_EXCEEDED)
                again = kind in ("not_leader", "unavailable") or (gone and self._address != self._named)
                if not again or time.monotonic() > give_up:
                    raise failure_of(error, self._address) from error
                self._turn(error)

    def _turn(self, error: Any) -> None:
        """To the leader that was named, or back to the node that the user named: it knows who leads, or will."""
        _, leader = _details(error)
        if leader and leader != self._address:
            self._address = leader
        else:
            self._address = self._named
            time.sleep(PAUSE_SECONDS)

    def tail(self, log: int, offset: int) -> Iterator[log_pb2.ReadResponse]:
        """Records from ``offset`` on. The node has answered before, so it may be away for a moment. Raises
        CommandFailed."""
        import grpc

        from holdfast_proto import log_pb2

        give_up = 0.0
        while True:
            try:
                with connect(self._address) as node:
                    answers = node.log.Tail(log_pb2.TailRequest(log=log, from_offset=offset))
                    answers.initial_metadata()  # it comes at once, though there may be no record for days
                    if answers.is_active():
                        give_up = 0.0
                    for answer in answers:
                        offset = answer.first_offset + len(answer.records)
                        yield answer
            except grpc.RpcError as error:
                give_up = give_up or time.monotonic() + TRY_SECONDS_MAX
                if error.code() is not grpc.StatusCode.UNAVAILABLE or time.monotonic() > give_up:
                    raise failure_of(error, self._address) from error
                self._turn(error)


def _details(error: Any) -> tuple[str, str]:
    """Which kind of LogError it is, and the leader's address if it has one."""
    from holdfast_cluster.public_log.errors import DETAILS_METADATA
    from holdfast_proto import log_pb2

    details: log_pb2.LogError = log_pb2.LogError()
    for name, value in error.trailing_metadata() or ():
        if name == DETAILS_METADATA:
            status = log_pb2.StatusDetails.FromString(value)
            if status.details:
                status.details[0].Unpack(details)
    return details.WhichOneof("kind") or "", details.not_leader.address
