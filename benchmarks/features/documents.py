"""Takes documents through examples/documents twice: undisturbed, and while its app and its nodes are killed in turn.

Starts the nodes and the app as separate processes (Linux only), and prints for each run:

duration      from the call to its result, which the example's rate limit bounds
requests      to the model, including those that a kill has made the app repeat
node memory   the highest peak of resident memory of any node's process, including mapped files

It fails if the two runs publish different files.
"""

from __future__ import annotations

import argparse
import hashlib
import os
import random
import shutil
import sys
import time
from dataclasses import dataclass
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))

from benchmarks.harness.cluster import Machine, serving
from benchmarks.harness.process_usage import peak_mib
from benchmarks.harness.report import Row
from benchmarks.harness.work_directory import work_directory
from examples.documents.app import Progress, index
from examples.documents.steps import BATCH_CHARACTERS
from holdfast import SyncClient

WAIT_SECONDS_MAX = 1_800
SETTINGS = ["services.retry_max_interval=1s"]


@dataclass(frozen=True)
class Outcome:
    progress: Progress
    files: dict[str, str]
    """The digest of each file that the run has published."""
    requests: int
    seconds: float
    node_mib: float


def write_documents(folder: Path, megabytes: int) -> None:
    """Write one document with a fifth of the text, and others of up to 1 MB."""
    folder.mkdir(parents=True)
    source, left = random.Random(0), megabytes * 1_000_000
    size = left // 5
    while left:
        (folder / f"{left}.txt").write_text(source.randbytes(size // 2).hex())
        left -= size
        size = min(left, 2 * source.randint(1, 500_000))


def run(directory: Path, megabytes: int, nodes: int, kills: int) -> Outcome:
    """Index new documents. The kills take the app, a node, and all processes in turn."""
    library, peaks = directory / "library", list[float]()
    write_documents(library / "documents", megabytes)
    requests, allowance = library / "requests", library / "allowance"
    requests.touch()
    allowance.touch()
    share = megabytes * 1_000_000 // BATCH_CHARACTERS // (kills + 2)
    processes = serving(
        "benchmarks.apps.documents", directory, [Machine()] * nodes, settings=SETTINGS, HOLDFAST_BLOBS=str(library)
    )
    with processes as (cluster, app), SyncClient("ipv4:" + ",".join(cluster.grpc), timeout=WAIT_SECONDS_MAX) as client:
        started, handle = time.monotonic(), client.send(index["all"])
        for number in range(kills):
            os.truncate(allowance, (number + 2) * share)  # The run can't end before the kill, however late that is.
            _wait_for_size(requests, (number + 1) * share)
            peaks += [peak_mib(node.pid) for node in cluster.nodes]
            victims = [[app], [cluster.nodes[cluster.leader_of_most()]], [app, *cluster.nodes]][number % 3]
            for victim in victims:
                victim.kill()
            for victim in victims:
                victim.start()
            cluster.wait_until_ready(range(nodes))
        os.truncate(allowance, megabytes * 1_000)
        progress, seconds = handle.result(), time.monotonic() - started
        peaks += [peak_mib(node.pid) for node in cluster.nodes]
    for folder in ("documents", "scratch"):
        shutil.rmtree(library / folder)
    left = [file for file in library.glob("*/**/*") if file.is_file()]
    files = {str(file.relative_to(library)): hashlib.sha256(file.read_bytes()).hexdigest() for file in left}
    outcome = Outcome(progress, files, requests=requests.stat().st_size, seconds=seconds, node_mib=max(peaks))
    shutil.rmtree(library)
    return outcome


def _wait_for_size(file: Path, size: int) -> None:
    deadline = time.monotonic() + WAIT_SECONDS_MAX
    while file.stat().st_size < size:
        if time.monotonic() > deadline:
            raise RuntimeError(f"the app has made only {file.stat().st_size} of {size} requests")
        time.sleep(0.01)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--json", action="store_true", help="one JSON object per row on standard output")
    parser.add_argument("--megabytes", type=int, default=200, metavar="N", help="size of all documents (200)")
    parser.add_argument("--nodes", type=int, default=3, metavar="N", help="nodes of the cluster (3)")
    parser.add_argument("--kills", type=int, default=9, metavar="N", help="kills in the second run (9)")
    options = parser.parse_args()
    with work_directory("documents") as directory:
        results = []
        for name, kills in (("undisturbed", 0), ("killed", options.kills)):
            outcome = run(directory / name, options.megabytes, options.nodes, kills)
            count = outcome.progress.documents
            Row(f"{name}: duration", count, outcome.seconds, "s").show(options.json)
            Row(f"{name}: requests", count, outcome.requests, "requests").show(options.json)
            Row(f"{name}: node memory", count, outcome.node_mib, "MiB", "< 150 MiB").show(options.json)
            results.append((outcome.progress, outcome.files))
        if results[0] != results[1]:
            raise RuntimeError("the kills have changed the output")


if __name__ == "__main__":
    main()
