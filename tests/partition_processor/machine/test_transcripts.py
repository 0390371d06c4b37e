"""Golden transcripts of the state machine: scripts of log entries with their results, reviewed as a diff.

``HOLDFAST_REWRITE_TRANSCRIPTS=1 pytest tests/partition_processor/machine/test_transcripts.py`` regenerates them.
"""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from holdfast_partition_processor.model import command as c
from tests.partition_processor.machine.frames import FRAMES
from tests.partition_processor.machine.script import rewrite

DIRECTORY = Path(__file__).resolve().parents[2] / "transcripts" / "processor"
TRANSCRIPTS = sorted(DIRECTORY.glob("*.txt"))


@pytest.mark.parametrize("path", TRANSCRIPTS, ids=lambda path: path.stem)
def test_the_state_machine_matches_its_transcript(path: Path) -> None:
    written = path.read_text()
    now = rewrite(written)
    if os.environ.get("HOLDFAST_REWRITE_TRANSCRIPTS"):
        path.write_text(now)
    else:
        assert now == written


def test_every_command_occurs_in_a_transcript() -> None:
    verbs = {
        c.Invoke: "invoke ",
        c.Effects: "effects ",
        c.AttemptFailed: "failed ",
        c.TimerFired: "fire",
        c.NotifySignal: "signal ",
        c.Cancel: "cancel ",
        c.Kill: "kill ",
        c.Purge: "purge ",
        c.EditState: "edit ",
        c.InvocationResponse: "response ",
        c.Attach: "attach ",
        c.Ingest: "ingest ",
        c.MarkRecords: "mark-records ",
        c.OutboxShipped: "shipped ",
        c.RegisterDeployment: "register ",
        c.SetVersionUse: "use ",
        c.RemoveDeployment: "remove ",
        c.ConfigureService: "configure ",
        c.PauseInvocation: "pause ",
        c.ResumeInvocation: "resume ",
        c.MoveInvocation: "move ",
        c.RestartInvocation: "restart ",
        c.PutSchedule: "schedule ",
        c.DropSchedule: "unschedule ",
        c.ScheduleFired: "schedule-fired ",
        c.RunSchedule: "run ",
        c.PauseSchedule: "pause-schedule ",
        c.InvokeMany: "invoke-many ",
        c.StepMany: "step-many ",
        c.EndMany: "end-many ",
        c.DoMany: "do-many ",
        c.PutDocument: "put-document ",
        c.PutNamespace: "put-namespace ",
        c.CloseNamespace: "close-namespace ",
        c.DeleteContent: "delete-invocations ",
        c.ReopenNamespace: "reopen-namespace ",
        c.SetLimitRule: "set-limit ",
        c.TakeLimit: "take-limit ",
        c.LimitTaken: "limit-taken ",
        c.LeaveLimit: "leave-limit ",
        c.ChangeLimit: "change-limit ",
        c.UpdateLimitRules: "limit-rules ",
        c.ResetInvocation: "reset ",
        c.ResetCallee: "reset-callee ",
        c.WithdrawAttempt: "withdraw ",
        c.RenewGrants: "renew-grants ",
        c.ReturnGrant: "return-grant ",
        c.GrantRenewed: "grant-renewed ",
        c.SpillAttempt: "spill ",
        c.RecallInvocation: "recall ",
        c.FindQueuedCall: "find-queued ",
        c.QueuedCallFound: "queued-found ",
        c.JoinGathering: "join ",
        c.LeaveGathering: "leave ",
        c.GatheringVerdict: "verdict ",
        c.RetainPermit: "retain-permit ",
        c.HoldAnswered: "hold-answered ",
        c.ReleaseHold: "release-hold ",
        c.LendHold: "lend-hold ",
        c.ReturnHold: "return-hold ",
        c.KeepHold: "keep-hold ",
        c.FindDeadlock: "find-deadlock ",
        c.EndDeadlock: "end-deadlock ",
        c.SettleLimit: "settle-limit ",
        c.ReleasePermits: "release-permits ",
        c.ThreadEnded: "thread-ended ",
        c.SetPartitionPaused: "pause-partition",
        c.PublishEvent: "client-event ",
        c.AwaitEvent: "remote-wait ",
        c.WithdrawWait: "remote-withdrawal ",
        c.DeliverCall: "deliver ",
        c.RefuseCall: "refuse-call ",
        c.CancelByEvent: "event-cancels ",
        c.PutJob: "put-job ",
        c.AddJobItems: "add-job-items ",
        c.AdvanceJobPart: "advance-job ",
        c.RunJobItem: "run-job-item ",
        c.EraseKey: "erase-key ",
        c.MarkErasure: "mark-erasure",
        c.SetFailureRules: "failure-rules ",
        c.DropFailures: "drop-failures ",
        c.DeleteJob: "delete-job ",
        c.RecordAudit: "audit ",
    }
    assert set(verbs) == set(c.Command.__args__)
    lines = [line for path in TRANSCRIPTS for line in path.read_text().splitlines()]
    missing = [verb for verb in verbs.values() if not any(verb in line for line in lines if line[:1] not in "# ")]
    assert not missing


def test_every_frame_of_an_endpoint_occurs_in_a_transcript() -> None:
    effects = [line for path in TRANSCRIPTS for line in path.read_text().splitlines() if line.startswith("effects ")]
    used = {word for line in effects for part in line.split("|") for word in part.split()}
    assert FRAMES.keys() - used == set()


def test_a_changed_row_changes_the_transcript() -> None:
    script = 'invoke a greeter/greet "Ada"\n'
    written = rewrite(script)
    assert rewrite(written) == written, "a second run has the same results"
    assert rewrite(written.replace("Ada", "Bob")) != written
