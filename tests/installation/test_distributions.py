"""holdfast-server and holdfast-sdk install from wheels and git URLs without an index, and run outside the checkout."""

import shutil
import sys
import tarfile
import zipfile
from email import message_from_bytes
from pathlib import Path

import pytest
from packaging.requirements import Requirement

from benchmarks.harness import processes
from holdfast_partition_processor.model.command import FORMAT_VERSION
from holdfast_proto.version import VERSION
from tests.installation.environments import (
    SDK_REQUIREMENTS,
    SERVER_REQUIREMENTS,
    Environment,
    commit,
    copy_sources,
    download_dependencies,
    run,
)
from tests.system.harness import site

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

APP = Path(__file__).with_name("app.py")


@pytest.fixture(scope="module")
def sources(tmp_path_factory):
    directory = tmp_path_factory.mktemp("sources")
    copy_sources(directory)
    return directory


@pytest.fixture(scope="module")
def git_urls(sources):
    url = commit(sources)
    return url, f"{url}#subdirectory=sdk"


@pytest.fixture(scope="module")
def wheels(sources, tmp_path_factory):
    """Return the server's and the SDK's wheel. As in `make dist`, each is built from its sdist."""
    dist = tmp_path_factory.mktemp("dist")
    for project in (".", "sdk"):
        run(sys.executable, "-m", "build", "--no-isolation", "--outdir", dist, project, cwd=sources)
    return [dist / f"holdfast_{name}-{VERSION}-py3-none-any.whl" for name in ("server", "sdk")]


@pytest.fixture(scope="module")
def sdk(wheels, tmp_path_factory):
    environment = Environment(tmp_path_factory.mktemp("sdk"), SDK_REQUIREMENTS)
    environment.install(wheels[1])
    return environment


@pytest.fixture(scope="module")
def downloads(tmp_path_factory):
    directory = tmp_path_factory.mktemp("downloads")
    download_dependencies(directory)
    return directory


@pytest.fixture
def server(wheels, tmp_path):
    environment = Environment(tmp_path / "server", SERVER_REQUIREMENTS)
    environment.install(wheels[0])
    return environment


def requirements(wheel):
    with zipfile.ZipFile(wheel) as archive:
        [name] = [name for name in archive.namelist() if name.endswith("/METADATA")]
        return [Requirement(line) for line in message_from_bytes(archive.read(name)).get_all("Requires-Dist")]


def assert_workflow_runs(server, sdk, directory):
    """Run a node in one environment, and a workflow with its clients in the other."""
    app = shutil.copy(APP, directory)
    with site.create(directory) as running:
        running.node.command = [str(server.holdfast), *running.node.command[1:]]
        running.start_node()
        node, port = f"127.0.0.1:{running.port + 1}", running.port + processes.PORTS_PER_NODE
        endpoint = processes.app_process(app, directory, port, HOLDFAST_REGISTER=node)
        endpoint.command = [str(sdk.python), app]
        running.endpoints.append(endpoint)
        endpoint.start()
        processes.wait_until_healthy(endpoint, running.port, services=1)
        assert run(sdk.python, app, node, cwd=directory).stdout == "42 approved by Ada\n"


def test_no_distribution_or_extra_requires_one_of_our_names(wheels):
    assert not [item for wheel in wheels for item in requirements(wheel) if item.name.startswith("holdfast")]


def test_the_servers_sdist_has_the_changelog_and_the_security_policy(wheels):
    name = f"holdfast_server-{VERSION}"
    with tarfile.open(wheels[0].with_name(f"{name}.tar.gz")) as sdist:
        assert {f"{name}/CHANGELOG.md", f"{name}/SECURITY.md"} <= set(sdist.getnames())


def test_the_sdk_has_four_dependencies_with_the_ranges_of_the_server(wheels):
    server, sdk = map(requirements, wheels)
    required = [item for item in sdk if item.marker is None]
    assert sorted(item.name for item in required) == SDK_REQUIREMENTS
    assert set(required) <= set(server)
    assert all(item.specifier for item in sdk)


def test_a_workflow_runs_when_installed_from_wheels(server, sdk, tmp_path):
    assert server.command("--version").stdout == f"holdfast {VERSION} (data format {FORMAT_VERSION})\n"
    assert not sdk.holdfast.exists()
    assert_workflow_runs(server, sdk, tmp_path)


@pytest.mark.long
def test_a_workflow_runs_when_installed_from_git_urls(git_urls, tmp_path):
    server = Environment(tmp_path / "server", SERVER_REQUIREMENTS)
    sdk = Environment(tmp_path / "sdk", SDK_REQUIREMENTS)
    server.install(git_urls[0])
    sdk.install(git_urls[1])
    assert_workflow_runs(server, sdk, tmp_path)


@pytest.mark.long
@pytest.mark.parametrize("source", ["wheel", "sdist", "git", "folder"])
def test_a_workflow_runs_when_installed_into_empty_environments(source, sources, wheels, git_urls, downloads, tmp_path):
    targets = {
        "wheel": wheels,
        "sdist": [str(wheel).replace("-py3-none-any.whl", ".tar.gz") for wheel in wheels],
        "git": git_urls,
        "folder": [sources, sources / "sdk"],
    }
    server, sdk = (Environment(tmp_path / name, wheels=downloads) for name in ("server", "sdk"))
    server.install(targets[source][0])
    sdk.install(targets[source][1])
    assert_workflow_runs(server, sdk, tmp_path)


def test_with_the_sdk_alone_every_module_imports_or_names_what_to_install(sdk):
    program = """
import importlib, pathlib, holdfast
root = pathlib.Path(holdfast.__file__).parent
for path in sorted(root.rglob("*.py")):
    parts = path.relative_to(root).with_suffix("").parts
    if not any(part.startswith("_") and part != "__init__" for part in parts):
        try:
            importlib.import_module(".".join(("holdfast", *parts)).removesuffix(".__init__"))
        except ImportError as error:
            print("/".join(parts), error)
for name in holdfast._MODULE_OF:
    getattr(holdfast, name)
"""
    errors = dict(line.split(" ", 1) for line in sdk.execute(program).stdout.splitlines())
    assert "pip install . " in errors["testing/__init__"]
    assert "pip install . " in errors["testing/pytest_plugin"]
    assert not {module: error for module, error in errors.items() if "pip install" not in error}


def test_with_the_sdk_alone_an_interval_works_and_a_cron_line_names_its_extra(sdk):
    program = """
from holdfast import Context, Service
reports = Service("reports")

@reports.handler
async def poll(ctx: Context) -> None: ...

reports.schedule(poll, every="5 min")
print("interval accepted")
reports.schedule(poll, "0 6 * * *", name="daily")
"""
    done = sdk.execute(program, check=False)
    assert done.stdout == "interval accepted\n"
    assert "pip install './sdk[cron]'" in done.stderr.splitlines()[-1]


def test_the_wheels_share_no_file(wheels):
    server, sdk = (set(zipfile.ZipFile(wheel).namelist()) for wheel in wheels)
    assert not server & sdk


def sdk_folder(environment):
    program = "import holdfast as h, holdfast_proto as p; print(*h.__path__, *p.__path__)"
    return [Path(folder).parent.name for folder in environment.execute(program).stdout.split()]


def test_an_installed_sdk_wins_and_either_distribution_can_be_removed(server, wheels):
    server.install(wheels[1])
    assert sdk_folder(server) == ["site-packages"] * 2
    assert server.execute("import holdfast.testing").stderr == ""

    [version] = server.directory.glob("lib/*/site-packages/holdfast_proto/version.py")
    version.write_text('VERSION = "0.0.1"')
    assert server.command("--version").stdout.startswith(f"holdfast {VERSION} ")
    assert "different releases" in server.execute("import holdfast.testing", check=False).stderr

    server.uninstall("holdfast-sdk")
    assert sdk_folder(server) == ["holdfast_server_sdk"] * 2
    server.install(wheels[1])
    server.uninstall("holdfast-server")
    assert sdk_folder(server) == ["site-packages"] * 2
    embed = "import holdfast; holdfast.Embedded([holdfast.Service('s')], 'data').__enter__()"
    assert "needs holdfast-server" in server.execute(embed, check=False).stderr


@pytest.mark.long
@pytest.mark.parametrize("removed", ["holdfast-server", "holdfast-sdk"])
def test_either_editable_installation_can_be_removed(sources, tmp_path, removed):
    environment = Environment(tmp_path / "editable", SERVER_REQUIREMENTS)
    environment.install("--editable", sources, "--editable", sources / "sdk")
    environment.uninstall(removed)
    assert sdk_folder(environment) == ["sdk", "proto"]
