"""Each benchmark runs and prints its documented rows. Speed is not tested, since machines differ."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
import time
from pathlib import Path
from typing import Any

import pytest

from benchmarks import job_queues
from benchmarks.capacity import large_backlog
from benchmarks.harness.memory_cap import MemoryCap
from benchmarks.harness.processes import ROOT, Process
from benchmarks.systems.slow_motion import SlowMotion
from tests.skips import needs_privileges

pytestmark = [pytest.mark.long, pytest.mark.slow(15)]

SECONDS_MAX = 280
"""For one benchmark, which shares the cores with three other long tests. Pytest ends a test after 300 s."""

KEYS = {
    "workload", "transport", "nodes", "in_flight", "calls_per_s", "p50_ms", "p95_ms", "p99_ms",
    "node_cpu_us", "app_cpu_us", "node_rss_mib", "processes", "calls",
}  # fmt: skip


LOG_KEYS = {
    "system", "payload_bytes", "outstanding", "appends_per_s", "mb_per_s", "p50_ms", "p99_ms",
    "server_cpu_us", "client_cpu_us",
}  # fmt: skip


def run_benchmark(benchmark: str) -> tuple[list[dict[str, Any]], str]:
    """Run ``benchmarks/NAME.py --json OPTIONS``, and return the rows and the standard error output."""
    name, *options = benchmark.split()
    command = [sys.executable, f"benchmarks/{name}.py", "--json", *options]
    ended = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=SECONDS_MAX, check=False)
    assert ended.returncode == 0, ended.stderr
    return [json.loads(line) for line in ended.stdout.splitlines()], ended.stderr


def test_log_prints_one_json_object_per_row() -> None:
    rows, _ = run_benchmark("log --systems holdfast --seconds 0.4 --payload 128 1024 --outstanding 1 16")
    assert [(row["payload_bytes"], row["outstanding"]) for row in rows] == [(128, 1), (128, 16), (1024, 1), (1024, 16)]
    for row in rows:
        assert set(row) == LOG_KEYS
        assert row["appends_per_s"] > 0
        assert 0 < row["p50_ms"] <= row["p99_ms"]


def test_bulk_kill_prints_its_time_and_costs() -> None:
    [row], _ = run_benchmark("capacity/bulk_kill --calls 20 --workers 2")
    assert (row["what"], row["unit"]) == ("kill", "s")
    assert row["value"] > 0


def test_conversation_prints_its_costs_and_sizes() -> None:
    rows, _ = run_benchmark("features/conversation --turns 12")
    values = {row["what"]: row["value"] for row in rows}
    assert list(values) == ["turn 10", "turn 12", "log", "written", "retained", "history", "streams"]
    assert 0 < values["history"] < values["retained"] < values["log"] < values["written"]


def test_documents_prints_the_memory_of_both_runs() -> None:
    values = {
        row["what"]: row["value"] for row in run_benchmark("features/documents --megabytes 3 --nodes 1 --kills 1")[0]
    }
    assert min(values["undisturbed: requests"], values["killed: requests"]) >= 30
    assert min(values["undisturbed: node memory"], values["killed: node memory"]) > 0


@pytest.mark.needs("seaweedfs")
def test_blobs_compares_each_transfer_with_the_stores_own_client() -> None:
    rows, _ = run_benchmark("features/blobs --megabytes 20 --round-megabytes 100 --rounds 1")
    values = {row["what"]: row["value"] for row in rows}
    assert list(values)[:3] == ["node memory", "worker memory", "journal"]
    assert 0 < values["journal"] < 10
    for kind in ("temporary put", "named put", "path"):
        assert min(values[f"{kind}: speed ratio"], values[f"{kind}: p99 ratio"]) > 0


def test_storage_prints_the_disk_for_each_run() -> None:
    values = {
        row["what"]: row["value"] for row in run_benchmark("capacity/storage --only disk --runs 300 --megabytes 2")[0]
    }
    assert list(values) == ["greet", "idempotent", "counter", "steps3", "checkout", "copies"]
    assert 0 < values["greet"] < values["checkout"] < 5
    assert round(values["copies"]) == 2


def test_storage_prints_the_disk_for_each_key() -> None:
    values = {row["what"]: row["value"] for row in run_benchmark("capacity/storage --only keys --runs 300")[0]}
    assert list(values) == ["key of idempotent", "key of checkout"]
    assert all(0 < each < 3 for each in values.values())


def test_long_queue_prints_memory_and_the_cpu_of_a_restart() -> None:
    values = {row["what"]: row["value"] for row in run_benchmark("capacity/long_queue --jobs 3000")[0]}
    assert min(values["memory with the queue"], values["CPU of a restart"]) > 0


def test_sagas_prints_commits_and_cpu() -> None:
    rows, _ = run_benchmark("features/sagas --rounds 1 --calls 100")
    assert [row["what"] for row in rows] == ["plain: commits", "saga: commits", "plain: CPU", "saga: CPU"]
    assert all(row["value"] > 0 for row in rows)


def test_log_failover_prints_its_row() -> None:
    ((row,), _) = run_benchmark("replicated_log/log_failover --kills 2")
    assert row.keys() == {"kills", "median_gap_ms", "max_gap_ms", "appends_per_s"}
    assert 0 < row["median_gap_ms"] <= row["max_gap_ms"]


def test_light_load_prints_a_row_for_each_load() -> None:
    rows, _ = run_benchmark("capacity/light_load --seconds 1 --warm-up 1")
    assert [(row["load"], "p50_ms" in row) for row in rows] == [("idle", False), ("checkout", True), ("job", True)]
    assert all(row["node_cpu_ms"] > 0 and row["node_mib"] > 0 and row["elections"] >= 0 for row in rows)


def test_leaders_compares_spread_leaders_with_one_leading_node() -> None:
    rows, _ = run_benchmark("capacity/leaders --workloads job --rates 20 --rounds 1 --seconds 1 --warm-up 1")
    assert [row["leaders"] for row in rows] == ["spread", "one node", "ratio"] * 2
    spread, together, ratio = rows[3:]
    assert ratio["runs_per_s"] == pytest.approx(together["runs_per_s"] / spread["runs_per_s"], abs=0.01)
    assert together["busiest_cpu_ms"] / together["nodes_cpu_ms"] > spread["busiest_cpu_ms"] / spread["nodes_cpu_ms"]


def test_values_compares_two_installations() -> None:
    rows, _ = run_benchmark(f"features/values --seconds 0.001 --rounds 1 --also {sys.prefix}")
    assert len(rows) % 3 == 0 < len(rows)


def test_retries_compares_the_cpu_of_two_installations() -> None:
    rows, _ = run_benchmark(f"features/retries --steps 200 --rounds 1 --also {sys.prefix}")
    assert [row["what"] for row in rows] == ["holdfast: CPU", f"{sys.prefix}: CPU", f"{sys.prefix}: ratio"]
    assert all(row["value"] > 0 for row in rows)


def test_tasks_compares_a_task_with_its_handler() -> None:
    rows, _ = run_benchmark("features/tasks --jobs 50 --rounds 1")
    assert [row["what"] for row in rows if row["value"] > 0] == ["sender", "node", "worker", "all"]


def test_job_queues_measures_each_row_and_compares_with_another_environment(tmp_path: Path) -> None:
    options = f"--peers {tmp_path} --also {sys.prefix} --sync-ms 0 --rounds 1 --seconds 0.1 --jobs 50"
    (ours, other), stderr = run_benchmark(f"job_queues {options}")
    assert (ours["system"], other["system"]) == ("holdfast", sys.prefix)
    for name in job_queues.TITLES:
        assert other["ratios"][name] == pytest.approx(ours["figures"][name] / other["figures"][name], abs=0.005)
    parts = [ours["figures"][f"job-cpu-{part}"] for part in ("sender", "server", "worker")]
    assert min(parts) > 0
    assert ours["figures"]["job-cpu"] == pytest.approx(sum(parts), abs=0.005)
    missing = [line.split()[0] for line in stderr.splitlines() if f"make peers PEERS={tmp_path}" in line]
    assert missing == ["celery", "celery-synced", "dramatiq", "huey"]


def test_job_queues_measures_three_nodes_with_tls() -> None:
    (row,), _ = run_benchmark("job_queues --systems holdfast --production --rows job --sync-ms 0 --rounds 1")
    assert 0 < row["figures"]["job-cpu-server"] < row["figures"]["job-cpu"]


@pytest.mark.needs("cc")
def test_job_queues_delays_the_syncs() -> None:
    (row,), _ = run_benchmark("job_queues --systems holdfast --rows send job --sync-ms 50 --rounds 1 --seconds 0.3")
    assert row["figures"]["send"] < 1_000 / 50
    assert row["figures"]["job"] > 2 * 50, "a job waits for two commits at least"


def test_log_idle_prints_a_row_for_each_node() -> None:
    rows, _ = run_benchmark("replicated_log/log_idle --groups 20 --seconds 0.5")
    assert [row["node"] for row in rows] == ["node-1", "node-2", "node-3"]
    for row in rows:
        assert row["groups"] == 20
        assert 0 <= row["idle_share"] < 1


def test_log_recovery_prints_a_row_for_each_size_of_record() -> None:
    rows, _ = run_benchmark("replicated_log/log_recovery --mib 4")
    assert [row["payload_bytes"] for row in rows] == [128, 65536]
    for row in rows:
        assert row.keys() == {"payload_bytes", "log_mb", "scan_mb_per_s", "start_s", "empty_start_s"}
        assert row["log_mb"] >= 4
        assert row["scan_mb_per_s"] > 0


def test_sources_prints_its_rows() -> None:
    pytest.importorskip("confluent_kafka", reason="make install brings it")
    rows, _ = run_benchmark("features/sources --records 2000 --rounds 1")
    assert [row["what"] for row in rows] == ["sends", "kafka", "outbox"]
    assert all(row["value"] > 0 for row in rows)


def test_invoke_prints_one_json_object_per_row() -> None:
    rows, _ = run_benchmark("invoke --stored-keys 2000 --seconds 0.3 --warm-up 0.1 --in-flight 1 16")
    assert len(rows) == 4 * 2 * 2, "workloads, transports, in flight"
    for row in rows:
        assert set(row) == KEYS
        assert row["calls_per_s"] > 0
        assert 0 < row["p50_ms"] <= row["p95_ms"] <= row["p99_ms"]
        assert row["node_rss_mib"] > 1


def test_apply_prints_a_row_for_each_workload() -> None:
    rows, _ = run_benchmark("apply --invocations 64")
    assert [row["workload"] for row in rows] == ["greet", "counter", "steps3", "call", "send", "sleep", "checkout"]
    for row in rows:
        assert row["us_per_invocation"] > 0
        assert row["us_with_store"] > 0


def test_bulk_prints_a_row_for_each_operation() -> None:
    rows, _ = run_benchmark("bulk --sends 500 --calls 50 --entries 200 --forgotten 300")
    assert [row["what"] for row in rows] == ["sends", "fan-out", "replay", "expiry", "purge", "calls meanwhile"]
    assert [row["count"] for row in rows[:-1]] == [500, 50, 200, 300, 800]
    for row in rows:
        assert row["value"] > 0 or row["what"] == "expiry", "expiry may finish before its measurement starts"


def test_partitions_prints_the_cpu_when_idle_and_for_a_call() -> None:
    rows, _ = run_benchmark("capacity/partitions --partitions 3 --calls 500")
    assert [row["what"] for row in rows] == ["3 partitions, idle", "3 partitions, a call"]
    assert 0 < rows[1]["value"] <= rows[1]["node_cpu_us"]


def test_cut_off_prints_its_row() -> None:
    ((row,), _) = run_benchmark("faults/cut_off --rounds 1 --seconds 1")
    assert row["requests"] > row["failed"] == 0
    assert row["longest_wait_ms"] > 0


def test_failover_prints_its_row() -> None:
    ((row,), _) = run_benchmark("failover --kills 1 --rounds 1 --seconds 0 1")
    assert row["kills"] == row["rounds"] == 1
    assert 0 < row["median_wait_ms"] == row["longest_wait_ms"]
    assert row["share_of_undisturbed"] > 0


@pytest.mark.needs("cc")
def test_bad_disks_prints_its_row() -> None:
    ((row,), _) = run_benchmark("faults/bad_disks --rate 10 --seconds 1 --after 1")
    assert row["slow_p99_ms"] > 80
    assert row["longest_wait_in_hang_ms"] > 1_000


@pytest.mark.needs("cc")
def test_unequal_disks_prints_its_row() -> None:
    ((row,), _) = run_benchmark("faults/unequal_disks --rate 20 --seconds 1 --rounds 1")
    assert 2 < row["median_ms"] <= row["p99_ms"]
    assert row["saturated_per_s"] > 0


@pytest.mark.needs("cc")
def test_hops_delays_every_link_and_sync() -> None:
    """A busy machine can only raise a count. A lower one means that something has bypassed the delays."""
    rows, _ = run_benchmark("capacity/hops --repeats 1 --only no-step forwarded-client relayed-worker")
    assert [row["call"] for row in rows] == ["no-step", "forwarded-client", "relayed-worker"]
    for row, hops in zip(rows, (8, 10, 10), strict=True):
        assert row["syncs"] >= 2
        assert row["hops"] >= hops


@pytest.mark.needs("tc")
def test_rebuild_prints_its_row() -> None:
    if os.geteuid():
        needs_privileges("creating network namespaces needs root")
    ((row,), _) = run_benchmark("faults/rebuild --megabytes 12")
    assert 1 <= row["times_data"] < 2
    assert row["seconds"] > row["link_seconds"]


def test_peers_explains_how_to_install_the_other_systems(tmp_path: Path) -> None:
    others = ["restate-javascript", "dbos", "celery", "temporal"]
    (row,), stderr = run_benchmark(
        f"peers --peers {tmp_path} --systems holdfast {' '.join(others)} --workloads job "
        "--seconds 0.3 --warm-up 0.1 --in-flight 1 --no-purge"
    )
    assert set(row) == {"system", "cpu_us", "times_by_cpu", "times_by_rate", *KEYS}
    assert row["system"] == "holdfast"
    assert [line.split()[0] for line in stderr.splitlines() if f"make peers PEERS={tmp_path}" in line] == others


@pytest.mark.needs("cc")
@pytest.mark.parametrize("slower", ["--sync-ms 50", "--round-trip-ms 50"])
def test_peers_runs_the_production_shape_on_a_slower_disk_or_network(slower: str) -> None:
    rows, _ = run_benchmark(
        f"peers --production {slower} --rounds 1 --seconds 0.3 --warm-up 0 --in-flight 3 --no-purge"
    )
    assert [(row["workload"], row["nodes"], row["transport"]) for row in rows] == [
        ("checkout", 3, "client"), ("job", 3, "client"),
    ]  # fmt: skip
    assert rows[1]["p50_ms"] > 2 * 50, "a job waits for two commits at least"


def test_soak_prints_a_line_for_each_interval_and_judges_each_figure() -> None:
    command = [
        sys.executable,
        "benchmarks/capacity/soak.py",
        "--json",
        "--minutes=0.1",
        "--interval=2",
        "--peak-seconds=0.3",
    ]
    ended = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=SECONDS_MAX, check=False)
    rows = [json.loads(line) for line in ended.stdout.splitlines()]
    lines, verdicts = rows[:3], {row["figure"]: row["is_level"] for row in rows[3:]}
    assert [(line["errors"], min(line["figures"].values()) > 0) for line in lines] == [(0, True)] * 3, ended.stderr
    assert " ".join(name.split()[0] for name in verdicts) == "node-1 node-2 node-3 worker WAL tables backup p99"
    assert ended.returncode == (0 if all(verdicts.values()) else 1)


def test_peers_runs_each_program_and_compares_with_another_environment() -> None:
    programs = ["checkout", "job", "agent", "agentflow", "fanout", "approval", "hot", "large"]
    options = f"--systems holdfast --also {sys.prefix} --rounds 1 --seconds 0.3 --warm-up 0 --in-flight 4 --no-purge"
    rows, _ = run_benchmark(f"peers {options} --workloads {' '.join(programs)}")
    assert [row["workload"] for row in rows[::2]] == programs
    for ours, other in zip(rows[::2], rows[1::2], strict=True):
        assert (ours["system"], other["system"]) == ("holdfast", sys.prefix)
        assert other["times_by_cpu"] == pytest.approx(other["cpu_us"] / ours["cpu_us"], abs=0.001)


def test_peers_adds_the_purge_to_the_cpu_and_prints_a_profile() -> None:
    options = "--systems holdfast --workloads checkout --rounds 1 --seconds 1 --warm-up 0 --profile"
    (row,), stderr = run_benchmark(f"peers {options}")
    assert row["cpu_us"] == pytest.approx(row["node_cpu_us"] + row["app_cpu_us"] + row["purge_cpu_us"], abs=0.01)
    assert "StateMachine.apply" in stderr


def test_peers_starts_runs_at_a_rate() -> None:
    (row,), _ = run_benchmark("peers --systems holdfast --workloads job --rounds 1 --seconds 2 --rate 5 --no-purge")
    assert 0 < row["calls"] <= 11


def test_peers_finds_the_best_number_in_flight() -> None:
    options = "--systems holdfast --workloads checkout --rounds 1 --seconds 0.3 --warm-up 0 --no-purge"
    (best, single), _ = run_benchmark(f"peers {options} --in-flight best 1 --medians 2")
    assert best["in_flight"] > single["in_flight"] == 1


@pytest.mark.needs("cc")
def test_scaling_compares_sizes_and_counts_messages() -> None:
    (one, three), _ = run_benchmark("capacity/scaling --nodes 1 3 --workloads checkout --rounds 1 --in-flight 4")
    assert (one["growth"], one["log"], one["links"]) == (1, 0, 0)
    assert three["growth"] == pytest.approx(three["calls_per_s"] / one["calls_per_s"])
    assert all(three[count] > 0 for count in ("log", "links", "app", "flushes"))


def test_scaling_compares_installations_on_pinned_cores() -> None:
    options = f"--pinned --also {sys.prefix} --nodes 1 --workloads job --rounds 1 --seconds 3 --in-flight 4"
    (ours, other), _ = run_benchmark(f"capacity/scaling {options}")
    assert other["times_by_rate"] == pytest.approx(ours["calls_per_s"] / other["calls_per_s"])


SPINNING = """
import asyncio, time, uvloop

async def spin():
    await asyncio.sleep(0.01)
    began, cpu_before = time.monotonic(), time.process_time()
    while time.process_time() < cpu_before + 0.2:
        await asyncio.sleep(0)
    print(time.monotonic() - began)

uvloop.run(spin())
"""


@pytest.mark.needs("cc")
def test_a_process_in_slow_motion_has_one_core_by_its_own_clock(tmp_path: Path) -> None:
    motion = SlowMotion(tmp_path)
    motion.begin(20)
    began = time.monotonic()
    printed = subprocess.check_output([sys.executable, "-c", SPINNING], env=motion.environment, timeout=SECONDS_MAX)
    assert 0.19 < float(printed) < (time.monotonic() - began) / 20


def test_backup_prints_its_rows() -> None:
    rows = {row["what"]: row for row in run_benchmark("faults/backup --rounds 1 --seconds 0.3")[0]}
    assert set(rows) == {"cost", "lag", "restore", "restore memory"}
    assert rows["restore"]["count"] > 0


def test_distant_backup_restores_every_job_from_a_store_that_throttles() -> None:
    found, _ = run_benchmark("faults/distant_backup --partitions 2 --hours 0.05 --seconds 6 --lag-ms 20 --throttle 16")
    rows = {row["what"]: row for row in found}
    restores = {"archive", "restore", "restore CPU", "restore memory", "restore requests", "verify"}
    assert set(rows) == restores | {"lag", "PUT", "LIST", "GET"}
    assert rows["restore"]["count"] >= 180
    assert rows["lag"]["count"] > 0


def test_repartition_prints_its_rows() -> None:
    rows = {row["what"]: row for row in run_benchmark("faults/repartition --workflows 1")[0]}
    assert set(rows) == {"directory", "directory memory", "backup", "backup memory"}
    assert rows["directory"]["count"] > 0


def test_overload_prints_the_completions_and_the_latency_of_another_service() -> None:
    rows, _ = run_benchmark("overload --seconds 1 --onset 0.5 --connections 32")
    values = {row["what"]: row["value"] for row in rows}
    assert values["sends refused with 429"] == 0
    assert min(values["sends accepted"], values["share of the peak"], values["p99 of another service"]) > 0


def test_backlog_prints_how_busy_each_worker_is() -> None:
    rows, _ = run_benchmark("capacity/backlog --nodes 1 --jobs 2000 --seconds 2 --sizes 2 4")
    assert [row["count"] for row in rows if row["what"].startswith("busy") and row["value"] > 0] == [2, 4]


def test_large_backlog_prints_the_peaks_and_the_latency_of_each_phase() -> None:
    [row], _ = run_benchmark("capacity/large_backlog --nodes 1 --jobs 40 --idle-seconds 0.5")
    assert (row["nodes"], row["ran_once"]) == (1, 40)
    assert list(row["draining"]["peak_mib"]) == ["node-1", "jobs-worker"]
    assert row["filling"]["peak_mib"]["node-1"] > row["idle"]["peak_mib"]["node-1"] > 0
    assert row["draining"]["small_p99_ms"] >= row["draining"]["small_p50_ms"] > 0
    assert len(list(large_backlog.table([row]))) == 6


def test_the_cap_on_memory_kills_a_process_that_passes_it(tmp_path: Path) -> None:
    program = "import time; ballast = b'x' * 100_000_000; time.sleep(60)"
    process = Process("greedy", [sys.executable, "-c", program], tmp_path / "log")
    process.start()
    try:
        with pytest.raises(RuntimeError, match="greedy was killed"), MemoryCap([process], 50):
            assert os.waitstatus_to_exitcode(os.waitpid(process.pid, 0)[1]) == -signal.SIGKILL
    finally:
        process.kill()


def test_workers_compares_a_worker_with_a_dialled_endpoint() -> None:
    options = ["--rounds", "1", "--seconds", "0.3", "--in-flight", "16", "--workloads", "greet"]
    command = [sys.executable, "benchmarks/capacity/workers.py", *options]
    ended = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=SECONDS_MAX, check=False)
    assert ended.returncode == 0, ended.stderr
    assert "greet" in ended.stdout
    assert "%" in ended.stdout


def test_bad_jobs_leave_the_healthy_ones_alone() -> None:
    command = [sys.executable, "benchmarks/faults/bad_jobs.py", "--jobs", "50", "--systems", "processes", "--json"]
    ended = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=SECONDS_MAX, check=False)
    assert ended.returncode == 0, ended.stderr
    row = json.loads(ended.stdout)
    assert (row["healthy_completed"], row["bad_begun_twice"], row["without_outcome"]) == (45, 0, 0)


def test_input_search_finds_its_jobs_beside_calls() -> None:
    command = [
        sys.executable,
        "benchmarks/features/input_search.py",
        "--jobs",
        "300",
        "--seconds",
        "0.5",
        "--rate",
        "50",
    ]
    ended = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=SECONDS_MAX, check=False)
    assert ended.returncode == 0, ended.stderr
    assert "300 jobs" in ended.stdout


def test_fleet_compares_several_workers_with_one() -> None:
    options = ["--workers", "3", "--rounds", "1", "--seconds", "0.3", "--workloads", "greet"]
    command = [sys.executable, "benchmarks/capacity/fleet.py", *options]
    ended = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=SECONDS_MAX, check=False)
    assert ended.returncode == 0, ended.stderr
    assert "3 workers" in ended.stdout
    assert "greet" in ended.stdout


def test_neighbours_prints_the_figures_of_both_parts() -> None:
    ((row,), _) = run_benchmark("capacity/neighbours --timers 500 --megabytes 1 --rounds 1")
    assert 0.2 <= row["sleep_median_seconds"] <= row["sleep_longest_seconds"]
    assert 0 < row["small_call_median_seconds"] <= row["small_call_p99_seconds"]
    assert row["small_calls_refused"] == 0
