"""Jobs cross each change of `tests.changed_signatures` in each order of deployment, on real nodes with workers.

A seed chooses how each job is sent. Each release of the app has a web process, which sends, and workers, which write
what they were called with into a ledger.
"""

import itertools
import json
import random
import sqlite3
import sys
from collections import Counter
from contextlib import ExitStack, closing
from functools import partial
from typing import NamedTuple

import pytest

from benchmarks.harness.cluster import Cluster, Machine
from benchmarks.harness.processes import Process
from holdfast import SyncClient, outbox
from tests.changed_signatures import CHANGES, TYPES, WAITS, Change, evaluate, expected, task_source
from tests.cluster.real_node import run_cli
from tests.system.releases import EIGHTH, environment_of
from tests.waiting import eventually

SECONDS_MAX = 120
pytestmark = pytest.mark.timeout(10 * SECONDS_MAX)

SENDERS = ("task", "client", "outbox", "handler")
APP = """
import os, sqlite3, sys
from holdfast import Context, IngressError, RetryPolicy, Service, SyncClient, outbox, serve

jobs = Service("jobs", retry=RetryPolicy(max_attempts=1), on_max_attempts="fail")
web = Service("web_" + RELEASE)
client = SyncClient()

def note(name, arguments):
    with open(os.environ["LEDGER"], "a") as ledger:
        ledger.write(f"{name} {arguments}\\n")
    return arguments

def given(*args, **kwargs):
    return args, kwargs

def send_directly(sender, name, key):
    task, (args, kwargs) = globals()[name], CALLS[name]()
    try:
        if sender == "task":
            task.options(idempotency_key=key).send(*args, **kwargs)
        elif sender == "client":
            client.options(idempotency_key=key).send(task, *args, **kwargs)
        else:
            with sqlite3.connect(os.environ["OUTBOX"], timeout=60) as db:
                outbox.options(idempotency_key=key).send(db, task, *args, **kwargs)
            db.close()
    except IngressError:
        return False
    return True

@web.handler
async def send(ctx: Context, sends: list[list[str]]) -> list[str]:
    accepted = []
    for sender, name, key in sends:
        if sender == "handler":
            args, kwargs = CALLS[name]()
            ctx.options(idempotency_key=key).send(globals()[name], *args, **kwargs)
        if sender == "handler" or await ctx.run(send_directly, sender, name, key):
            accepted.append(key)
    return accepted

if __name__ == "__main__":
    serve([globals()[sys.argv[1]]])
"""


def source_of(release):
    declarations, _, main = APP.partition("if __name__")
    calls = [f"{each.name!r}: lambda: given({getattr(each, f'{release}_call')})" for each in CHANGES]
    tasks = [task_source(each.name, getattr(each, release)) for each in CHANGES]
    parts = f"RELEASE = {release!r}", TYPES, declarations, *tasks, f"CALLS = {{{', '.join(calls)}}}"
    return "\n".join((*parts, f"if __name__{main}"))


class Job(NamedTuple):
    change: Change
    release: str  # That of its sender.

    @property
    def own_arguments(self):
        parameters, call = getattr(self.change, self.release), getattr(self.change, f"{self.release}_call")
        source = TYPES + task_source("task", parameters).replace("@jobs.task", "")
        return evaluate(f"task({call})", source, note=lambda name, text: text)

    @property
    def other_arguments(self):
        """What it runs with on the other release, or WAITS."""
        arguments = self.change.on_new if self.release == "old" else self.change.on_old
        return WAITS if arguments is WAITS else expected(arguments)


class Site:
    """Each of ``sender``, ``node`` and ``worker`` is an environment, which may choose an earlier Holdfast."""

    def __init__(self, stack, directory, seed, *, nodes=1, sender=None, node=None, worker=None):
        directory.mkdir()
        self._stack, self._directory, self._draws = stack, directory, random.Random(seed)
        self._worker_code, self._worker, self._versions = worker or {}, None, itertools.count(1)
        self.jobs = {}
        """By idempotency key, the jobs that were sent, or written to the outbox."""
        self.refused = set()
        settings = ["node.partitions=3", "workers.grace=1s"]
        self.cluster = Cluster(directory, [Machine(environment=node or {})] * nodes, settings=settings)
        stack.callback(self.cluster.close)
        self.cluster.start()
        self.client = stack.enter_context(SyncClient(",".join(self.cluster.grpc)))
        self._outbox = stack.enter_context(closing(sqlite3.connect(directory / "outbox.db", timeout=60)))
        self._outbox.executescript(outbox.schema("sqlite"))
        (directory / "ledger").touch()
        self._start("reader", [*Machine().program, "outbox", str(directory / "outbox.db")], node or {})
        for release in ("old", "new"):
            (directory / f"{release}.py").write_text(source_of(release))
            self._serve(f"web-{release}", release, "web", sender or {})

    def _start(self, name, arguments, code):
        addresses = ",".join(self.cluster.grpc)
        variables = {"HOLDFAST_ADDRESS": addresses, "HOLDFAST_CONNECT": addresses, "HOLDFAST_VERSION": name, **code}
        variables |= {"LEDGER": str(self._directory / "ledger"), "OUTBOX": str(self._directory / "outbox.db")}
        process = Process(name, [sys.executable, *arguments], self._directory / f"{name}.log", variables)
        self._stack.callback(process.kill)
        process.start()
        return process

    def _serve(self, name, release, service, code):
        process = self._start(name, [str(self._directory / f"{release}.py"), service], code)

        def is_connected():
            process.check_alive()
            return f":{process.pid}:" in str(self._ask("workers", "list"))

        eventually(is_connected, f"{name} is connected", SECONDS_MAX)
        return process

    def _ask(self, *arguments):
        return run_cli(*arguments, "--json", "--address", self.cluster.grpc[0]).json

    def stop_worker(self):
        """Until the version counts as vacant, even 0.8.0 lets its jobs wait, so outcomes would depend on timing."""
        self._worker.stop()
        eventually(lambda: self._running_version()["vacant_since_ms"], f"{self.version} is vacant", SECONDS_MAX)

    def _running_version(self):
        return next(each for each in self._ask("workers", "list")["versions"] if each["version"] == self.version)

    def start_worker(self, release):
        self.version = f"jobs-{next(self._versions)}"
        self._worker = self._serve(self.version, release, "jobs", self._worker_code)

    def send(self, release):
        """Send a job for each change from this release, and wait until the nodes have them all."""
        sends = [[self._draws.choice(SENDERS), each.name, f"{len(self.jobs)}-{each.name}"] for each in CHANGES]
        accepted = self.client.call_by_name(f"web_{release}", "send", sends, timeout=SECONDS_MAX)
        self.jobs |= {key: Job(change, release) for change, (_, _, key) in zip(CHANGES, sends, strict=True)}
        self.refused |= {key for _, _, key in sends} - set(accepted)

        def have_arrived():
            rows = self._outbox.execute("SELECT headers FROM holdfast_outbox WHERE refused IS NOT NULL").fetchall()
            self.refused |= {json.loads(headers)["$options"]["idempotency_key"] for (headers,) in rows}
            return self._invocations().keys() == self.jobs.keys() - self.refused

        eventually(have_arrived, "the jobs have arrived", SECONDS_MAX)

    def _invocations(self):
        return {each.idempotency_key: each for each in self.client.invocations(service="jobs")}

    def settle(self):
        """Return each job's arguments, WAITS, or "failed", once the running version has tried them all."""
        deployment = self._running_version()["deployment"]["id"]

        def is_tried(job):
            waits = (job.last_failure or "").startswith("ForeignValue")
            is_here = job.status == "backing_off" and job.deployment == deployment
            return job.completed_at is not None or (waits and is_here)

        def are_all_tried():
            jobs.update(self._invocations())
            return all(map(is_tried, jobs.values()))

        jobs = {}
        try:
            eventually(are_all_tried, f"{self.version} has tried each job", SECONDS_MAX)
        except AssertionError as error:
            error.add_note("\n".join(str(each) for each in jobs.values() if not is_tried(each)))
            raise
        return {key: self._outcome(job) for key, job in jobs.items()}

    def _outcome(self, job):
        if job.completed_at is None:
            return WAITS
        return self.client.attach(job.id) if job.status == "succeeded" else "failed"

    def reports_stranded(self, tasks):
        """Return whether `holdfast status` says what does not fit for exactly these tasks."""
        troubles = [each for each in self._ask("status")["troubles"] if each["kind"] == "stranded"]
        reported = {each["handler"] for each in troubles if "is not valid: " in each["summary"]}
        return reported == tasks and len(troubles) == len(tasks)

    def ledger(self):
        return Counter((self._directory / "ledger").read_text().splitlines())


def releases(site):
    """Send before and after the workers of a release and of its rollback, and yield each release that has run."""
    site.start_worker("old")
    site.send("new")
    yield "old"
    for release, other in (("new", "old"), ("old", "new")):
        site.stop_worker()
        site.send(other)
        site.start_worker(release)
        site.send(other)
        yield release
    site.stop_worker()
    site.start_worker("new")
    yield "new"


@pytest.mark.parametrize("nodes", [1, pytest.param(3, marks=pytest.mark.long)])
def test_each_job_runs_with_its_arguments_or_waits_visibly(nodes, seed, tmp_path):
    with ExitStack() as stack:
        site, wanted = Site(stack, tmp_path / "site", seed, nodes=nodes), {}
        for release in releases(site):
            for key, job in site.jobs.items():
                if wanted.get(key, WAITS) is WAITS:
                    wanted[key] = job.own_arguments if job.release == release else job.other_arguments
            assert (site.settle(), site.refused) == (wanted, set())
            waiting = {site.jobs[key].change.name for key in wanted if wanted[key] is WAITS}
            eventually(partial(site.reports_stranded, waiting), "status reports the jobs that wait", SECONDS_MAX)
        assert WAITS not in wanted.values()
        assert site.ledger() == Counter(f"{site.jobs[key].change.name} {wanted[key]}" for key in wanted)


def right_jobs(directory, seed, **code):
    """Return the keys of the jobs that have run with the right arguments, and of those that were accepted but not."""
    with ExitStack() as stack:
        site = Site(stack, directory, seed, **code)
        *_, outcomes = (site.settle() for _ in releases(site))
        jobs = site.jobs
        right = {
            key for key, got in outcomes.items() if got and got in (jobs[key].own_arguments, jobs[key].other_arguments)
        }
        return right, outcomes.keys() - right


@pytest.mark.long
@pytest.mark.needs("git history")
def test_what_was_right_stays_right_in_each_mix_with_the_previous_release(seed, tmp_path):
    previous, parts = environment_of(EIGHTH, tmp_path), ("sender", "node", "worker")
    was_right, was_lost = right_jobs(tmp_path / "previous", seed, **dict.fromkeys(parts, previous))
    print(f"all on 0.8.0: {len(was_right)} right, {len(was_lost)} lost")
    assert was_right
    for old_parts in (*itertools.combinations(parts, 1), *itertools.combinations(parts, 2)):
        right, lost = right_jobs(tmp_path / "-".join(old_parts), seed, **dict.fromkeys(old_parts, previous))
        print(f"{old_parts} on 0.8.0: {len(right)} right, {len(lost)} lost")
        assert was_right <= right, old_parts
        assert lost <= was_lost, old_parts  # A send that was refused must not be accepted and then lost.
