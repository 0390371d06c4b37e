"""Partitions, steps and a blob store, with the real `apply`, the real access rules and the real sweep.

Events happen in any order, also between the partitions' answers to one sweep. Each invocation's input names a blob that
its caller could read. The checks are that an invocation can read that blob, that no permitted read misses its file, and
that no file is left in the end.
"""

import asyncio
from collections import Counter
from contextlib import suppress
from random import Random

from msgspec.structs import replace

from holdfast._blobs.stores import MemoryStore
from holdfast._blobs.transfer import Access, Handle
from holdfast.errors import RetryableError, TerminalError
from holdfast_cluster.admin.invocations.scratch_claims import look_twice
from holdfast_cluster.core.backup import horizon
from holdfast_cluster.programs.blobs.sweep import Sweep
from holdfast_partition_processor.machine.repartition import deliver_messages, rewrite_rows
from holdfast_partition_processor.machine.retention import scratch
from holdfast_partition_processor.machine.state_machine import StateMachine
from holdfast_partition_processor.model import command as c
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.cluster.division import Family
from holdfast_partition_processor.model.cluster.history import start_new_history
from holdfast_partition_processor.model.ids import partition_of_id
from holdfast_partition_processor.model.invocation import Status
from holdfast_partition_processor.model.limits.flow import FailureHandler, Flow
from holdfast_partition_processor.tables.memory_store import MemoryStorage
from holdfast_proto import endpoint_pb2 as ep
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.admin_pb2 import BackupStatus
from holdfast_proto.features.workflow_messages import START_HEADER, start_text
from holdfast_proto.journal.framing import HEADER_BYTES
from holdfast_proto.journal.framing import MessageType as M
from holdfast_proto.names.identifiers import encode_invocation_id
from holdfast_proto.names.scratch import SCRATCH, folder_name
from tests.partition_processor.tables.memory_snapshots import decode_tables, encode_tables
from tests.programs.repartition.rig import rows_of

HOUR_MS = 3_600_000
DAY_MS = 24 * HOUR_MS
STEP_MS_MAX = 20 * HOUR_MS
"""A step may go on for this long, whatever happens to its invocation."""
CLUSTER_ID = 7
WORK = {"start": 2, "step": 5, "record": 4, "call": 4, "hand_over": 5, "deliver": 10, "end": 5, "checkpoint": 1}
WORK |= {"start_run": 1, "kill": 1, "purge": 3, "reset": 2, "restart": 1}
EVENTS = WORK | {"wait": 6, "sweep": 7, "back_up": 2, "restore": 0.5, "drill": 0.3}


class Violation(AssertionError):
    pass


def frame(code, message, resolved=None):
    return c.StoredFrame(code, message.SerializeToString(), resolved)


class World:
    def __init__(self, seed, store=None):
        self.rng = Random(seed)
        self.store = store or MemoryStore()
        self.partitions = [MemoryStorage() for _ in range(3)]
        self.now_ms, self.index, self.histories = 100 * DAY_MS, 0, [0]
        self.has_backup = seed % 2 == 0
        self.snapshots = []
        self.written = []  # Any step may find these names, as in a database.
        self.steps = []  # The end, the folder and the blob of each running step.
        self.unrecorded = {}  # By run, the folder whose claim is still on its way to the node.
        self.happened = Counter()
        self.back_up()

    def run(self, events):
        for _ in range(events):
            self.act(EVENTS)
        self.check()
        self.clean_up(self.all_histories())
        if left := list(self.store.files(SCRATCH)):
            raise Violation(f"leaked: {left}")

    def all_histories(self):
        return [(each, self.histories[-1]) for each in self.histories]

    def act(self, weights):
        getattr(self, self.rng.choices(list(weights), list(weights.values()))[0])()

    def clean_up(self, histories):
        while self.rows() or self.messages():
            self.deliver()
            for row in self.rows():
                self.apply(c.Purge(row.id) if row.status is Status.COMPLETED else c.Kill(row.id))
        for _ in range(2):
            self.now_ms += 3 * DAY_MS
            self.snapshots = []
            self.back_up()
            Sweep(self.store, lambda folders: self.look(folders, events=0), histories).all_folders()

    # ------------------------------------------------------------ the cluster

    def apply(self, command, partition=None):
        count = len(self.partitions)
        number = partition_of_id(command.id, count) if partition is None else partition
        self.index += 1
        self.now_ms += 1
        batch = c.Batch(c.FORMAT_VERSION, self.now_ms, (command,))
        StateMachine(self.partitions[number], number, count).apply(self.index, batch)

    def rows(self, status=None):
        rows = [row for each in self.partitions for _, row in each.scan(t.INVOCATIONS, b"")]
        return [row for row in rows if status in (None, row.status)]

    def some(self, status=Status.INVOKED):
        rows = self.rows(status)
        return [self.rng.choice(rows)] if rows else []

    def messages(self):
        return [(source, *row) for source, each in enumerate(self.partitions) for row in rows_of(each, t.OUTBOX)]

    def input_of(self, row):
        storage = self.partitions[partition_of_id(row.id, len(self.partitions))]
        first = storage.get(t.JOURNAL, t.sortable_id(row.id), bytes(4))
        return pb.InputCommandMessage.FromString(first.raw[HEADER_BYTES:]).value.content.decode() if first else ""

    def deliver(self):
        for source, group, sub, message in self.messages()[:1]:
            self.apply(c.Ingest(source, int.from_bytes(sub), message), int.from_bytes(group))
            self.apply(c.OutboxShipped(int.from_bytes(group), int.from_bytes(sub)), source)

    def wait(self):
        self.now_ms += self.rng.choice((1, 1, 13, 30, 70)) * HOUR_MS
        for number, storage in enumerate(self.partitions):
            for sub, _ in list(storage.scan(t.TIMERS, b"")):
                if int.from_bytes(sub[:8]) <= self.now_ms:
                    self.apply(c.TimerFired(int.from_bytes(sub[:8]), sub[8:]), number)

    # ------------------------------------------------------------ clients and handlers

    def resolved(self, kind=c.HandlerType.SHARED):
        flow = Flow(on_failure=FailureHandler("jobs", "report", 0)) if self.rng.random() < 0.2 else None
        target = c.Target(kind.name, "work", self.rng.randbytes(6).hex(), kind)
        return c.ResolvedCall(target, journal_retention_ms=self.rng.choice((0, 0, 9 * DAY_MS)), flow=flow)

    def start(self):
        target, retention_ms = c.Target("jobs", "work", None, c.HandlerType.SERVICE), self.rng.choice((0, 9 * DAY_MS))
        self.apply(c.Invoke(self.rng.randbytes(24), target, b"", journal_retention_ms=retention_ms))

    def folder_of(self, row):
        return row.scratch or self.unrecorded.get((row.id, row.incarnation), "")

    def blob_of(self, row):
        own = [each for each in self.written if each.rpartition("/")[0] == self.folder_of(row)]
        return self.rng.choice(own or [""]).encode()

    def step(self):
        for row in self.some():
            folder = self.unrecorded[row.id, row.incarnation] = self.folder_of(row) or folder_name(
                cluster_id=CLUSTER_ID,
                history=self.histories[-1],
                namespace="",
                invocation_id=encode_invocation_id(row.id),
                run=str(row.created_ms),
            )
            blob = Access(self.store, folder).write_temporary([b"data"], 4, file_name="", is_value=False)
            self.written.append(blob.name)
            self.steps.append((self.now_ms + self.rng.randrange(STEP_MS_MAX), folder, blob.name))

    def send(self, row, *frames):
        if folder := self.unrecorded.pop((row.id, row.incarnation), ""):
            frames = (frame(M.USE_SCRATCH, pb.UseScratchCommandMessage(folder=folder)), *frames)
        self.apply(c.Effects(row.id, row.attempt, frames, incarnation=row.incarnation))
        assert not self.rows(Status.BACKING_OFF), "the node accepts every frame"

    def record(self):
        for row in self.some():
            self.send(row)

    def call_frame(self, row):
        resolved, number = self.resolved(), 2 * row.commands
        fields = {"service_name": resolved.target.service, "handler_name": "work", "key": resolved.target.key}
        fields |= {"parameter": self.blob_of(row), "invocation_id_notification_idx": number}
        if self.rng.random() < 0.3:
            return frame(M.CALL, pb.CallCommandMessage(**fields, result_completion_id=number + 1), resolved)
        at_ms = self.rng.choice((0, 0, 0, self.now_ms + 6 * DAY_MS))
        return frame(M.ONE_WAY_CALL, pb.OneWayCallCommandMessage(**fields, invoke_time=at_ms), resolved)

    def end_frames(self):
        result = self.rng.choice(({"value": pb.Value()}, {"failure": pb.Failure(code=500)}))
        return frame(M.OUTPUT, pb.OutputCommandMessage(**result)), frame(M.END, pb.EndMessage())

    def call(self):
        for row in self.some():
            self.send(row, self.call_frame(row))

    def hand_over(self):
        for row in self.some():
            self.send(row, self.call_frame(row), *self.end_frames())

    def start_run(self):
        for row in self.some():
            run = self.resolved(c.HandlerType.WORKFLOW_RUN)
            signal = pb.SignalWorkflowCommandMessage(
                service_name=run.target.service,
                key=run.target.key,
                name="go",
                value=pb.Value(),
                result_completion_id=2 * row.commands,
                headers=[pb.Header(key=START_HEADER, value=start_text(self.blob_of(row)))],
            )
            self.send(row, frame(M.SIGNAL_WORKFLOW, signal, replace(run, start=run)), *self.end_frames())

    def end(self):
        for row in self.some():
            self.send(row, *self.end_frames())

    def checkpoint(self):
        for row in self.some():
            self.send(row, frame(M.CHECKPOINT, ep.Checkpoint(input=self.blob_of(row))))

    # ------------------------------------------------------------ operators

    def kill(self):
        for row in self.some():
            self.apply(c.Kill(row.id))

    def purge(self):
        for row in self.some(Status.COMPLETED):
            self.apply(c.Purge(row.id))

    def reset(self):
        for row in self.some(Status.COMPLETED):
            self.apply(c.ResetInvocation(row.id, row.incarnation, from_step="1", force=True))

    def restart(self):
        for row in self.some(Status.COMPLETED):
            self.apply(c.RestartInvocation(row.id, row.id[:8] + self.rng.randbytes(16)))

    def back_up(self):
        """The oldest snapshot is usually much older than the retention."""
        self.snapshots = [*self.snapshots[-2:], (self.now_ms, [encode_tables(each, 1) for each in self.partitions])]

    def restore(self):
        if not self.has_backup:
            return
        images = self.rng.choice(self.snapshots)[1]
        self.partitions = [MemoryStorage() for _ in images]
        for image, storage in zip(images, self.partitions, strict=True):
            decode_tables(image, storage)
        if len(images) == 3 and self.rng.random() < 0.5:
            self.repartition(6)
        self.now_ms += 1
        for storage in self.partitions:
            start_new_history(storage, len(self.partitions), self.now_ms)
        self.histories.append(self.now_ms)
        self.snapshots, self.unrecorded = [], {}
        self.back_up()
        self.check()

    def repartition(self, count):
        self.index = max(deliver_messages(self.partitions, self.index, self.now_ms), default=self.index)
        children = {number: MemoryStorage() for number in range(count)}
        for number, parent in enumerate(self.partitions):
            family = Family(number, len(self.partitions), count)
            for table in t.ALL_TABLES:
                for group, sub, row in rows_of(parent, table):
                    for child in family.heirs(parent, table)(group, sub):
                        children[child].put(table, group, sub, row)
            list(rewrite_rows(parent, family, {each: children[each] for each in family.children}))
        self.partitions = list(children.values())
        self.happened["repartitioned"] += 1

    def drill(self):
        """Restore a copy beside this cluster, end all its work, and let it sweep the same store for days."""
        if self.has_backup:
            copy = World(0, self.store)
            copy.snapshots, copy.now_ms, copy.index = self.snapshots, self.now_ms + 5, self.index
            copy.restore()
            copy.clean_up(histories=())
            self.check()

    def sweep(self):
        swept = Sweep(self.store, self.look, self.rng.choice(((), self.all_histories()))).all_folders()
        self.happened["deleted"] += swept.totals["deleted"].folders
        self.check()

    def look(self, folders, events=3):
        async def survey_all():
            surveys = {}
            for number in self.rng.sample(range(len(self.partitions)), len(self.partitions)):
                surveys[number] = scratch.survey(self.partitions[number], folders)
                for _ in range(self.rng.randint(0, events) if folders else 0):
                    self.act(WORK)
            return [surveys[number] for number in sorted(surveys)]

        look = asyncio.run(look_twice(folders, survey_all))
        backup = BackupStatus(enabled=self.has_backup, oldest_snapshot_ms=self.snapshots[0][0])
        look.cluster_id, look.now_ms = CLUSTER_ID, self.now_ms
        look.horizon_ms = horizon.restore_horizon_ms(self.now_ms, 0, backup)
        if missed := set(look.unclaimed) & {row.scratch for row in self.rows()}:  # `sweep --now` would delete these.
            raise Violation(f"missed: {missed}")
        return look

    # ------------------------------------------------------------ checks

    def check(self):
        rows = self.rows()
        self.steps = [each for each in self.steps if each[0] > self.now_ms]
        needed = [(row.scratch, self.input_of(row)) for row in rows if not row.is_record]
        for folder, name in [*needed, *(each[1:] for each in self.steps)]:
            try:
                self.read(folder, name)
            except TerminalError:
                raise Violation(f"refused: {name}") from None
        for folder in {self.folder_of(row) if row.status is Status.INVOKED else row.scratch for row in rows}:
            for name in self.written:
                with suppress(TerminalError):
                    self.read(folder, name)
        for row in rows:
            kinds = {"reset": row.resets, "restarted": row.by is c.InvokedBy.RESTART, "checkpointed": row.checkpoints}
            kinds |= {"delayed": row.execute_at_ms, "failure handler": row.target.handler == "report"}
            kinds |= {"started run": row.target.type is c.HandlerType.WORKFLOW_RUN}
            self.happened.update(kind for kind, is_so in kinds.items() if is_so and self.input_of(row))

    def read(self, folder, name):
        try:
            assert not name or b"".join(Access(self.store, folder).read(Handle(name, None, None))) == b"data"
        except RetryableError:
            raise Violation(f"lost: {name}") from None
