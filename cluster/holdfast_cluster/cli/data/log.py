"""``holdfast log``"""

from __future__ import annotations

import codecs
import os
import shlex
import sys
import time
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from typing import TYPE_CHECKING, Any, BinaryIO, TypeVar

import click

from holdfast_cluster.admin.documents import value_of
from holdfast_cluster.cli.common.confirmation import confirm
from holdfast_cluster.cli.common.connection import RPC_SECONDS_MAX, connect, failure_of
from holdfast_cluster.cli.common.dry_run import print_dry_run
from holdfast_cluster.cli.common.failure import UNAVAILABLE, USAGE, CommandFailed
from holdfast_cluster.cli.common.options import MAY_BE_EMPTY, client_options, dry_run_option, is_dry_run, yes_option
from holdfast_cluster.cli.common.output import note, print_fields, print_json, print_value
from holdfast_proto.names.producers import TEMPORARY_PREFIX, temporary_producer_id
from holdfast_proto.notation.text import Unreadable, decode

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


def log_option(function: F) -> F:
    """Add ``--log`` as the parameter ``number``."""
    return click.option(
        "--log", "number", type=click.IntRange(0), default=0, show_default=True, metavar="N", help="The log's number."
    )(function)


@log.command()
@click.argument("records", type=MAY_BE_EMPTY, nargs=-1)
@log_option
@click.option("--producer", metavar="ID", help="Append as this producer; needs --sequence.")
@click.option("--sequence", type=click.IntRange(0), metavar="N", help="Sequence number of the first record, from 0.")
@dry_run_option
@client_options
def append(
    records: tuple[str, ...], number: int, producer: str | None, sequence: int | None, address: str, as_json: bool
) -> None:
    """Append RECORDS, or each line of stdin when there are none. Returns when they are durable.

    The input must be UTF-8. Its line ends, also CRLF, and a byte-order mark are not part of the records.

    Records that had to be resent, for example after a leader change, are in the log once. With --producer and
    --sequence the whole command is idempotent: running it again appends nothing, and it fails if the log has other
    records with these sequence numbers.

    \b
    Examples:
      holdfast log append 'hello' 'world'
      holdfast log append --producer import --sequence 0 'line 1' 'line 2'
      journalctl -o json | holdfast log append --log 2
    """
    if (producer is None) != (sequence is None):
        raise CommandFailed("--producer and --sequence must be used together", USAGE)
    if is_dry_run():
        tail = _find_tail(LogConnection(address), number, local=False).tail_offset
        count = len(records) or _count_lines(sys.stdin.buffer)
        print_dry_run(
            f"append {count:,} records to log {number}, from offset {tail} on", as_json, log=number, count=count
        )
        return
    if not records:
        _check_file(sys.stdin.buffer)
    appender = _Appender(LogConnection(address), number, producer or temporary_producer_id(), sequence or 0)
    try:
        for batch in [[record.encode() for record in records]] if records else _batches(_lines(sys.stdin.buffer)):
            appender.append(batch)
    except CommandFailed as failed:
        if appender.count == 0 and failed.exit_code != UNAVAILABLE:
            raise
        raise CommandFailed(f"{failed.message}\n{appender.resume_advice()}", failed.exit_code) from failed
    if as_json:
        print_json({"log": number, "count": appender.count, "offsets": appender.ranges})
    else:
        click.echo(
            f"appended {appender.count:,}" + (f" at {_format_ranges(appender.ranges)}" if appender.ranges else "")
        )


class _Appender:
    """Appends batches as one producer. ``ranges`` holds the first and last offset of each contiguous run."""

    def __init__(self, connection: LogConnection, log: int, producer_id: str, sequence: int) -> None:
        self.count = 0
        self.ranges: list[list[int]] = []
        self._connection = connection
        self._log = log
        self._producer_id = producer_id
        self._sequence = sequence

    def resume_advice(self) -> str:
        """Explain how to resume after a failure. Records in flight may be stored; resent ones are deduplicated."""
        options = f"--producer {shlex.quote(self._producer_id)} --sequence {self._sequence}"
        when = " within an hour" if self._producer_id.startswith(TEMPORARY_PREFIX) else ""
        return f"appended so far: {self.count:,}; to continue without duplicates{when}, append the rest with {options}"

    def append(self, records: list[bytes]) -> None:
        from holdfast_proto import log_pb2

        request = log_pb2.AppendRequest(
            log=self._log, producer_id=self._producer_id, first_sequence=self._sequence, records=records
        )
        response = self._connection.rpc(lambda log, seconds: log.Append(request, timeout=seconds))
        self._sequence += len(records)
        self.count += len(records)
        for span in response.appended:
            if not span.HasField("first_offset"):
                continue  # The log has deduplicated these records, but has dropped their offsets.
            if self.ranges and self.ranges[-1][1] == span.first_offset - 1:
                self.ranges[-1][1] += span.count
            else:
                self.ranges.append([span.first_offset, span.first_offset + span.count - 1])


def _format_ranges(ranges: Iterable[list[int]]) -> str:
    return ", ".join(f"offset {first}" if first == last else f"offsets {first} to {last}" for first, last in ranges)


def _check_file(stream: BinaryIO) -> None:
    """Refuse a file that is not text before any of it is appended. A pipe can't be read ahead. Raises CommandFailed."""
    if stream.seekable() and (sys.platform != "win32" or os.path.isfile(stream.fileno())):  # There, pipes claim it too.
        start = stream.tell()
        _count_lines(stream)
        stream.seek(start)


def _count_lines(stream: BinaryIO) -> int:
    return sum(map(len, _lines(stream)))


def _lines(stream: BinaryIO) -> Iterator[list[bytes]]:
    """Yield lines as they arrive, grouping those that are available at the same time. Raises CommandFailed."""
    rest, count = bytearray(), 0
    while data := stream.read1(READ_BYTES):  # type: ignore[attr-defined]  # stdin is buffered
        rest += data
        if b"\n" in data:  # Splitting after each read would take quadratic time for a long line.
            *lines, last = bytes(rest).split(b"\n")
            rest = bytearray(last)
            yield [_record(line, number) for number, line in enumerate(lines, count + 1)]
            count += len(lines)
    if count == 0 and b"\r" in rest.rstrip(b"\r"):  # Elsewhere a CR stays in its line, as in a progress bar.
        raise CommandFailed("the lines of the input end with CR alone: save it with LF or CRLF", USAGE)
    if rest.removeprefix(codecs.BOM_UTF8):
        yield [_record(bytes(rest), count + 1)]


def _record(line: bytes, number: int) -> bytes:
    """Any line may have a byte-order mark, since `cat` joins files."""
    try:
        return decode(line).removesuffix("\r").encode()
    except Unreadable as error:
        raise CommandFailed(f"line {number:,} of the input {error}", USAGE) from None


def _batches(chunks: Iterable[list[bytes]]) -> Iterator[list[bytes]]:
    """Split groups of lines into batches that fit into one request."""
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
@log_option
@click.option("--from", "from_offset", type=click.IntRange(0), metavar="N", help="First offset; default: the oldest.")
@click.option("--limit", type=click.IntRange(1), default=1_000, show_default=True, help="Maximum number of records.")
@click.option("--offsets", is_flag=True, help="Show each record's offset before it.")
@client_options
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
    printed: list[dict[str, Any]] = []
    tail = from_offset
    while limit > 0:
        request = log_pb2.ReadRequest(log=number, from_offset=from_offset, max_records=limit)
        response = connection.rpc(partial(_read, request))
        tail = response.tail_offset
        if not response.records:
            break
        for offset, record in enumerate(response.records, response.first_offset):
            if as_json:
                printed.append({"offset": offset, "value": value_of(record)})
            else:
                _print_record(offset, record, offsets)
        from_offset += len(response.records)
        limit -= len(response.records)
    if from_offset < tail:
        note(f"the output was cut off by --limit; the log continues to offset {tail - 1}", more=True)
    if as_json:
        print_json({"log": number, "records": printed, "tail_offset": tail})


@log.command(short_help="Print records and follow new ones.")
@log_option
@click.option("--from", "from_offset", type=click.IntRange(0), metavar="N", help="First offset; default: the tail.")
@click.option("--count", type=click.IntRange(1), metavar="N", help="Stop after this many records.")
@click.option("--offsets", is_flag=True, help="Show each record's offset before it.")
@client_options
def tail(number: int, from_offset: int | None, count: int | None, offsets: bool, address: str, as_json: bool) -> None:
    """Print records, one per line, and then each new one, until interrupted (Ctrl-C).

    With --json, one document per record and line.

    \b
    Examples:
      holdfast log tail
      holdfast log tail --from 0 --count 100 --json
    """
    connection, printed = LogConnection(address), 0
    end = _find_tail(connection, number, local=True).tail_offset
    for response in connection.tail(number, end if from_offset is None else from_offset):
        for offset, record in enumerate(response.records, response.first_offset):
            if as_json:
                print_json({"offset": offset, "value": value_of(record)}, indent=None)
            else:
                _print_record(offset, record, offsets)
            printed += 1
            if printed == count:
                return


def _read(request: log_pb2.ReadRequest, log: LogStub, seconds: float) -> log_pb2.ReadResponse:
    return log.Read(request, timeout=seconds)


def _print_record(offset: int, record: bytes, with_offset: bool) -> None:
    prefix = f"{offset}\t".encode() if with_offset else b""
    print_value(prefix + record)


@log.command("find-tail")
@log_option
@click.option("--local", is_flag=True, help="Use the contacted node's view, which may be stale.")
@click.option("--producer", metavar="ID", help="Also show this producer's next sequence number.")
@client_options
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
    fields.append(("leader", found.leader or "unknown"))
    if producer:
        fields.append(("next sequence", f"{found.next_sequence}" if known else "0 (unknown producer)"))
    print_fields(fields)


def _find_tail(
    connection: LogConnection, number: int, local: bool, producer: str | None = None
) -> log_pb2.FindTailResponse:
    from holdfast_proto import log_pb2

    request = log_pb2.FindTailRequest(log=number, local=local, producer_id=producer or "")
    response = connection.rpc(lambda log, seconds: log.FindTail(request, timeout=seconds))
    assert isinstance(response, log_pb2.FindTailResponse)
    return response


@log.command(short_help="Delete records permanently.")
@click.argument("before", type=click.IntRange(0))
@log_option
@yes_option
@dry_run_option
@client_options
def trim(before: int, number: int, yes: bool, address: str, as_json: bool) -> None:
    """Permanently delete the records before offset BEFORE. Asks for confirmation.

    \b
    Examples:
      holdfast log trim 5000
      holdfast log trim 5000 --log 2 --yes
    """
    from holdfast_proto import log_pb2

    if is_dry_run():
        bounds = _find_tail(LogConnection(address), number, local=False)
        count = max(0, min(before, bounds.tail_offset) - bounds.first_offset)
        print_dry_run(
            f"delete {count:,} records of log {number}, before offset {before}", as_json, log=number, count=count
        )
        return
    if not yes:
        if as_json:
            raise CommandFailed("trimming with --json needs --yes", USAGE)
        confirm(f"Delete all records of log {number} before offset {before}?", declined="nothing was trimmed")
    request = log_pb2.TrimRequest(log=number, before_offset=before)
    response = LogConnection(address).rpc(lambda log, seconds: log.Trim(request, timeout=seconds))
    if as_json:
        print_json({"log": number, "first_offset": response.first_offset})
    else:
        click.echo(f"log {number} starts at offset {response.first_offset}")


RETRY_DELAY_SECONDS = 0.1
RETRY_SECONDS_MAX = 10.0
"""How long to retry; much longer than a leader election takes."""
LEADER_SECONDS_MAX = 5.0
"""Deadline of a request to a leader that we were redirected to, which may have frozen since."""


class LogConnection:
    """Sends requests to the configured node and follows redirects to the leader. Requests must be idempotent."""

    def __init__(self, address: str) -> None:
        self._configured = self._address = address

    def rpc(self, call: Callable[[LogStub, float], Any]) -> Any:
        """Return the response of one RPC, retrying if the leader changes. ``call`` receives the stub and a timeout."""
        import grpc

        deadline = time.monotonic() + RETRY_SECONDS_MAX
        while True:
            try:
                with connect(self._address) as node:
                    return call(node.log, RPC_SECONDS_MAX if self._address == self._configured else LEADER_SECONDS_MAX)
            except grpc.RpcError as error:
                kind, _ = _details(error)
                unreachable = not kind and error.code() in (
                    grpc.StatusCode.UNAVAILABLE,
                    grpc.StatusCode.DEADLINE_EXCEEDED,
                )
                retryable = kind in ("not_leader", "unavailable") or (unreachable and self._address != self._configured)
                if not retryable or time.monotonic() > deadline:
                    raise failure_of(error, self._address) from error
                self._switch_node(error)

    def _switch_node(self, error: Any) -> None:
        """Switch to the leader that the error names, or else back to the configured node, which will know it."""
        _, leader = _details(error)
        if leader and leader != self._address:
            self._address = leader
        else:
            self._address = self._configured
            time.sleep(RETRY_DELAY_SECONDS)

    def tail(self, log: int, offset: int) -> Iterator[log_pb2.ReadResponse]:
        """Yield records from ``offset`` on, reconnecting after short outages. The node must have responded before."""
        import grpc

        from holdfast_proto import log_pb2

        deadline = 0.0
        while True:
            try:
                with connect(self._address) as node:
                    responses = node.log.Tail(log_pb2.TailRequest(log=log, from_offset=offset))
                    responses.initial_metadata()  # The metadata arrives at once, even if the next record takes days.
                    if responses.is_active():
                        deadline = 0.0
                    for response in responses:
                        offset = response.first_offset + len(response.records)
                        yield response
            except grpc.RpcError as error:
                deadline = deadline or time.monotonic() + RETRY_SECONDS_MAX
                if error.code() is not grpc.StatusCode.UNAVAILABLE or time.monotonic() > deadline:
                    raise failure_of(error, self._address) from error
                self._switch_node(error)


def _details(error: Any) -> tuple[str, str]:
    """Return the kind of the `LogError` in a gRPC error, and the leader's address if it includes one."""
    from holdfast_cluster.core.public_log.errors import DETAILS_METADATA
    from holdfast_proto import log_pb2

    details: log_pb2.LogError = log_pb2.LogError()
    for name, value in error.trailing_metadata() or ():
        if name == DETAILS_METADATA:
            status = log_pb2.StatusDetails.FromString(value)
            if status.details:
                status.details[0].Unpack(details)
    return details.WhichOneof("kind") or "", details.not_leader.address
