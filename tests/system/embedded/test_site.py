"""``serve(data_dir=...)`` and Django's ``--data-dir``, with real processes and a ledger."""

import asyncio
import json
import os
import shutil
import signal
import socket
import stat
import subprocess
import sys
from contextlib import closing
from pathlib import Path
from urllib.parse import urlsplit

import httpx
import psycopg
import pytest

from benchmarks.harness.processes import Process
from holdfast import DefinitionError, Embedded, SyncClient, outbox, transactions
from holdfast._embedded.site import site_of
from holdfast_cluster.core.config.loading import ConfigError, load
from holdfast_cluster.embedding import owned_node, web_ui
from holdfast_cluster.embedding.messages import SiteOptions, Start
from tests.cluster.real_node import run_cli
from tests.repository.sources import ROOT
from tests.skips import needs_privileges
from tests.system.embedded import site_program as app
from tests.system.embedded.test_embedded import nodes_in
from tests.system.sources import postgres
from tests.waiting import eventually

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(sys.platform != "linux", reason="the tests find processes in /proc"),
]
ADDRESS = "unix:data/sockets/node.sock"
LINK = Path("data/sockets/ui.url")
SEND_WITH_DJANGO = """
from django.core.management import call_command
from holdfast.django import outbox
from tests.system.apps.django_project.shop import services, tasks

for alias in ("default", "archive"):
    call_command("migrate", database=alias, run_syncdb=True, verbosity=0)
tasks.write.enqueue("task")
outbox.options(using="archive").send(services.add, "handler")
"""


@pytest.fixture
def start(tmp_path, monkeypatch, request):
    """Enter a directory whose path is no valid address of a socket, and return a function that starts the program."""
    directory = tmp_path / f"my café, {'deep' * 25}"
    directory.mkdir()
    monkeypatch.chdir(directory)
    shutil.copy(app.__file__, "app.py")
    with closing(app.connect()) as db:
        db.executescript("CREATE TABLE ledger (name); CREATE TABLE orders (name);")
        db.executescript(outbox.schema("sqlite") + transactions.schema("sqlite"))

    def start(*arguments, **options):
        command = [sys.executable, "app.py", *(arguments or [json.dumps(options)])]
        process = Process("site", command, tmp_path / "site.log", cwd=directory)
        request.addfinalizer(process.stop)
        process.start()
        return process

    return start


def names_in(table):
    with closing(app.connect()) as db:
        return sorted(name for (name,) in db.execute(f"SELECT name FROM {table}"))


def nodes():
    return nodes_in(Path("data").resolve())


def listening_addresses():
    """Return the TCP addresses on which the node listens, as /proc writes them, without their ports."""
    (node,) = nodes()
    sockets = {os.path.realpath(each).rpartition("/")[2] for each in Path(f"/proc/{node}/fd").iterdir()}
    rows = [line.split() for table in Path("/proc/net").glob("tcp*") for line in table.read_text().splitlines()[1:]]
    return {row[1].partition(":")[0] for row in rows if row[3] == "0A" and f"socket:[{row[9]}]" in sockets}


def book_through_outbox(name, site):
    with closing(app.connect()) as db, db:
        db.execute("INSERT INTO orders VALUES (?)", [name])
        outbox.send(db, app.order, name)
    eventually(lambda: name in names_in("ledger"), f"{name} is booked", seconds=120, process=site)


def test_changed_code_takes_over_and_paused_work_stays_paused(start):
    site = start()
    book_through_outbox("before", site)
    with SyncClient(ADDRESS) as client:
        waiting, paused = client.send(app.approve), client.send(app.broken)
        eventually(lambda: paused.status().status == "paused" and "asked" in names_in("ledger"), "both have begun")
        slow = client.send(app.slow)
        eventually(Path("waiting").exists, "the slow step runs")
        os.kill(site.pid, signal.SIGTERM)
        eventually(lambda: Path("data/sockets/owner.lock").stat().st_size, "a successor is told to wait")
        Path("app.py").write_text(Path("app.py").read_text().replace('RELEASE = "first"', 'RELEASE = "second"'))
        successor = start()
        Path("go").touch()
        eventually(lambda: not site.is_alive(), "the first process ends")
        book_through_outbox("after", successor)
        client.signal(waiting.id, "approval", "yes")
        assert (waiting.result(), slow.result()) == ("second", None)
    assert paused.id in run_cli("invocations", "list", "--status", "paused", "--address", ADDRESS).out
    assert names_in("ledger") == ["after", "asked", "before"]
    assert not listening_addresses()
    assert not LINK.exists()
    successor.end(signal.SIGTERM, seconds=60)
    assert not nodes()
    assert "security.insecure" not in site.log.read_text()


@pytest.mark.long
def test_the_work_of_an_embedded_block_continues_once_it_is_resumed_on_the_site(start):
    with Embedded([app.shop], "data") as client:
        waiting = client.send(app.approve).id
        eventually(lambda: names_in("ledger"), "it has begun")
    book_through_outbox("new", start())
    with SyncClient(ADDRESS) as client:
        for command in (["pause", waiting], ["resume", waiting, "--on", "latest"]):
            assert run_cli("invocations", *command, "--address", ADDRESS).code == 0
        client.signal(waiting, "approval", "yes")
        assert client.attach(waiting, timeout=60) == "first"


@pytest.mark.long
def test_a_restart_on_the_earlier_code_rolls_back(start):
    source = Path("app.py").read_text()
    for number, release in enumerate(("first", "second", "first")):
        Path("app.py").write_text(source.replace('RELEASE = "first"', f'RELEASE = "{release}"'))
        site = start()
        book_through_outbox(f"order {number}", site)
        with SyncClient(ADDRESS) as client:
            assert client.call(app.order, "call") == release
        site.end(signal.SIGTERM, seconds=60)


@pytest.mark.long
@pytest.mark.parametrize("options", [{}, {"processes": 2, "memory_max": "2GiB", "calls_max": 100}], ids=["one", "two"])
def test_each_order_of_several_web_processes_is_booked_once_through_kills(start, options):
    site = start(**options)
    book_through_outbox("first", site)
    webs = [start("web", "client"), start("web", "outbox")]
    eventually(lambda: {"client 1", "outbox 1"} <= {*names_in("ledger")}, "both web processes send")
    for number in range(2):
        (node,) = nodes()
        os.kill(node, signal.SIGKILL)
        book_through_outbox(f"after the node's death {number}", site)
        site.kill()
        site.start()
        book_through_outbox(f"after the program's death {number}", site)
    for web in webs:
        web.check_alive()
    Path("enough").touch()
    eventually(lambda: not any(web.is_alive() for web in webs), "the web processes end")
    eventually(lambda: {*names_in("orders")} <= {*names_in("ledger")}, "all orders are booked", process=site)
    assert names_in("ledger") == names_in("orders")
    site.kill()
    eventually(lambda: not nodes() and nodes_in(Path.cwd()) == [os.getpid()], "no process is left")


@pytest.mark.long
def test_a_hung_worker_process_is_replaced_while_the_node_runs_on(start):
    book_through_outbox("first", start(replace_hung_after=1))
    before = nodes()
    with SyncClient(ADDRESS) as client:
        client.call(app.hang)
        hung = int(Path("hung").read_text())
        eventually(lambda: not Path(f"/proc/{hung}").exists(), "the hung process has ended")
        assert client.call(app.hang) != hung
    assert nodes() == before


@pytest.mark.long
def test_a_second_program_and_an_unsupported_database_are_refused(start):
    site = start()
    book_through_outbox("first", site)
    refused = [start(), start(data_dir="other", outbox="mysql://shop:secret@localhost/shop")]
    eventually(lambda: not any(each.is_alive() for each in refused), "both have ended")
    log = site.log.read_text()
    assert ("FolderInUse" in log, "not 'mysql'" in log, "secret" in log) == (True, True, False)
    book_through_outbox("second", site)


@pytest.mark.long
@pytest.mark.needs("postgresql")
def test_djangos_worker_runs_tasks_and_reads_each_named_database(tmp_path, request):
    with postgres.running() as url:
        environment = {
            "DJANGO_SETTINGS_MODULE": "tests.system.apps.django_project.settings",
            "SHOP_POSTGRES": url.partition("?host=")[2],
            "SHOP_SQLITE": str(tmp_path / "100% archive?.db"),
        }
        manage = [sys.executable, "-m", "django"]
        send = [*manage, "shell", "-c", SEND_WITH_DJANGO]
        subprocess.run(send, env=os.environ | environment, cwd=ROOT, check=True, timeout=120)
        options = ["--data-dir", str(tmp_path / "data"), "--outbox", "archive", "--processes", "2", "--ui-port", "0"]
        worker = Process("worker", [*manage, "holdfast_worker", *options], tmp_path / "worker.log", environment)
        request.addfinalizer(worker.stop)
        worker.start()
        with psycopg.connect(url, autocommit=True) as db:
            query = "SELECT text FROM shop_note ORDER BY text"
            eventually(lambda: db.execute(query).rowcount >= 2, "both have run", seconds=120, process=worker)
            assert db.execute(query).fetchall() == [("handler",), ("task",)]
        assert ".localhost:" in (tmp_path / LINK).read_text()


def test_the_web_ui_needs_the_link_in_the_private_file_and_a_taken_port_only_warns(start):
    book_through_outbox("first", site := start(ui_port=0))
    link = urlsplit(LINK.read_text().strip())
    token = link.fragment.removeprefix("token=")
    assert link.hostname.endswith(".localhost")
    assert stat.S_IMODE(LINK.stat().st_mode) == 0o600
    loopback = {"0100007F", "00000000000000000000000001000000"}
    assert "0100007F" in listening_addresses() <= loopback
    with httpx.Client(base_url=f"http://127.0.0.1:{link.port}", trust_env=False, timeout=60) as browser:
        assert browser.get("/ui/api/services").status_code == 401
        assert browser.post("/ui/session", content=token).status_code == 200
        assert "shop" in browser.get("/ui/api/services").text
    site.end(signal.SIGTERM, seconds=60)
    log = site.log.read_text()
    assert (str(LINK) in log, token in log, link.hostname in log, LINK.exists()) == (True, False, False, False)

    with socket.create_server(("127.0.0.1", 0)) as taken:
        book_through_outbox("second", start(ui_port=taken.getsockname()[1]))
    assert "runs without its web UI" in site.log.read_text()
    assert not listening_addresses()
    assert not LINK.exists()


def test_the_web_ui_stays_closed_if_another_program_has_its_port_on_the_ipv6_loopback():
    try:
        taken = socket.create_server(("::1", 0), family=socket.AF_INET6)
    except OSError:
        needs_privileges("this machine does not permit listening on ::1")
    with taken:
        port = taken.getsockname()[1]
        with pytest.raises(OSError, match="in use"):
            asyncio.run(web_ui._listen_on_localhost(None, port))
        socket.create_server(("127.0.0.1", port)).close()


@pytest.mark.parametrize("port", [True, "9070", -1, 65_536, 9070.0])
def test_a_ui_port_that_is_no_port_is_refused(tmp_path, port):
    with pytest.raises(DefinitionError, match="ui_port must be an int"):
        site_of(tmp_path / "data", None, is_dev=False, ui_port=port)


def test_a_ui_port_is_not_ignored_silently(tmp_path, caplog):
    with pytest.raises(DefinitionError, match="ui_port needs data_dir"):
        site_of(None, None, is_dev=False, ui_port=0)
    assert site_of(tmp_path / "data", None, is_dev=True, ui_port=9070) is None
    assert "ui_port" in caplog.text


def test_options_for_another_cluster_are_refused_before_the_folder_is_created(tmp_path, monkeypatch):
    with pytest.raises(DefinitionError, match="outbox needs data_dir"):
        site_of(None, "site.db", is_dev=False)
    assert site_of(tmp_path / "data", None, is_dev=True) is None
    monkeypatch.setenv("HOLDFAST_CONNECT", "127.0.0.1:1")
    with pytest.raises(DefinitionError, match="remove namespace and HOLDFAST_CONNECT"):
        site_of(tmp_path / "data", None, is_dev=False, namespace="shop", bind=None)
    assert not (tmp_path / "data").exists()


def test_the_node_has_a_servers_defaults_and_reads_the_environment(tmp_path, monkeypatch):
    request = Start(str(tmp_path), {}, 0, has_ui=False, site=SiteOptions((), ""))
    monkeypatch.delenv("HOLDFAST_UPGRADE_FINISH_AFTER", raising=False)
    monkeypatch.setenv("HOLDFAST_BACKUP_URL", f"file://{tmp_path}-backup")
    for name in ("PROCESSES", "MEMORY_MAX", "CALLS_MAX", "REPLACE_HUNG_AFTER", "CONCURRENCY", "HEALTH_FILE", "VERSION"):
        monkeypatch.setenv(f"HOLDFAST_{name}", "2")
    config = owned_node._config(request)
    assert (config.upgrade, config.backup.url) == (load(env={}).upgrade, f"file://{tmp_path}-backup")
    monkeypatch.setenv("HOLDFAST_LISTEN_HTTP", "8080")
    with pytest.raises(ConfigError, match="HOLDFAST_LISTEN_HTTP"):
        owned_node._config(request)


def test_a_site_that_follows_the_warning_about_its_blobs_survives_a_restore(start, monkeypatch, tmp_path):
    def run(*command):
        result = run_cli(*command, "--address", ADDRESS)
        assert result.code == 0, result.err
        return result.out + result.err

    warning, url = "omits the blobs", f"file://{tmp_path}/backups"
    monkeypatch.setenv("HOLDFAST_BACKUP_URL", url)
    book_through_outbox("before", site := start())
    with SyncClient(ADDRESS) as client:
        waiting = client.send(app.sign).id
    eventually(lambda: "drafted" in names_in("ledger"), "the blob is stored", process=site)
    for command in (["backup", "now"], ["backup", "status"], ["backup", "verify"], ["status"]):
        assert warning in run(*command), command
        assert run_cli(*command, "--json", "--address", ADDRESS).err == "", command
    site.end(signal.SIGTERM, seconds=60)

    Path("data/blobs").rename("files")
    monkeypatch.setenv("HOLDFAST_BLOBS", "files")
    shutil.rmtree("data")
    assert run_cli("restore", url, "--data-dir", "data").code == 0
    site = start()
    eventually(lambda: run_cli("cluster", "resume", "--address", ADDRESS).code == 0, "it resumes", process=site)
    with SyncClient(ADDRESS) as client:
        client.signal(waiting, "approval", "yes")
        assert client.attach(waiting, timeout=60) == "contract"
    assert warning not in run("backup", "now")
    assert site.log.read_text().count(warning) == 1


def test_a_script_with_a_backup_is_warned_about_its_blobs(tmp_path, caplog):
    with Embedded([app.shop], tmp_path / "data", settings={"backup.url": f"file://{tmp_path}/backups"}):
        assert "omits the blobs" in caplog.text
