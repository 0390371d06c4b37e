"""Real nodes with two releases of the app of `tests.changed_apps`.

Each release has a web process, which sends, and workers, which write what they were called with into a ledger.
"""

import itertools
import json
import re
import sqlite3
import sys
from collections import Counter
from contextlib import closing
from typing import NamedTuple

from benchmarks.harness.cluster import Cluster, Machine
from benchmarks.harness.processes import Process
from holdfast import SyncClient, outbox
from tests.changed_apps import OTHER, Callee, source_of
from tests.changed_signatures import FAILS, WAITS
from tests.changed_ways import STORED
from tests.cluster.real_node import run_cli
from tests.waiting import eventually

SECONDS_MAX = 120
REFUSED = "refused"
"""The outcome of a send that has raised, or whose row the outbox keeps."""
_MISFIT = re.compile("is not valid: |does not fit|a value has the field `|ForeignValue: ")
PROGRAM = """
import os, sqlite3, sys, time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from holdfast import IngressError, SyncClient, outbox, serve

web, client = Service("web_" + RELEASE), SyncClient()
Send = tuple[str, str, str, str, float]

def note(label, arguments):
    with open(os.environ["LEDGER"], "a") as ledger:
        ledger.write(f"{label} {arguments}\\n")
    return arguments

def offer(key: str, awakeable: str) -> None:
    Path(os.environ["LEDGER"]).with_name(key).symlink_to(awakeable)

def begin_wait(sender, kind, name, key, delay):
    "Start the run that waits for a message, and return the id of its awakeable."
    target, offered = prepare(kind, name, key)[0], Path(os.environ["LEDGER"]).with_name(key)
    client.send(target[0] if kind == "event" else target)
    while kind == "awakeable" and not offered.is_symlink():
        time.sleep(0.05)
    return key, str(offered.readlink()) if kind == "awakeable" else ""

def begin_waits(sends: list[Send]) -> dict[str, str]:
    with ThreadPoolExecutor(8) as threads:
        return dict(threads.map(lambda each: begin_wait(*each), [e for e in sends if e[1] in ("awakeable", "event")]))

def options_of(kind, key, delay):
    has_no_key = kind in ("task", "handler", "batch")
    return ({"idempotency_key": key} if has_no_key else {}) | ({"delay": delay} if delay else {})

def deliver(via, signal, awakeables, sender, kind, name, key, delay):
    "Send in one of the ways that a client and a context have in common."
    target, args, kwargs = prepare(kind, name, key)
    if sender.endswith("or_start"):
        signal(target.or_start(target, *args, **kwargs), "unread", 1)
    elif kind == "signal":
        signal(target, "value", *args)
    elif kind == "awakeable":
        via.resolve_awakeable(awakeables[key], *args)
    elif kind in ("subscriber", "event"):
        via.publish(target[1] if kind == "event" else target, *args)
    elif kind in ("state", "promise"):
        via.send(target)
    else:
        via.options(**options_of(kind, key, delay)).send(target, *args, **kwargs)

def call_until_accepted(key, target, args, kwargs):
    while True:
        try:
            return client.options(idempotency_key=key, timeout=2).call(target, *args, **kwargs)
        except TerminalError:
            return None
        except TimeoutError:
            if any(each.idempotency_key == key for each in client.invocations(service="handler", search=key)):
                return None

def is_accepted(awakeables, sender, kind, name, key, delay):
    target, args, kwargs = prepare(kind, name, key)
    try:
        if sender == "task":
            target.options(**options_of(kind, key, delay)).send(*args, **kwargs)
        elif sender == "ingest":
            with client.ingest(key) as producer:
                producer.options(offset=0).send(target, *args, **kwargs)
        elif sender == "client's call":
            call_until_accepted(key, target, args, kwargs)
        elif sender == "schedule":
            signature = target.definition.parameters.signature
            values = dict(signature.bind(*args, **kwargs).arguments)
            given = [*values.values()] if len(signature.parameters) < 2 else [values]
            client.schedule(key, target, every="3650d", **{"input": each for each in given})
        else:
            deliver(client, client.signal, awakeables, sender, kind, name, key, delay)
    except IngressError as error:
        if error.code != 400:
            raise
        return False
    return True

def send_directly(sends: list[Send], awakeables: dict[str, str]) -> list[str]:
    with closing(sqlite3.connect(os.environ["OUTBOX"], timeout=60)) as db, db:
        for sender, kind, name, key, delay in sends:
            if sender == "outbox":
                target, args, kwargs = prepare(kind, name, key)
                outbox.options(**options_of(kind, key, delay)).send(db, target, *args, **kwargs)
    direct = [each for each in sends if not each[0].startswith(("outbox", "handler"))]
    with ThreadPoolExecutor(8) as threads:
        accepted = list(threads.map(lambda each: is_accepted(awakeables, *each), direct))
    return [each[3] for each, is_in in zip(direct, accepted) if not is_in]

@web.handler
async def call(ctx: Context, kind: str, name: str, key: str) -> None:
    target, args, kwargs = prepare(kind, name, key)
    await ctx.options(idempotency_key=key).call(target, *args, **kwargs)

@web.handler(retry=RetryPolicy(max_attempts=1), on_max_attempts="fail")
async def send(ctx: Context, sends: list[Send]) -> list[str]:
    "Return the keys of the sends that were refused."
    awakeables = await ctx.run(begin_waits, sends)
    for each in sends:
        if each[0] == "handler's call":
            ctx.send(call, *each[1:4])
        elif each[0].startswith("handler"):
            deliver(ctx, ctx.send_signal, awakeables, *each)
    return await ctx.run(send_directly, sends, awakeables)

serve([web, *[failing] * bool(failing.handlers)] if sys.argv[1] == "web" else [*services.values()])
"""


class Send(NamedTuple):
    moment: str  # What the deployment was like when it was made.
    release: str  # That of its sender.
    sender: str  # One of `tests.changed_ways.SENDERS`.
    callee: Callee

    def __repr__(self):
        return f"{self.callee} by {self.sender} of {self.release}, {self.moment}"

    def outcomes_on(self, release):
        """Return the table's outcome, and those that the manual allows in its place."""
        outcome, change = self.callee.outcome(self.release, release), self.callee.change
        if outcome is WAITS and self.sender == "client's call":  # Its caller can react.
            return {WAITS, FAILS, REFUSED}
        # A node refuses these if they have another kind of body than the version in use takes.
        may_have_other_body = not (change.old_call and change.new_call) or "bytes" in change.old + change.new
        is_checked = self.sender in ("client's call", "client's or_start", "schedule")
        return {outcome, REFUSED} if may_have_other_body and is_checked else {outcome}


class Worker(NamedTuple):
    release: str
    version: str
    process: Process


class Site:
    """``senders`` returns the kinds of sender that send to a callee in one round. ``options`` are for the services.

    Each of ``sender``, ``node`` and ``worker`` is an environment, which may choose an earlier Holdfast.
    """

    def __init__(self, stack, directory, callees, senders, *, options, nodes=1, sender=None, node=None, worker=None):
        directory.mkdir()
        self._stack, self._directory, self._callees, self._senders = stack, directory, callees, senders
        self._sender_code, self._worker_code, self._versions = sender or {}, worker or {}, itertools.count(1)
        self.workers = {}
        """By release, the worker that runs."""
        self._sends, self._refused, self._ends = {}, set(), {}  # Each is by key.
        self._written = {}  # By release and callee, the keys that have a stored value which no send has read.
        self._numbers = itertools.count()
        self._keys = {}  # By invocation id.
        settings = ["node.partitions=3", "workers.grace=1s"]
        self._cluster = Cluster(directory, [Machine(environment=node or {})] * nodes, settings=settings)
        stack.callback(self._cluster.close)
        self._cluster.start()
        self._client = stack.enter_context(SyncClient(",".join(self._cluster.grpc)))
        self._outbox = stack.enter_context(closing(sqlite3.connect(directory / "outbox.db", timeout=60)))
        self._outbox.executescript(outbox.schema("sqlite"))
        (directory / "ledger").touch()
        self._start("reader", [*Machine().program, "outbox", str(directory / "outbox.db")], node or {})
        for release in OTHER:
            source = f"RELEASE = {release!r}\n{source_of(release, callees, **options)}{PROGRAM}"
            (directory / f"{release}.py").write_text(source)

    def _start(self, name, arguments, code):
        addresses = ",".join(self._cluster.grpc)
        variables = {"HOLDFAST_ADDRESS": addresses, "HOLDFAST_CONNECT": addresses, "HOLDFAST_VERSION": name, **code}
        variables |= {"LEDGER": str(self._directory / "ledger"), "OUTBOX": str(self._directory / "outbox.db")}
        process = Process(name, [sys.executable, *arguments], self._directory / f"{name}.log", variables)
        self._stack.callback(process.kill)
        process.start()
        return process

    def _serve(self, name, release, role, code):
        process = self._start(name, [str(self._directory / f"{release}.py"), role], code)

        def is_connected():
            return f":{process.pid}:" in str(self._ask("workers", "list").json)

        eventually(is_connected, f"{name} is connected", SECONDS_MAX, process)
        return process

    def _ask(self, *arguments):
        return run_cli(*arguments, "--json", "--address", self._cluster.grpc[0])

    def command(self, *arguments):
        result = self._ask(*arguments)
        assert result.code == 0, result

    def start_worker(self, release, *, ramp=None):
        version = f"app-{next(self._versions)}"
        code = self._worker_code | ({} if ramp is None else {"HOLDFAST_RAMP": str(ramp)})
        self.workers[release] = Worker(release, version, self._serve(version, release, "worker", code))
        if version == "app-1":  # A web process names failure handlers, which must be registered first.
            for each in OTHER:
                self._serve(f"web-{each}", each, "web", self._sender_code)

    def stop_worker(self, release):
        """Until the version counts as vacant, all its sends wait, so outcomes would depend on timing."""
        worker = self.workers.pop(release)
        worker.process.stop()
        eventually(lambda: self._version_of(worker)["vacant_since_ms"], f"{worker.version} is vacant", SECONDS_MAX)

    def _version_of(self, worker):
        return next(each for each in self._ask("workers", "list").json["versions"] if each["version"] == worker.version)

    def hold_services(self, *, is_held):
        for service in dict.fromkeys(each.service for each in self._callees):
            self.command("services", "pause" if is_held else "resume", service)

    def write_values(self, release, count):
        """Let the worker of this release store the values for ``count`` sends to each callee that reads one."""
        assert [*self.workers] == [release]
        written = []
        for callee in (each for each in self._callees if each.kind in STORED):
            keys = self._written[release, callee] = [f"send-{next(self._numbers)}" for _ in range(count)]
            written += (
                self._client.send_by_name(callee.service, f"write_{callee.change.name}", key=each) for each in keys
            )
        for each in written:
            each.result()

    def _key_for(self, send):
        if send.callee.kind not in STORED:
            return f"send-{next(self._numbers)}"
        keys = self._written.get((send.release, send.callee))
        return keys.pop() if keys else None

    def send(self, release, moment, *, delay=0):
        """Send to each callee from this release, and wait until the nodes have all that they accept."""
        sends = [Send(moment, release, how, each) for each in self._callees for how in self._senders(each)]
        by_key = {key: each for each in sends if (key := self._key_for(each))}
        self._sends |= by_key
        orders = [(each.sender, each.callee.kind, each.callee.change.name, key, delay) for key, each in by_key.items()]
        self._refused |= set(self._client.call_by_name(f"web_{release}", "send", orders, timeout=SECONDS_MAX))
        for key in (key for key, each in by_key.items() if each.sender == "schedule" and key not in self._refused):
            self.command("schedules", "run-now", key)
        # A record of `ingest` has no idempotency key, but a callee gets only one in a round.
        records = {each.callee.names: key for key, each in by_key.items() if each.sender == "ingest"}
        earlier = set(self._keys)

        def have_arrived():
            rows = self._outbox.execute("SELECT key, headers FROM holdfast_outbox WHERE refused IS NOT NULL").fetchall()
            self._refused |= {key or json.loads(headers)["$options"]["idempotency_key"] for key, headers in rows}
            for each in itertools.takewhile(lambda info: info.id not in earlier, self._invocations()):
                self._keys[each.id] = each.key or each.idempotency_key or records[each.service, each.handler]
            return sorted(self._keys.values()) == sorted(self._sends.keys() - self._refused)

        try:
            eventually(have_arrived, "the sends have arrived", SECONDS_MAX)
        except AssertionError as error:
            counts = Counter([*self._keys.values(), *self._refused])
            error.add_note(
                "\n".join(f"{each}: {counts[key]} times" for key, each in by_key.items() if counts[key] != 1)
            )
            raise

    def _invocations(self):
        """Yield the newest first, and read only as many pages as the caller takes."""
        names = {each.names for each in self._callees}
        found = (
            each for each in self._client.invocations() if (each.service, each.handler) in names and not each.unconsumed
        )
        return (each for each in found if each.service != "batch" or each.idempotency_key)  # Not a batch's own run.

    def settle(self):
        """Return each send's arguments, WAITS, FAILS or REFUSED, once a running version has tried them all."""
        deployments = {self._version_of(each)["deployment"]["id"] for each in self.workers.values()}

        def is_tried(info):
            waits = (info.last_failure or "").startswith(("ForeignValue", "DroppedField"))
            is_here = info.status == "backing_off" and info.deployment in deployments
            return info.completed_at is not None or (waits and is_here)

        def all_tried():
            tried = list(itertools.takewhile(is_tried, self._invocations()))
            return len(tried) == len(self._keys) and tried

        try:
            invocations = eventually(all_tried, "each send has been tried", SECONDS_MAX)
        except AssertionError as error:
            untried = itertools.filterfalse(is_tried, self._invocations())
            error.add_note("\n".join(f"{self._sends[self._keys[each.id]]}: {each}" for each in untried))
            raise
        for each in invocations:
            if each.completed_at is not None and (key := self._keys[each.id]) not in self._ends:
                self._ends[key] = self._client.attach(each.id) if each.status == "succeeded" else FAILS
        return {
            each: REFUSED if key in self._refused else self._ends.get(key, WAITS) for key, each in self._sends.items()
        }

    def reports_stranded(self, callees):
        """Return whether `holdfast status` says what does not fit for exactly these callees."""
        troubles = [each for each in self._ask("status").json["troubles"] if each["kind"] == "stranded"]
        reported = [(each["service"], each["handler"]) for each in troubles if _MISFIT.search(each["summary"])]
        return len(troubles) == len(callees) and set(reported) == {each.names for each in callees}

    def ledger(self):
        return Counter((self._directory / "ledger").read_text().splitlines())
