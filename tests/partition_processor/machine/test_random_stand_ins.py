"""The random histories of `test_random_logs`, with messages for code that is missing, and their late deliveries."""

import pytest
from msgspec.structs import replace

from holdfast_partition_processor.model import command as c
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.features.stand_in import SIGNAL_HANDLER, MessageKind, Phase, StandIn
from holdfast_partition_processor.model.ids import invocation_id_of, partition_of_id, workflow_id
from holdfast_partition_processor.model.invocation import Status
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.journal.framing import MessageType
from tests.durations import quick_and_slow
from tests.partition_processor.machine.frames import HANDLERS, target_of
from tests.partition_processor.machine.test_random_logs import PARTITIONS, PATHS, WORKFLOWS, World

TARGETS = [*PATHS, *WORKFLOWS, "publish/w1/edit"]


class WorldWithStandIns(World):
    def step(self):
        super().step()
        for event in (self.signal_workflow, self.resolve):
            if self.rng.random() < 0.3 and (command := event()) is not None:
                self.apply(partition_of_id(command.id, PARTITIONS), [command])

    def frame(self, kind):
        frame, rng = super().frame(kind), self.rng
        if rng.random() < 0.5:
            return frame
        options = rng.choice([[], ["missing"], ["missing", "marked"], ["missing", "journal=900"]])
        if rng.random() < 0.5:
            return ["call", f"{self.number}/{self.number + 1}", rng.choice(TARGETS), "x", *options]
        return [
            "send",
            str(self.number),
            rng.choice(TARGETS),
            "x",
            f"at={self.now_ms + rng.randrange(-900, 400)}",
            *options,
        ]

    def signal_workflow(self):
        if not self.attempts:
            return None
        self.number += 2
        sender, run = self.rng.choice(sorted(self.attempts)), target_of("publish/w1/run")
        missing = c.ResolvedCall(
            c.Target.provisional(run.service, SIGNAL_HANDLER, run.key), stand_in=StandIn(MessageKind.SIGNAL)
        )
        message = pb.SignalWorkflowCommandMessage(
            service_name=run.service, key=run.key, value=pb.Value(), name="news", result_completion_id=self.number
        )
        resolved = self.rng.choice([missing, c.ResolvedCall(run)])
        frame = c.StoredFrame(MessageType.SIGNAL_WORKFLOW, message.SerializeToString(), resolved)
        return c.Effects(sender, self.attempts[sender], (frame,))

    def resolve(self):
        """Deliver any stand-in. A leader may also propose that twice, or after the stand-in has ended."""
        rows = [row for each in self.partitions for _, row in each.storage.scan(t.INVOCATIONS, b"") if row.stand_in]
        self.known += [row.id for row in rows if row.id not in self.known]
        if not rows:
            return None
        row = self.rng.choice(rows)
        if self.rng.random() < 0.1 or row.stand_in.kind is MessageKind.ATTACH:
            return c.DeliverCall(row.id, row.incarnation, failure=c.Failure(400, "invalid"))
        if row.target.handler == SIGNAL_HANDLER:
            signal = c.NotifySignal(workflow_id("publish", "w1"), row.stand_in.signal, run=target_of("publish/w1/run"))
            return c.DeliverCall(row.id, row.incarnation, signal)
        target = replace(row.target, type=HANDLERS[row.target.service, row.target.handler])
        flow = self.flow() if self.rng.random() < 0.5 else None
        call = c.Invoke(invocation_id_of(target, None, row.id), target, b"", row.by, row.by_id, flow=flow)
        return c.DeliverCall(row.id, row.incarnation, replace(call, execute_at_ms=row.execute_at_ms))

    def check(self, number):
        super().check(number)
        storage = self.partitions[number].storage
        waiting = [
            row for _, row in storage.scan(t.INVOCATIONS, b"") if row.stand_in and row.status is not Status.COMPLETED
        ]
        assert not any(row.has_started or row.permits_held for row in waiting)
        for table, phase in ((t.MISSING_CALLS, Phase.MISSING), (t.QUEUED_MESSAGES, Phase.QUEUED)):
            listed = sorted(t.from_sortable_id(sub[-24:]) for sub, _ in storage.scan(table, b""))
            assert listed == sorted(row.id for row in waiting if row.stand_in.phase is phase)
        assert all(row.status is Status.INBOXED for row in waiting if row.stand_in.phase is Phase.QUEUED)


@pytest.mark.parametrize("seed", quick_and_slow(range(40), 6))
@pytest.mark.sampled(4)
def test_random_histories_with_stand_ins_preserve_the_invariants(seed):
    print(f"seed {seed}")
    world = WorldWithStandIns(seed)
    for _ in range(150):
        world.step()
    world.drain()
    world.check_drained()
