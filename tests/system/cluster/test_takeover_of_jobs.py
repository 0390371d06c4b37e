"""The previous release continues a repaired order and waiting jobs: as leader, and from a backup."""

import itertools
import signal
from collections import Counter

import pytest

from holdfast import Service, SyncClient
from tests.cluster.real_node import run_cli
from tests.system.cluster import takeover_jobs_app
from tests.system.cluster.takeover_site import CURRENT, SECONDS_MAX, Site
from tests.system.cluster.upgrading import install
from tests.system.cluster.verification import check_replicas
from tests.waiting import eventually

pytestmark = [pytest.mark.long, pytest.mark.needs("git history"), pytest.mark.timeout(2 * SECONDS_MAX)]

BACKLOG = [f"user-{number}" for number in range(300)]
LEFT_TO_DO = ["ship a r-81", "export Müller 2026 pdf", *(f"export {user} 2025 csv" for user in BACKLOG)]


def leave_open_work(site):
    """Leave a repaired order, a stranded job, an expiring one and a backlog. Return the effects so far."""
    shop, jobs = site.start_worker("shop", CURRENT), site.start_worker("earlier", CURRENT)
    order = site.client.request("POST", "/orders/a/order/send").json()["invocationId"]
    eventually(lambda: site.count("status = 'paused'"), "the order is paused", SECONDS_MAX)
    site.ask("invocations", "set-result", order, "charge", '{"number": "r-81"}')
    eventually(lambda: site.count("status = 'suspended'"), "the order waits for its approval", SECONDS_MAX)

    with SyncClient(site.cluster.grpc[0]) as client:
        export = Service("jobs", client=client).task(takeover_jobs_app.export)
        export.options(priority="high").send("Ada", 2024).result()
        stranded = export.send("Müller", 2026, "pdf")
        eventually(lambda: "form" in run_cli("status", "--address", site.cluster.grpc[0]).out, "a job is stranded")
        assert stranded.id in str(site.ask("invocations", "list", "--input", "müller"))
        shop.stop()
        jobs.stop()
        export.options(expires="1s").send("late", 2025)
        export.options(priority="low").send_each(BACKLOG, itertools.repeat(2025))
    eventually(lambda: site.count("completion_result = 'failure'"), "a job has expired", SECONDS_MAX)
    return ["charge a", "pack a", "export Ada 2024 csv"]


def finish_on_earlier_sdk(site):
    site.start_worker("shop", site.earlier)
    jobs = site.start_worker("later", site.earlier)
    assert site.client.request("POST", "/orders/a/approve", idempotency_key="a").status == 200
    assert site.client.request("GET", "/restate/workflow/orders/a/attach").json() == "r-81"
    eventually(lambda: not site.count("status <> 'completed'"), "all work has ended", SECONDS_MAX, jobs)
    assert site.count("completion_result = 'failure'") == 1  # The job that has expired.


def test_the_previous_release_takes_over_from_a_new_leader_and_restores_its_backup(stack, tmp_path):
    site = Site(stack, tmp_path / "site", takeover_jobs_app, nodes=3)
    site.cluster.start()
    site.let_this_release_lead()
    done = leave_open_work(site)
    assert site.effects() == Counter(done)
    site.back_up(tmp_path / "copy")

    install(site.cluster, 0, site.earlier, signal.SIGKILL)
    finish_on_earlier_sdk(site)
    assert site.effects() == Counter([*done, *LEFT_TO_DO])
    check_replicas(site.cluster)

    restored = Site(stack, tmp_path / "restored", takeover_jobs_app, nodes=1)
    restored.restore(tmp_path / "copy")
    finish_on_earlier_sdk(restored)
    assert restored.effects() == Counter(LEFT_TO_DO)
