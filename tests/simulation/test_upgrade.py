"""The rollback period and the finish of an upgrade, on simulated nodes that go back and forth between releases."""

import pytest

from holdfast_log.simulation.chance import seeded_rng
from holdfast_partition_processor.model.cluster.upgrade import Laggards, UpgradePhase
from holdfast_partition_processor.model.command import FORMAT_VERSION as NEW
from holdfast_partition_processor.model.command import PEER_FORMAT_MIN as OLD
from holdfast_partition_processor.simulation import plan as p
from holdfast_partition_processor.simulation import program as g
from holdfast_partition_processor.simulation.cluster import SimulatedCluster
from holdfast_partition_processor.simulation.plan_generator import draw_plan, draw_upgrade
from holdfast_partition_processor.simulation.world import run
from tests.revision import first_seed

PERIOD = 30
SIZES = pytest.mark.parametrize("nodes", [1, 3])


class Site:
    """An idle cluster whose nodes begin on the releases with these formats."""

    def __init__(self, *formats):
        settings = p.Settings(nodes=len(formats), voters=len(formats), finish_after_ms=PERIOD * 1000)
        self.cluster = SimulatedCluster(p.Plan(1, 0, settings, (), ()))
        self.nodes = self.cluster.nodes
        for node, format in zip(self.nodes, formats, strict=True):
            node.install(format)
            node.start()
        self.wait(3)

    @property
    def formats(self):
        return set(self.cluster.env.upgrade.formats)

    @property
    def follower(self):
        return next(node for node in self.nodes if node is not self.cluster.leader(0))

    def wait(self, seconds):
        end = self.cluster.time.now() + seconds
        while self.cluster.time.now() < end and self.cluster.time.step():
            assert self.cluster.env.violation is None, self.cluster.env.violation

    def install(self, format, *nodes):
        for node in nodes or self.nodes:
            node.install(format)
        self.wait(3)

    def ask(self, method):
        leader, answers = self.cluster.leader(0), []
        leader.process.run(lambda: answers.append(getattr(leader.components.upgrade, method)()))
        return answers[0]

    def check_finish_after(self, seconds):
        self.wait(seconds - 4)
        assert self.formats == {OLD}
        self.wait(6)
        assert self.formats == {NEW}


def upgraded(nodes):
    site = Site(*[OLD] * nodes)
    site.install(NEW)
    return site


@SIZES
def test_a_new_cluster_does_not_wait(nodes):
    assert Site(*[NEW] * nodes).formats == {NEW}


@pytest.mark.parametrize("formats", [(OLD, NEW, NEW), (NEW, OLD, NEW), (NEW, NEW, OLD)])
def test_a_cluster_with_a_founder_of_the_previous_release_waits(formats):
    site = Site(*formats)
    site.wait(PERIOD)
    site.install(NEW)
    site.check_finish_after(PERIOD)


@SIZES
def test_restarts_on_this_release_do_not_move_the_end_of_the_period(nodes):
    site = upgraded(nodes)
    state = site.ask("state")
    for _ in range(3):
        site.cluster.leader(0).crash(p.Crash(0, 0, power=True))
        site.wait(3)
        assert site.ask("state") == state
    site.check_finish_after(PERIOD - 9)


def test_a_leader_that_is_elected_while_all_nodes_stop_does_not_move_the_end_of_the_period():
    site = upgraded(3)
    state, leader = site.ask("state"), site.cluster.leader(0)
    for node in site.nodes:
        node.process.run(node.components.upgrade.close)
    leader.stop(down_seconds=3)
    site.wait(2)
    for node in site.nodes:
        node.stop(down_seconds=1)
    site.wait(4)
    assert site.ask("state") == state


def test_an_empty_disk_neither_ends_nor_restarts_the_period():
    site = upgraded(3)
    state = site.ask("state")
    site.cluster.leader(0).replace_disk(None, 0.2)
    site.wait(6)
    assert site.ask("state") == state


@SIZES
def test_going_back_restarts_the_period_although_no_node_of_this_release_saw_it(nodes):
    site = upgraded(nodes)
    site.install(OLD)
    site.wait(PERIOD)
    site.install(NEW)
    site.check_finish_after(PERIOD)


def test_one_node_that_goes_back_prevents_the_finish_and_restarts_the_period():
    site = upgraded(3)
    site.install(OLD, node := site.follower)
    site.wait(PERIOD)
    assert site.ask("finish") == Laggards(older=(node.name,))
    assert site.ask("state").phase is UpgradePhase.ROLLING
    site.install(NEW)
    site.check_finish_after(PERIOD)


def test_a_node_that_was_stopped_on_this_release_prevents_the_finish_until_it_returns():
    site = upgraded(3)
    (node := site.follower).stop(down_seconds=PERIOD + 10)
    site.wait(PERIOD)
    assert site.ask("finish") == Laggards(absent=(node.name,))
    site.check_finish_after(10)


def test_a_stopping_leader_does_not_finish():
    site = upgraded(1)
    site.ask("close")
    site.wait(PERIOD)
    site.ask("update")
    site.wait(1)
    assert site.formats == {OLD}


def test_a_finish_that_may_still_commit_is_not_reported_as_reversible():
    site = upgraded(3)
    site.cluster.env.upgrade.is_requested = True
    assert not site.ask("finish")
    assert site.ask("state").phase is UpgradePhase.FINISHING
    site.wait(1)
    assert (site.ask("state").phase, site.formats) == (UpgradePhase.FINISHED, {NEW})


@pytest.mark.slow
@pytest.mark.parametrize(
    "going_back",
    [(0, 1), *(pytest.param(each, marks=pytest.mark.long) for each in [(0,), (1,), (2,), (0, 1, 2)])],
    ids=str,
)
def test_nodes_go_back_at_each_moment_of_a_finish(going_back):
    settings, reached = p.Settings(nodes=3, voters=3, finish_after_ms=4_000), set()
    work = [p.ClientCall(3.99 + n * 0.004, 4 * n, g.Program((g.Read(), g.Write(1))), "abc"[n % 3]) for n in range(6)]
    for delay_ms in (-2, -0.2, 0.1, 0.5, 1, 2, 3, 5, 8, 300):
        faults = [*(p.Install(1.5, node) for node in range(3)), p.FinishUpgrade(4.0)]
        faults += [p.Install(4.0 + delay_ms / 1000, node, previous=True) for node in going_back]
        verdict = run(p.Plan(1, 120, settings, tuple(work), tuple(faults)))
        assert verdict.ok, (delay_ms, verdict.rule, verdict.what)
        reached.update(verdict.milestones)
    assert {"a rollback period ends", "the previous release meets a finished upgrade"} <= reached


@pytest.mark.long
@pytest.mark.slow(60)
@pytest.mark.timeout(900)
def test_upgrades_during_random_storms_violate_no_invariant():
    first = first_seed("upgrade")
    for seed in range(first, first + 30):
        verdict = run(draw_upgrade(seeded_rng(seed, "another upgrade"), draw_plan(seed, 200)))
        assert verdict.ok, (seed, verdict.rule, verdict.what)
