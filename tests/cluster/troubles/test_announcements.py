"""The webhook hears of each trouble once when it begins and once when it ends, and of nothing secret."""

from __future__ import annotations

import socket
from pathlib import Path
from typing import Any

import pytest

from holdfast_cluster.core.config.loading import ConfigError, load
from holdfast_cluster.core.troubles.all_clear import Evidence
from holdfast_cluster.core.troubles.announcer import FILE_NAME, RETRY_MS, Announcer
from holdfast_cluster.core.troubles.handler_health import HandlerHealth
from holdfast_cluster.core.troubles.kinds import KINDS
from holdfast_cluster.core.troubles.listing import listed
from holdfast_cluster.core.troubles.webhook import NotDelivered, Webhook
from holdfast_partition_processor.catalog.catalog import Catalog
from holdfast_proto import admin_pb2 as pb
from holdfast_proto.names.namespaces import qualify
from holdfast_proto.system.wall_clock import wall_clock_ms
from tests.waiting import until
from tests.webhook_receiver import SECRET, receiving

ROUND_MS = 5_000


class Channel:
    """Runs an announcer's rounds on a clock of its own."""

    def __init__(self, directory: Path) -> None:
        self.now_ms, self.attempts = wall_clock_ms(), 0
        self.messages: list[str] = []
        self.refusal: NotDelivered | None = None
        self.announcer = Announcer(self._post, cluster="shop", directory=directory)

    async def _post(self, text: str) -> None:
        self.attempts += 1
        if self.refusal is not None:
            raise self.refusal
        self.messages.append(text)

    async def show(self, *troubles: pb.Trouble, seconds: int = 30, **evidence: Any) -> list[str]:
        """Let the list have these troubles for a while, and return the first two words of each new line."""
        known, found = len(self.messages), listed(troubles, Catalog.of(()))
        for _ in range(seconds * 1_000 // ROUND_MS):
            self.now_ms += ROUND_MS
            await self.announcer.update(found, Evidence(**evidence), self.now_ms)
        return [line.partition(":")[0] for text in self.messages[known:] for line in text.splitlines()[1:]]


@pytest.fixture
def channel(tmp_path: Path) -> Channel:
    return Channel(tmp_path)


def paused(handler: str = "place", service: str = "orders") -> pb.Trouble:
    return pb.Trouble(kind=pb.Trouble.PAUSED, service=service, handler=handler, invocations=2, reason="card 4242")


async def test_a_trouble_is_announced_when_it_begins_and_when_it_ends(channel: Channel) -> None:
    assert await channel.show(paused(service=qualify("staging", "orders")), seconds=600) == ["WARNING paused"]
    assert (
        "--service orders --handler place --status paused_by_error --on auto --namespace staging`"
        in channel.messages[0]
    )
    assert await channel.show(seconds=600) == ["RESOLVED paused"]
    assert "in namespace staging" in channel.messages[1]


async def test_held_work_delays_neither_the_alarm_nor_the_all_clear_of_a_failure(channel: Channel) -> None:
    held = paused()
    held.circumstance = pb.Trouble.BY_OPERATOR
    assert await channel.show(held) == await channel.show(held, paused()) == ["WARNING paused"]
    assert await channel.show(held) == await channel.show() == ["RESOLVED paused"]
    assert channel.messages[-1].endswith("no invocation of orders/place is held any more")


async def test_no_kind_passes_on_what_an_app_has_said(channel: Channel, tmp_path: Path) -> None:
    from_apps = ("PAUSED", "FAILING", "BACKING_OFF", "MOSTLY_FAILING", "STRANDED", "QUEUE_STUCK", "SOURCE_BLOCKED")
    for name in (*from_apps, "SCHEDULE_FAILED", "PARTITION_STOPPED"):
        assert await channel.show(pb.Trouble(kind=name, service="orders", handler=name, reason="card 4242"))
    await until((tmp_path / FILE_NAME).exists)
    assert "card 4242" not in str([channel.messages, channel.announcer.records()])


async def test_every_kind_has_its_own_words(channel: Channel) -> None:
    for kind in KINDS.keys() - {pb.Trouble.WEBHOOK_FAILING}:
        trouble = pb.Trouble(kind=kind, subject="node-1", service="orders", handler=f"h{kind}", reason="why")
        assert len(await channel.show(trouble)) == len(await channel.show()) == 1


async def test_a_flood_is_one_message_that_hides_no_other_kind(channel: Channel) -> None:
    flood = [paused(f"handler{number}") for number in range(300)]
    for count in (100, 200):
        assert await channel.show(*flood[:count], seconds=5) == []
    lines = await channel.show(*flood, pb.Trouble(kind=pb.Trouble.SCHEDULE_MISSED, schedule="nightly"))
    [message] = channel.messages
    assert "NOTE schedule_missed" in lines
    assert f"And {300 - lines.count('WARNING paused')} paused begun" in message
    assert len(message) < 4_000
    await channel.show()
    assert len(channel.messages) == 2


async def test_a_node_that_is_back_after_a_restart_is_not_announced(channel: Channel) -> None:
    down = pb.Trouble(kind=pb.Trouble.NODE_DOWN, subject="node-2", since_ms=channel.now_ms)
    assert await channel.show(down, seconds=25) == await channel.show() == []
    assert await channel.show(down) == ["WARNING node_down"]


async def test_a_trouble_that_comes_and_goes_is_not_announced_each_time(channel: Channel) -> None:
    for _ in range(20):
        await channel.show(paused())
        await channel.show()
    assert len(channel.messages) == 3
    assert await channel.show(seconds=300) == ["RESOLVED paused"]


async def test_a_trouble_that_becomes_an_error_is_announced_again(channel: Channel) -> None:
    for age_ms, severity in ((40_000, "WARNING"), (400_000, "ERROR")):
        stuck = pb.Trouble(kind=pb.Trouble.QUEUE_STUCK, service="jobs", since_ms=wall_clock_ms() - age_ms)
        assert await channel.show(stuck) == [f"{severity} queue_stuck"]


async def test_nothing_is_called_resolved_because_its_reporter_is_gone(channel: Channel) -> None:
    await channel.show(paused(), pb.Trouble(kind=pb.Trouble.DISK_FULL, subject="node-2"))
    outage = pb.Trouble(kind=pb.Trouble.NO_LEADER, subject="cluster")
    assert await channel.show(outage, seconds=600, silent=("node-2",), lacks_leader=True) == ["ERROR no_leader"]
    assert sorted(await channel.show()) == ["RESOLVED disk_full", "RESOLVED no_leader", "RESOLVED paused"]


def of_handler(kind: str, service: str = "orders") -> pb.Trouble:
    return pb.Trouble(kind=kind, service=service, handler="place", invocations=2)


def health(service: str = "orders", **fields: Any) -> dict[tuple[str, str], HandlerHealth]:
    return {(service, "place"): HandlerHealth(**fields)}


@pytest.mark.parametrize("service", ["orders", qualify("staging", "orders")])
@pytest.mark.parametrize(("success_after_ms", "words"), [(0, "works again"), (-600_000, "no failing work left")])
async def test_a_handler_that_fails_backs_off_and_pauses_is_one_incident(channel, service, success_after_ms, words):
    assert await channel.show(of_handler("BACKING_OFF", service)) == ["WARNING backing_off"]
    assert await channel.show(of_handler("FAILING", service)) == ["ERROR failing"]
    for kind in ("BACKING_OFF", "PAUSED", "MOSTLY_FAILING"):
        assert await channel.show(of_handler(kind, service)) == []
    known = health(service, completed_ms={"dp": channel.now_ms + success_after_ms})
    assert await channel.show(handlers=known, seconds=2_000) == ["RESOLVED failing"]
    assert words in channel.messages[-1]


async def test_an_incident_stays_open_without_evidence(channel: Channel) -> None:
    await channel.show(of_handler("FAILING"))
    success = {"dp": channel.now_ms}
    for evidence in (
        {"leaders_since_ms": channel.now_ms},
        {"silent": ["node-2"]},
        {"lacks_leader": True, "handlers": health(completed_ms=success)},
        {"handlers": health(is_busy=True)},
        {"handlers": health(awaits_app=True, completed_ms=success)},
        {"handlers": health(retrying=1, retrying_since_ms=1, completed_ms=success)},
        {"handlers": health(retrying=1, failed_ms=channel.now_ms + 1, completed_ms=success)},
    ):
        assert await channel.show(**evidence) == [], evidence
    assert await channel.show(silent=["node-2"], handlers=health(completed_ms=success)) == ["RESOLVED failing"]


@pytest.mark.parametrize(
    ("kind", "evidence"),
    [
        ("QUEUE_STUCK", {"is_paused": True}),
        ("QUEUE_STUCK", {"handlers": health(awaits_app=True)}),
        ("RELEASE_CRASHING", {"silent": ["node-2"]}),
    ],
)
async def test_a_trouble_that_another_one_hides_is_not_resolved(channel: Channel, kind: str, evidence: Any) -> None:
    await channel.show(of_handler(kind))
    assert await channel.show(**evidence) == []
    assert await channel.show() == [f"RESOLVED {kind.lower()}"]


async def test_a_forgotten_paused_call_does_not_hide_the_next_outage(channel: Channel) -> None:
    await channel.show(of_handler("FAILING"))
    assert await channel.show(paused(), seconds=600) == []
    works = health(completed_ms={"dp": channel.now_ms})
    assert await channel.show(paused(), seconds=900, handlers=works) == ["WARNING paused"]
    assert await channel.show(paused(), of_handler("FAILING")) == ["ERROR failing"]


async def test_a_removed_node_is_not_called_repaired(channel: Channel) -> None:
    await channel.show(*(pb.Trouble(kind=kind, subject="node-2") for kind in ("DISK_HUNG", "NODE_UNRESPONSIVE")))
    assert await channel.show(silent=["node-2"]) == []
    await channel.show(removed=["node-2"])
    assert channel.messages[-1].count("node-2 was removed") == 2


async def test_a_restarted_node_repeats_nothing_and_announces_the_end(channel: Channel, tmp_path: Path) -> None:
    await channel.show(paused())
    await until((tmp_path / FILE_NAME).exists)
    restarted = Channel(tmp_path)
    restarted.now_ms = channel.now_ms
    await restarted.announcer.load(restarted.now_ms)
    assert await restarted.show(paused()) == []
    assert await restarted.show() == ["RESOLVED paused"]
    restarted.announcer.merge(channel.announcer.records(), restarted.now_ms)
    assert await restarted.show() == [], "an older record must not open it again"


async def test_a_damaged_file_and_an_unwritable_disk_stop_no_announcement(tmp_path: Path) -> None:
    (tmp_path / FILE_NAME).write_text("[{")
    for channel in (Channel(tmp_path), Channel(tmp_path / "missing")):
        await channel.announcer.load(channel.now_ms)
        assert await channel.show(paused()) == ["WARNING paused"]


async def test_retries_are_bounded_and_the_next_change_carries_what_was_missed(channel: Channel) -> None:
    channel.refusal = NotDelivered("status 500")
    await channel.show(paused(), seconds=7_200)
    assert channel.attempts == len(RETRY_MS) + 1
    assert [each.kind for each in channel.announcer.own_troubles()] == [pb.Trouble.WEBHOOK_FAILING]
    channel.refusal = None
    assert await channel.show(paused(), paused("refund")) == ["WARNING paused"] * 2
    assert not list(channel.announcer.own_troubles())


async def test_a_receiver_that_asks_for_a_pause_gets_it(channel: Channel) -> None:
    channel.refusal = NotDelivered("status 429", wait_ms=120_000)
    await channel.show(paused(), seconds=120)
    assert channel.attempts == 1


async def test_a_post_is_escaped_for_slack_and_its_errors_never_quote_the_url() -> None:
    with receiving() as receiver, socket.socket() as closed:
        await Webhook(receiver.url).post("<!channel> & é")
        assert receiver.messages == ["<!channel> & é"]
        receiver.status, receiver.headers = 429, {"Retry-After": "7"}
        with pytest.raises(NotDelivered, match="429") as limited:
            await Webhook(receiver.url).post("text")
        receiver.status, receiver.headers = 302, {"Location": f"{receiver.url}/elsewhere"}
        with pytest.raises(NotDelivered, match="302") as redirected:
            await Webhook(receiver.url).post("text")
        closed.bind(("127.0.0.1", 0))
        with pytest.raises(NotDelivered, match="refused") as refused:
            await Webhook(f"http://127.0.0.1:{closed.getsockname()[1]}{SECRET}").post("text")
    assert (receiver.requests, limited.value.wait_ms) == (3, 7_000)
    assert "secret" not in f"{limited.value} {redirected.value} {refused.value}"


@pytest.mark.parametrize(
    ("variable", "url"),
    [
        ("WEBHOOK_URL", "hooks.example.com/very-secret"),
        ("WEBHOOK_URL", "file:///very-secret"),
        ("WEBHOOK_URL", "https://very-secret@hooks.example.com/"),
        ("WEBHOOK_URL", "https://hooks.example.com:very-secret/"),
        ("WEBHOOK_URL", "https://hooks.example.com/very-secret x"),
        ("WEBHOK", "https://hooks.example.com/very-secret"),
    ],
)
def test_a_wrong_setting_is_refused_without_quoting_it(variable: str, url: str) -> None:
    with pytest.raises(ConfigError) as refused:
        load(env={f"HOLDFAST_ALERTS_{variable}": url})
    assert "very-secret" not in str(refused.value)


async def test_the_pauses_of_a_crash_loop_are_not_announced(channel: Channel) -> None:
    for expected in (["ERROR release_crashing"], []):
        assert await channel.show(pb.Trouble(kind="RELEASE_CRASHING")) == expected
        assert await channel.show(pb.Trouble(kind="RELEASE_CRASHING", circumstance="HAS_STAND_IN"), seconds=400) == []
