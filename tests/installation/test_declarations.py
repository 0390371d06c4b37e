"""The dependencies, extras and install commands agree with each other, and serving handlers imports little."""

import re
import sys
import tomllib

from packaging.utils import canonicalize_name

from tests.installation.environments import SERVER_REQUIREMENTS, installed_closure, run
from tests.repository.sources import ROOT, modules

SERVER_EXTRAS = set(tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["optional-dependencies"])
SDK_EXTRAS = set(
    tomllib.loads((ROOT / "sdk" / "pyproject.toml").read_text())["tool"]["hatch"]["metadata"]["hooks"]["custom"][
        "extras"
    ]
)


def texts():
    """Yield the name and text of each source file, document and deployment file."""
    files = [*ROOT.glob("*.md"), *(module.path for module in modules())]
    files += [*ROOT.glob("docs/**/*.md"), *ROOT.glob("examples/**/*.md"), *ROOT.glob("deploy/**/*")]
    for path in filter(lambda path: path.is_file(), files):
        yield str(path.relative_to(ROOT)), path.read_text()


def test_no_install_command_looks_up_one_of_our_names():
    by_name = re.compile(
        r"""(?:pipx? install|uv add)(?: -\S+)* ["']?holdfast(?:-sdk|-server)?(?:\[.*?\])?+(?![\w/-]| @)"""
    )
    assert by_name.search("pip install -U 'holdfast-sdk[cron]'")
    assert not [name for name, text in texts() if by_name.search(text)]


def test_install_commands_name_extras_that_exist():
    unknown = [
        (name, extras)
        for name, text in texts()
        for sdk, extras in re.findall(r"""["']\.(/sdk)?\[([\w,-]+)\]["']""", text)
        if not set(extras.split(",")) <= (SDK_EXTRAS if sdk else SERVER_EXTRAS)
    ]
    assert not unknown


def test_the_manual_lists_every_extra():
    listed = re.findall(
        r"^\| `([\w-]+)` \| (?:server|both|SDK)", (ROOT / "docs/start/installation.md").read_text(), re.M
    )
    assert set(listed) == SERVER_EXTRAS - {"dev", "quick-tests"}


def test_everything_that_the_image_installs_is_pinned():
    pinned = re.findall(r"^([\w.-]+)==", (ROOT / "constraints.txt").read_text(), re.M)
    assert set(installed_closure([*SERVER_REQUIREMENTS, "hatchling"])) <= set(map(canonicalize_name, pinned))


def test_serving_handlers_does_not_import_clients_or_slow_libraries(tmp_path):
    program = """
import asyncio, sys
from holdfast import Context, Endpoint, Service
greeter = Service("greeter")

@greeter.handler
async def greet(ctx: Context, name: str) -> str:
    return name

async def main():
    async with Endpoint([greeter]).running("127.0.0.1:0"):
        print(*sys.modules)

asyncio.run(main())
"""
    loaded = set(run(sys.executable, "-c", program, cwd=tmp_path).stdout.split())
    assert "holdfast.endpoint" in loaded
    assert not loaded & {
        "cronsim", "cryptography", "grpc", "holdfast.client", "holdfast.sync_client", "holdfast_cluster",
        "holdfast_proto.admin_pb2", "importlib.metadata", "lmdb", "opentelemetry", "pydantic", "sqlite3",
    }  # fmt: skip
