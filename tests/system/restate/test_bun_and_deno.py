"""Follows the manual's recipes for Bun and Deno against a real node, on free loopback ports."""

from __future__ import annotations

import shlex
import socket
from collections.abc import Iterator
from pathlib import Path

import pytest

from benchmarks.harness.processes import PORTS_PER_NODE, ROOT, Process
from holdfast_partition_processor.endpoints.http.request_identity import make_key, public_key
from tests.cluster.real_node import CommandResult, run_cli
from tests.durations import short_and_long
from tests.repository.documents import blocks
from tests.system.harness.site import Site, create
from tests.tools import tool
from tests.waiting import eventually

pytestmark = pytest.mark.slow

NO_TELEMETRY = {"DO_NOT_TRACK": "1", "BUN_ENABLE_CRASH_REPORTING": "0", "DENO_NO_UPDATE_CHECK": "1"}
COUNTED_STEP = """async () => {
  console.log(`ledger: ${name}`);
  await new Promise((resolve) => setTimeout(resolve, 1000 * Number(process.env.STEP_SECONDS)));
  return `Hello ${name}`;
}"""


def snippet(beginning: str) -> str:
    pages = (ROOT / "docs/integrations/typescript.md", ROOT / "examples/hosting/typescript.md")
    (text,) = (block.text for page in pages for block in blocks(page) if block.text.startswith(beginning))
    return text


def replaced(text: str, old: str, new: str) -> str:
    assert old in text
    return text.replace(old, new)


class Recipe:
    """The manual's files and commands for one runtime. The app's step also writes to a ledger, and takes some time."""

    def __init__(self, runtime: str, packages: Path, site: Site, identity_key: str) -> None:
        self.site = site
        self._port = site.port + PORTS_PER_NODE
        self._folder = site.directory / "app"
        self._log = site.directory / "app.log"
        self._start, self._register = (shlex.split(line) for line in self._local(f"{runtime} ").splitlines())
        self._folder.mkdir()
        (self._folder / "package.json").write_text((packages / "package.json").read_text())
        (self._folder / "node_modules").symlink_to(packages / "node_modules")
        options = replaced(snippet("export const options"), "publickeyv1_...", identity_key)
        greeter = replaced(snippet("import * as restate"), "restate.serve({ services: [greeter] });", options)
        greeter = replaced(greeter, "() => `Hello ${name}`", COUNTED_STEP)
        (self._folder / "greeter.ts").write_text(replaced(greeter, "seconds: 5", "milliseconds: 5"))
        self.entry = self._folder / f"{runtime}.ts"
        self.entry.write_text(replaced(self._local(f"// {runtime}.ts"), "0.0.0.0", "127.0.0.1"))

    def start(self, step_seconds: int) -> None:
        program, *arguments = self._start
        cache = str(self.site.directory / "cache")
        environment = {**NO_TELEMETRY, "XDG_CACHE_HOME": cache, "DENO_DIR": cache, "STEP_SECONDS": str(step_seconds)}
        command = [str(self._folder / "node_modules/.bin" / program), *arguments]
        app = Process(program, command, self._log, environment, self._folder)
        self.site.endpoints.append(app)
        app.start()
        eventually(self._is_listening, f"{program} listens", process=app)

    def register(self, without: str = "") -> CommandResult:
        arguments = [word for word in self._register[1:] if word != without]
        return run_cli(*arguments, "--address", f"127.0.0.1:{self.site.port + 1}")

    def executions(self, name: str) -> int:
        return self._log.read_text().splitlines().count(f"ledger: {name}")

    def _local(self, beginning: str) -> str:
        return replaced(snippet(beginning), "9080", str(self._port))

    def _is_listening(self) -> bool:
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", self._port)) == 0


@pytest.fixture
def recipe(runtime: str, tmp_path: Path) -> Iterator[Recipe]:
    packages = Path(tool("restate-bun-and-deno"))
    key = tmp_path / "identity.pem"
    key.write_bytes(make_key())
    with create(tmp_path, "--set", f"security.identity_key={key}") as site:
        site.start_node()
        yield Recipe(runtime, packages, site, public_key(key.read_bytes(), str(key)))


@short_and_long("step_seconds", 0, 20)
@pytest.mark.parametrize("runtime", ["bun", "deno"])
def test_a_step_runs_once(recipe: Recipe, step_seconds: int) -> None:
    recipe.start(step_seconds)
    registered = recipe.register()
    assert registered.code == 0, registered
    assert recipe.site.call("/Greeter/greet", "Ada") == "Hello Ada"
    assert recipe.executions("Ada") == 1


@pytest.mark.parametrize("runtime", ["bun"])
def test_a_registration_without_http1_names_that_option(recipe: Recipe) -> None:
    recipe.start(step_seconds=0)
    refused = recipe.register(without="--http1")
    assert refused.code != 0
    assert "register it with --http1" in refused.err


@pytest.mark.long
@pytest.mark.parametrize("runtime", ["bun"])
def test_a_long_step_repeats_with_the_default_idle_timeout(recipe: Recipe) -> None:
    """If a new release of Bun fails this test, the manual's warning can go."""
    recipe.entry.write_text(replaced(recipe.entry.read_text(), "idleTimeout: 0,", ""))
    recipe.start(step_seconds=300)
    assert recipe.register().code == 0
    recipe.site.send("/Greeter/greet", "Ada")
    eventually(lambda: recipe.executions("Ada") > 1, "the step runs again", seconds=60)
