"""Each trouble is caused for real, reaches `status`, Home, the webhook and Prometheus, and clears after its remedy.

Each takes most of a minute to reach Prometheus, so a test causes several at once.

Two kinds can't reach every reader. The webhook is not told of ``webhook_failing``. And ``cluster_unavailable`` is what
a limited token sees of an outage, whereas the webhook and Prometheus get its causes.
"""

from __future__ import annotations

import functools
import itertools
import json
import re
import shlex
import shutil
import sqlite3
import subprocess
import sys
import threading
import urllib.error
import urllib.parse
import urllib.request
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path
from typing import Any

import pytest

from benchmarks.harness.processes import Process
from holdfast_cluster.core.troubles.kinds import KINDS, kind_name
from tests.cluster.real_node import CommandResult, run_cli
from tests.skips import needs_privileges
from tests.system.log.small_disk import NoMounts, mounted
from tests.system.production.shape import ProductionShape
from tests.system.production.test_shape import fetch, start_prometheus
from tests.tools import tool
from tests.ui.chromium import browser  # noqa: F401 - a fixture
from tests.ui.conftest import open_dialog, open_trouble, press
from tests.waiting import eventually
from tests.webhook_receiver import SECRET, receiving

APP = Path(__file__).with_name("troubled_app.py")
SECONDS_MAX = 240.0
MIB = 1 << 20
OUTAGE = {"no_leader", "no_coordinator", "node_down", "log_unavailable"}
"""Home shows these as one item."""
STANDSTILL = {"failing", "backing_off", "limit_stopped", "limit_stuck", "object_stuck", "deadlock", "queue_stuck"}
STANDSTILL |= {"overloaded", "schedule_failed", "schedule_skipped", "saga_waiting", "retry_waiting", "set_aside"}
STANDSTILL |= {"dropped_start"}
SURROUNDINGS = {"source_blocked", "certificate_expiring", "backup_failing", "service_paused", "under_replicated"}
IN_PROMETHEUS = (
    'ALERTS{alertname=~"HoldfastError|HoldfastWarning",alertstate="firing"}'
    ' or holdfast_trouble_since_timestamp_seconds{severity="note"}'
)
CAUSED: set[str] = set()
"""The kinds that the tests declare with `causes`."""

Readers = dict[str, Callable[[], set[str]]]
"""By name, functions that return the kinds which a reader has at present."""


class Site:
    """The production shape with all four readers. Commands and the browser use the first node, which stays up."""

    def __init__(self, stack: ExitStack, directory: Path, chromium: Any) -> None:
        self._stack, self._chromium = stack, chromium
        self.webhook = stack.enter_context(receiving())
        self.shape = ProductionShape(
            directory, node_environment={"HOLDFAST_ALERTS_WEBHOOK_URL": self.webhook.url}, bad_disks=True
        )
        self.broken = self.shape.shared / "broken"
        self._keys = itertools.count()
        self.shown: set[str] = set()
        self.cleared: set[str] = set()
        """The kinds that were shown, and then cleared."""

    def start(self, environment: Mapping[str, str] | None = None, *, bad_links: bool = False) -> None:
        shape = self._stack.enter_context(self.shape)
        shape.node_environment |= environment or {}
        shape.start(bad_links=bad_links)
        self._prometheus = start_prometheus(shape)
        self.environment = shape.client_environment() | {
            "HOLDFAST_ADDRESS": f"127.0.0.1:{shape.port_forward(0, 'grpc')}"
        }
        self.page = self.open_home("admin")
        self.readers: Readers = {
            "Prometheus": self._in_prometheus,
            "the webhook": self._at_webhook,
            "status": lambda: {each["kind"] for each in self.troubles()},
            "Home": lambda: _on_home(self.page),
        }

    def add_token(self, name: str, *options: str) -> None:
        """Create a token and its secret, before the start."""
        secrets = self.shape.directory / "secrets"
        created = run_cli("token", name, *options, "--file", str(secrets / "holdfast-tokens/tokens.toml"))
        assert created.code == 0, created
        (secrets / f"holdfast-{name}").mkdir()
        (secrets / f"holdfast-{name}/{name}.token").write_text(created.out)

    def readers_with(self, token: str) -> Readers:
        """Return the readers that show each token a list of its own."""
        page = self.open_home(token)
        return {"status": lambda: {each["kind"] for each in self.troubles(token)}, "Home": lambda: _on_home(page)}

    def open_home(self, token: str) -> Any:
        page = self._stack.enter_context(self._chromium.new_context(ignore_https_errors=True)).new_page()
        page.set_default_timeout(1_000 * SECONDS_MAX)
        page.on("requestfailed", lambda request: print(request.url, request.failure))
        page.goto(f"https://127.0.0.1:{self.shape.port_forward(0, 'admin')}/ui/")
        page.get_by_label("Token").fill(self.shape.credentials(token).token)
        press(page, "Sign in")
        page.get_by_role("button", name="Sign out").wait_for()
        return page

    def start_worker(self, version: str, services: str, **environment: str) -> None:
        environment |= {"SERVICES": services, "HOLDFAST_PROCESSES": "1"}
        self.shape.start_workers(version, program=APP, count=1, environment=environment, probes=False)

        def is_connected() -> bool:
            versions = json.loads(self.done("workers", "list", "--json"))["versions"]
            return any(each["version"] == version and each["workers"] for each in versions)

        eventually(is_connected, f"{version} has a worker", SECONDS_MAX)

    def cli(self, *arguments: str) -> CommandResult:
        return run_cli(*arguments, environment=self.environment)

    def done(self, *arguments: str) -> str:
        result = self.cli(*arguments)
        assert result.code == 0, result
        return result.out.strip()

    def send(self, target: str) -> None:
        """Send to a partition that differs each time. Clients are refused during some troubles."""
        url, key = f"{self.shape.url()}/{target}/send", f"key-{next(self._keys)}"
        with suppress(urllib.error.URLError):
            fetch(self.shape, url, "client", body=None, method="POST", **{"idempotency-key": key})

    @contextmanager
    def repeating(self, action: Callable[[], object], seconds: float = 0.5) -> Iterator[None]:
        is_over = threading.Event()

        def repeat() -> None:
            while not is_over.wait(seconds):
                action()

        with ThreadPoolExecutor(1) as pool:
            running = pool.submit(repeat)
            try:
                yield
            finally:
                is_over.set()
        running.result()

    def troubles(self, token: str = "admin") -> list[dict[str, Any]]:
        shown = self.cli(
            "status", "--json", "--token-file", self.shape.client_environment(token)["HOLDFAST_TOKEN_FILE"]
        )
        troubles = shown.json["troubles"]
        assert shown.code == any(each["severity"] == "error" for each in troubles)
        assert all(each["subject"] and each["since_ms"] and each["remedy"] for each in troubles)
        return troubles

    def trouble(self, kind: str) -> dict[str, Any]:
        return eventually(lambda: [each for each in self.troubles() if each["kind"] == kind], kind)[0]

    def follow_remedy(self, kind: str, *more: str) -> None:
        """Run the first command that a trouble's remedy suggests."""
        self.done(*shlex.split(re.findall(r"`holdfast ([^`]+)`", self.trouble(kind)["remedy"])[0]), *more)

    def backfill(self, kind: str) -> None:
        """Run the times that a schedule's trouble names."""
        trouble = self.trouble(kind)
        first, last = re.findall(r"\d{4}-\S+Z", trouble["reason"])
        self.done("schedules", "backfill", trouble["schedule"], "--from", first, "--until", last)

    def wait_until_shown(self, *kinds: str, seconds: float = SECONDS_MAX, readers: Readers | None = None) -> None:
        for name, read in (readers or self.readers).items():
            eventually(lambda read=read: read() >= set(kinds), f"{name} has {kinds}", seconds)
        self.shown.update(kinds)

    def wait_until_cleared(self, *kinds: str, readers: Readers | None = None) -> None:
        for name, read in (readers or self.readers).items():
            eventually(lambda read=read: not read() & set(kinds), f"{name} has none of {kinds}", SECONDS_MAX)
        self.cleared |= self.shown.intersection(kinds)

    def _in_prometheus(self) -> set[str]:
        url = f"http://{self._prometheus.address}:9090/api/v1/query?{urllib.parse.urlencode({'query': IN_PROMETHEUS})}"
        with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(url, timeout=60) as response:
            return {each["metric"]["kind"] for each in json.load(response)["data"]["result"]}

    def _at_webhook(self) -> set[str]:
        """Return the kinds whose latest announcement was a beginning. The last line of a flood only counts some."""
        is_open: dict[str, bool] = {}
        for line in self.webhook.lines():
            if line.startswith("And "):
                is_open |= {kind: word == "begun" for kind, word in re.findall(r"(\w+) (begun|resolved)", line)}
            else:
                word, kind = line.partition(":")[0].split()
                is_open[kind] = word != "RESOLVED"
        return {kind for kind in is_open if is_open[kind]}


def _on_home(page: Any) -> set[str]:
    keys = page.locator("section[aria-labelledby=todo] li").evaluate_all("all => all.map(one => one.dataset.key)")
    kinds = {key.split()[0] for key in keys}
    return kinds | OUTAGE if "outage" in kinds else kinds


@pytest.fixture
def site(tmp_path: Path, browser: Any) -> Iterator[Site]:  # noqa: F811
    with ExitStack() as stack:
        started = Site(stack, tmp_path, browser)
        yield started
        print(*started.webhook.messages, sep="\n")
    assert "4242" not in str(started.webhook.messages)
    assert not any(SECRET in pod.log.read_text() for pod in started.shape.pods)


def causes(*kinds: str) -> Callable[[Callable[..., None]], Callable[..., None]]:
    """Declare the kinds of a test, which then fails unless it has seen exactly these appear and clear."""
    CAUSED.update(kinds)

    def decorate(test: Callable[..., None]) -> Callable[..., None]:
        @functools.wraps(test)
        def checked(site: Site, **fixtures: object) -> None:
            test(site, **fixtures)
            assert site.cleared == set(kinds)

        return checked

    return decorate


def test_every_kind_is_caused_by_a_test() -> None:
    assert set(map(kind_name, KINDS)) == CAUSED


@pytest.mark.slow(120)
@pytest.mark.timeout(900)
@causes("mostly_failing", "paused")
@pytest.mark.long
def test_orders_that_fail_for_good(site: Site) -> None:
    site.start()
    site.start_worker("v1", "orders")
    site.broken.touch()
    site.send("orders/bill")
    with site.repeating(lambda: site.send("orders/place")):
        site.wait_until_shown("mostly_failing", "paused")
        assert all(pod.is_ready for pod in site.shape.nodes)
        site.broken.unlink()
        site.follow_remedy("paused", "--yes")
        site.wait_until_cleared("mostly_failing", "paused")
    assert len(site.webhook.lines(r"\w+ (mostly_failing|paused):")) == 4


@pytest.mark.long
@pytest.mark.slow(240)
@pytest.mark.timeout(1_200)
@causes(*STANDSTILL)
def test_work_that_stands_still(site: Site) -> None:
    site.start({"HOLDFAST_INVOKER_STUCK_AFTER": "3s", "HOLDFAST_INGRESS_BACKLOG_MAX": "3"})
    site.start_worker("v1", "orders mail accounts")
    site.start_worker("jobs-1", "jobs", HOLDFAST_CONCURRENCY="2")
    site.broken.touch()
    site.done("limits", "set", "pdf", "--at-once", "0")
    for target in ("orders/ship", "orders/refund", "orders/render", *2 * ["mail/post", "accounts/held/audit"]):
        site.send(target)
    site.send("mail/dispatch")
    site.send("mail/publish")
    site.send("orders/remind")
    approval = site.done("send", "orders/sign")
    site.done("invocations", "signal", approval, "decision", '"true"')
    site.done("invocations", "signal", approval, "go", "true")
    transfers = [site.done("send", f"accounts/{key}/transfer", f'"{to}"') for key, to in ("ab", "ba")]
    for each in transfers:
        site.done("invocations", "signal", each, "go", "true")
    site.done("schedules", "create", "report", "orders/report", "--every", "20s")
    site.done("schedules", "create", "linger", "orders/linger", "--every", "10s")
    with site.repeating(lambda: site.send("jobs/work")):
        site.wait_until_shown(*STANDSTILL)
    assert site.trouble("failing")["severity"] == "error"
    site.broken.unlink()
    site.done("limits", "set", "pdf", "--at-once", "1")
    site.done("invocations", "kill", site.trouble("deadlock")["invocation_id"], "--yes")
    eventually(lambda: "has not ended" not in site.trouble("schedule_skipped")["reason"], "the stuck run has ended")
    site.backfill("schedule_skipped")
    site.done("invocations", "reset", site.trouble("dropped_start")["invocation_id"], "--yes")
    site.done("invocations", "signal", approval, "decision", "true")
    site.wait_until_cleared(*STANDSTILL)
    assert len(site.webhook.lines(r"RESOLVED \w+: orders/ship works again")) == 1


@pytest.mark.long
@pytest.mark.slow(400)
@pytest.mark.timeout(1_500)
@causes("unreachable", "release_crashing", "stranded", "schedule_blocked")
def test_releases_that_crash_strand_work_or_have_no_worker(site: Site) -> None:
    site.start()
    site.start_worker("good", "edge")
    site.shape.stop_workers("good")
    site.send("edge/charge")
    site.wait_until_shown("unreachable")
    site.start_worker("good", "edge")
    site.wait_until_cleared("unreachable")

    waiting = site.done("send", "edge/approve")
    eventually(lambda: "signal" in site.done("invocations", "why", waiting), "it has begun")
    site.start_worker("crashing-undone", "edge")
    with site.repeating(lambda: site.send("edge/charge"), 2):
        site.wait_until_shown("release_crashing")
        site.start_worker("good", "edge")
        site.shape.stop_workers("crashing-undone")
        site.wait_until_cleared("release_crashing")

    site.start_worker("crashing", "edge")
    with site.repeating(lambda: site.send("edge/charge"), 2):
        site.wait_until_shown("release_crashing")
    assert "`holdfast workers rollback good`" in site.trouble("release_crashing")["remedy"]
    press(open_dialog(open_trouble(site.page, "keeps crashing"), "Roll back to good…"), "Roll back")
    eventually(lambda: "release_crashing" not in str(site.troubles()), "the rollback has ended it")
    site.page.reload()
    site.shape.stop_workers("crashing")

    schedule = ["schedules", "create", "invoices", "edge/invoice", "--every", "10s"]
    site.done(*schedule, "{}")
    site.start_worker("changed", "edge")
    site.shape.stop_workers("good")
    site.wait_until_shown("stranded", "schedule_blocked")
    site.done(*schedule, '{"tenant": "acme"}', "--replace")
    site.start_worker("good", "edge")
    site.done("invocations", "signal", waiting, "go", "true")
    site.wait_until_cleared("release_crashing", "stranded", "schedule_blocked")


@pytest.mark.long
@pytest.mark.slow(400)
@pytest.mark.timeout(1_500)
@causes(*SURROUNDINGS, "webhook_failing", "source_silent", "cluster_paused")
def test_what_surrounds_the_cluster_and_what_operators_have_done(site: Site, tmp_path: Path) -> None:
    site.start()
    site.start_worker("v1", "orders")
    shape, database = site.shape, tmp_path / "shop.db"
    command = [str(Path(sys.executable).with_name("holdfast")), "outbox", str(database)]
    source = Process("outbox", command, tmp_path / "outbox.log", site.environment)
    certificate, issued = tmp_path / "secrets/holdfast-tls/tls.crt", tmp_path / "administrator"
    renew = [tool("openssl"), "x509", "-req", "-in", "clients.csr", "-CA", "ca.crt", "-CAkey", "ca.key"]
    renew += ["-extfile", "clients.ext", "-out", str(certificate), "-days"]
    with ExitStack() as stack:
        database.write_text("This file is not a database. " * 100)
        source.start()
        stack.callback(source.kill)
        subprocess.run([*renew, "2"], cwd=issued, check=True, capture_output=True, timeout=60)
        site.done("backup", "now")
        store = (shape.shared / "backup").rename(shape.shared / "unmounted")
        (shape.shared / "backup").touch()
        site.done("services", "pause", "orders")
        site.done("cluster", "configure", "--replication", "5", "--timeout", "0")
        site.wait_until_shown(*SURROUNDINGS)

        subprocess.run([*renew, "90"], cwd=issued, check=True, capture_output=True, timeout=60)
        (shape.shared / "backup").unlink()
        store.rename(shape.shared / "backup")
        site.follow_remedy("service_paused")
        site.follow_remedy("under_replicated", "--replication", "3")
        with closing(sqlite3.connect(repaired := tmp_path / "repaired.db")) as connection:
            connection.executescript(run_cli("outbox", "--sql", "sqlite").out)
        shutil.copyfile(repaired, database)
        site.wait_until_cleared(*SURROUNDINGS)

    site.webhook.status = 500
    site.done("cluster", "pause")
    others = {name: read for name, read in site.readers.items() if name != "the webhook"}
    site.wait_until_shown("webhook_failing", readers=others)
    site.webhook.status = 200
    site.wait_until_shown("source_silent", "cluster_paused")
    site.follow_remedy("cluster_paused")
    site.follow_remedy("source_silent")
    site.wait_until_cleared("webhook_failing", "source_silent", "cluster_paused")


@pytest.mark.long
@pytest.mark.slow(150)
@pytest.mark.timeout(1_200)
@causes("hanging")
def test_a_release_that_hangs(site: Site) -> None:
    site.start({"HOLDFAST_INVOKER_STUCK_AFTER": "3s"})
    site.start_worker("good", "edge")
    for _ in range(10):
        site.done("call", "edge/look_up")
    site.start_worker("hanging", "edge")
    with site.repeating(lambda: site.send("edge/look_up"), 2):
        site.wait_until_shown("hanging")
    site.follow_remedy("hanging")
    site.done("call", "edge/look_up")
    assert site.trouble("hanging")["step"] == "connect"
    site.shape.stop_workers("hanging")
    site.wait_until_cleared("hanging")
    eventually(
        lambda: "look_up" not in site.done("invocations", "list", "--status", "running", "--status", "backing_off"),
        "all calls have ended",
        SECONDS_MAX,
    )


@pytest.mark.long
@pytest.mark.slow(150)
@pytest.mark.timeout(1_200)
@causes("token_expiring", "reload_failing")
def test_a_token_that_expires_and_a_file_with_an_error(site: Site) -> None:
    file = site.shape.directory / "secrets/holdfast-tokens/tokens.toml"
    original = file.read_text()
    site.add_token("visitor", "--role", "read-only", "--expires", "2d")
    site.start()
    site.troubles("visitor")
    with file.open("a") as appended:
        appended.write("[unfinished\n")
    site.wait_until_shown("token_expiring", "reload_failing")
    file.write_text(original)
    site.wait_until_cleared("token_expiring", "reload_failing")


@pytest.mark.long
@pytest.mark.slow(120)
@pytest.mark.timeout(1_200)
@causes("empty_beside_backup")
def test_all_volumes_are_lost(site: Site) -> None:
    site.start()
    site.done("backup", "now")
    shape = site.shape
    for pod in shape.nodes:
        pod.kill()
    for number in range(3):
        shutil.rmtree(shape.directory / f"volumes/data-holdfast-{number}")
        shape.restart_node(number, wait=False)
    eventually(lambda: "accept-fresh-start" in site.cli("status").out, "the nodes wait", SECONDS_MAX)
    site.page = site.open_home("admin")  # The key of the sessions is lost too.
    site.wait_until_shown("empty_beside_backup")
    assert not any(pod.is_ready or pod.exit_codes for pod in shape.nodes)
    site.done("backup", "accept-fresh-start")
    site.wait_until_cleared("empty_beside_backup")


@pytest.mark.long
@pytest.mark.slow(240)
@pytest.mark.timeout(1_200)
@causes(*OUTAGE, "cluster_unavailable", "schedule_missed")
def test_a_lost_quorum(site: Site) -> None:
    site.add_token("team", "--role", "read-only", "--service", "orders")
    site.start()
    site.start_worker("v1", "orders")
    site.done("schedules", "create", "report", "orders/report", "--every", "2s", "--overlap", "parallel")
    of_team = site.readers_with("team")
    for pod in site.shape.nodes[1:]:
        pod.kill()
    site.wait_until_shown(*OUTAGE)  # This takes over a minute, after which a due time counts as missed.
    site.wait_until_shown("cluster_unavailable", readers=of_team)
    assert not any(read() & OUTAGE for read in of_team.values())
    assert not any("cluster_unavailable" in read() for read in site.readers.values())
    for number in (1, 2):
        site.shape.restart_node(number)
    site.wait_until_cleared("cluster_unavailable", readers=of_team)
    site.wait_until_shown("schedule_missed")
    site.backfill("schedule_missed")
    site.wait_until_cleared(*OUTAGE, "schedule_missed")


@pytest.mark.long
@pytest.mark.slow(300)
@pytest.mark.timeout(1_500)
@causes("node_disconnected", "node_unresponsive", "partition_stopped", "descriptors_exhausted")
def test_nodes_that_are_cut_off_damaged_or_short_of_descriptors(site: Site) -> None:
    site.start(bad_links=True)
    site.start_worker("v1", "edge")
    shape, data = site.shape, site.shape.directory / "volumes/data-holdfast-2"
    coordinator = eventually(lambda: site.cli("cluster", "status", "--json").json.get("controller"), "a coordinator")
    with shape.cut(0, int(coordinator.removeprefix("holdfast-")) or 1):
        site.wait_until_shown("node_disconnected", "node_unresponsive")
        assert "no_coordinator" not in site.readers["status"]()
    site.wait_until_cleared("node_disconnected", "node_unresponsive")
    assert len(site.webhook.lines(r"\w+ node_(disconnected|unresponsive):")) == 4

    waiting = site.done("send", "edge/approve", "--idempotency-key", "one-flipped-bit")
    eventually(lambda: "signal" in site.done("invocations", "why", waiting), "it has begun")
    site.done("cluster", "snapshot")
    shape.nodes[2].terminate()
    shape.nodes[2].wait_until_ended()
    for tables in data.glob("partitions/*/data.mdb"):
        tables.write_bytes(tables.read_bytes().replace(b"one-flipped-bit", b"one-flipped-biu"))
    site.done("invocations", "signal", waiting, "go", "true")
    shape.restart_node(2, wait=False)
    site.trouble("partition_stopped")
    shape.nodes[1].limit_open_files(spare_share=0.05)
    site.wait_until_shown("partition_stopped", "descriptors_exhausted")

    assert "checksum mismatch" in shape.nodes[2].log.read_text()
    shape.nodes[2].kill()
    shutil.rmtree(data)
    shape.restart_node(2)
    eventually(lambda: "partition_stopped" not in site.readers["status"](), "the node has its replicas again")
    shape.restart_node(1)
    site.wait_until_cleared("partition_stopped", "descriptors_exhausted")


@pytest.mark.long
@pytest.mark.slow(120)
@pytest.mark.timeout(1_500)
@causes("clock_skew")
def test_a_clock_that_jumps(site: Site) -> None:
    clock = site.shape.clock(2)
    site.start()
    clock.set(7_200)
    site.wait_until_shown("clock_skew")
    clock.set(0)
    site.wait_until_cleared("clock_skew")


@contextmanager
def volume(site: Site, number: int) -> Iterator[Path]:
    """Give a node a volume of 300 MiB, and yield a file on it that is not the node's."""
    mount = site.shape.directory / f"volumes/data-holdfast-{number}"
    with ExitStack() as stack:
        try:
            stack.enter_context(mounted(mount, 300))
        except NoMounts as error:
            needs_privileges(str(error))
        try:
            yield mount / "ballast"
        finally:
            for pod in site.shape.nodes:
                pod.kill()


def enlarge(ballast: Path) -> None:
    subprocess.run(["mount", "-o", "remount,size=2g", str(ballast.parent)], check=True, timeout=60)


@pytest.mark.long
@pytest.mark.slow(400)
@pytest.mark.timeout(1_500)
@causes("disk_slow", "disk_full", "disk_hung")
def test_disks_that_are_slow_full_or_hung(site: Site) -> None:
    with volume(site, 2) as ballast:
        site.start({"HOLDFAST_LOG_SEGMENT_SIZE": "8MiB"})
        site.start_worker("v1", "orders")
        with site.repeating(lambda: site.send("orders/place"), 0.2):
            with site.shape.disk(1).slow(0.3):
                ballast.write_bytes(bytes(shutil.disk_usage(ballast.parent).free - 40 * MIB))
                site.wait_until_shown("disk_slow", "disk_full")
            enlarge(ballast)
            site.wait_until_cleared("disk_slow", "disk_full")
            with site.shape.disk(2).hung():
                site.wait_until_shown("disk_hung")
            site.wait_until_cleared("disk_hung")


@pytest.mark.long
@pytest.mark.slow(120)
@pytest.mark.timeout(900)
@causes("files_gone")
def test_a_node_whose_files_are_deleted(site: Site) -> None:
    site.start()
    node, data = site.shape.nodes[2], site.shape.directory / "volumes/data-holdfast-2"
    shutil.rmtree(data / "journal")
    site.wait_until_shown("files_gone")
    assert (site.trouble("files_gone")["circumstance"], node.is_ready) == ("has_peers", True)
    assert site.trouble("files_gone")["remedy"] in site.webhook.lines("ERROR files_gone:")[0]
    node.terminate()
    node.wait_until_ended()
    for path in data.iterdir():
        shutil.rmtree(path) if path.is_dir() else path.unlink()
    site.shape.restart_node(2)
    site.wait_until_cleared("files_gone")


@pytest.mark.long
@pytest.mark.slow(800)
@pytest.mark.timeout(1_800)
@causes("disk_filling")
def test_a_disk_that_is_filling(site: Site) -> None:
    with volume(site, 2) as ballast, ballast.open("wb", buffering=0) as growing:
        site.start({"HOLDFAST_LOG_SEGMENT_SIZE": "8MiB"})
        with site.repeating(lambda: growing.write(bytes(MIB // 8)), 1):
            site.wait_until_shown("disk_filling", seconds=900)
            enlarge(ballast)
            site.wait_until_cleared("disk_filling")
