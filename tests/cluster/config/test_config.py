"""Configuration: the sources of values, and the errors for invalid ones."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from holdfast_cluster.core.config.config import Config
from holdfast_cluster.core.config.loading import ConfigError, describe, load
from holdfast_cluster.core.ingress.ingress import IngressOptions
from holdfast_cluster.core.placement.reconciler import ReconcilerOptions
from holdfast_cluster.core.routing.admission import AdmissionOptions
from holdfast_log.node.options import LogOptions
from holdfast_log.public.options import PublicLogOptions
from holdfast_partition_processor.invoker.attempt.options import InvokerOptions
from holdfast_partition_processor.tables.store import StoreOptions

FILE = """
[node]
name = "n7"
partitions = 2

[ingress]
request_timeout = "3m"
body_max = "1MiB"

[services]
retry_factor = 3
"""


@pytest.fixture
def file(tmp_path: Path) -> Path:
    path = tmp_path / "holdfast.toml"
    path.write_text(FILE)
    return path


def test_defaults_need_nothing() -> None:
    config = load(env={})
    assert config == Config()
    assert (config.listen.http, config.listen.grpc, config.listen.admin) == (8080, 8081, 9070)
    assert config.listen.host == "127.0.0.1"


def test_component_defaults_equal_the_defaults_of_the_settings() -> None:
    config, ingress, invoker = Config(), IngressOptions(), InvokerOptions()
    assert ingress.request_seconds_max * 1000 == config.ingress.request_timeout_ms
    assert ingress.requests_outstanding_max == config.ingress.requests_outstanding_max
    assert ingress.body_bytes_max == config.ingress.body_max_bytes
    assert ingress.stream_requests_max == config.ingress.stream_requests_max
    assert AdmissionOptions().backlog_max == config.ingress.backlog_max
    assert invoker.concurrent_attempts_max == config.invoker.concurrent_attempts_max
    assert invoker.eager_state_bytes_max == config.invoker.eager_state_max_bytes
    assert invoker.journal_bytes_max == config.invoker.journal_max_bytes
    assert StoreOptions().overlay_bytes_max == config.tables.pending_max_bytes
    assert LogOptions().segment_bytes == config.log.segment_size_bytes
    assert PublicLogOptions().record_bytes_max == config.log.record_max_bytes
    assert ReconcilerOptions().replace_after_ms == config.cluster.replace_after_ms


def test_flags_win_over_environment_over_file_over_default(file: Path) -> None:
    env = {
        "HOLDFAST_NODE_PARTITIONS": "3",
        "HOLDFAST_INGRESS_BODY_MAX": "2MiB",
        "HOLDFAST_BIND": "ignored",
        "HOME": "x",
    }
    config = load(file, env, {"ingress.body_max": "3MiB", "node.data_dir": None})
    assert config.node.name == "n7"
    assert config.node.partitions == 3
    assert config.ingress.body_max_bytes == 3 * 1024 * 1024
    assert config.ingress.request_timeout_ms == 180_000
    assert config.services.retry_factor == 3.0
    assert config.node.data_dir == Config().node.data_dir


def test_the_port_base_moves_all_ports_but_those_that_are_set() -> None:
    config = load(env={"HOLDFAST_LISTEN_PORT_BASE": "9000"}, overrides={"listen.grpc_port": 7000})
    assert (config.listen.http, config.listen.grpc, config.listen.admin) == (9000, 7000, 9002)
    free = load(env={}, overrides={"listen.port_base": 0}).listen
    assert (free.http, free.grpc, free.admin) == (0, 0, 0)


FLAGS = [
    ("node.partitons", "4", "did you mean node.partitions?"),
    ("nonsense", "4", "no such setting"),
    ("invoker.blocks", "true", "remove it"),
    ("node.partitions", "0", "from 1 to 1024"),
    ("node.partitions", "many", "an integer"),
    ("node.partitions", 4.5, "an integer"),
    ("node.partitions", True, "an integer"),
    ("node.name", "no spaces", "letters, digits"),
    ("node.name", 5, "letters, digits"),
    ("node.data_dir", "", "must be a path"),
    ("listen.http_port", "70000", "from 0 to 65535"),
    ("listen.http_port", "8081", "listen.grpc_port"),
    ("listen.port_base", "65535", "65532 at most"),
    ("ingress.request_timeout", "5", "not a duration"),
    ("ingress.request_timeout", 5, "a unit is missing"),
    ("ingress.request_timeout", "1ms", "from 100ms to 365d"),
    ("ingress.body_max", "64MiB", "from 1B to 32MiB"),
    ("ingress.body_max", 5, "a unit is missing"),
    ("ingress.body_max", "8", "is not a size, as in"),
    ("services.retry_factor", "0.5", "from 1 to 1000"),
    ("services.retry_factor", "nan", "from 1 to 1000"),
    ("services.retry_on_max_attempts", "panic", "pause or kill"),
    ("cluster.nodes", "node-1", "'node-1' is not of the form name=host:port"),
    ("cluster.nodes", "node-1=10.0.0.1:5122,node-1=10.0.0.2:5122", "the name node-1 appears 2 times"),
    ("cluster.nodes", "node-1=10.0.0.1:5122,node-2=10.0.0.1:5122", "the address 10.0.0.1:5122 appears 2 times"),
    ("cluster.join", "node-2=10.0.0.2:512222", "has the port 512222; ports go from 1 to 65535"),
    (
        "listen.host",
        "0.0.0.0",
        "others reach this address: set security.certificate, security.key, security.tokens; or",
    ),
    ("security.certificate", "a.pem", "security.key must be set as well"),
    ("security.node_ca", "a.pem", "security.node_certificate and security.node_key must be set as well"),
    ("security.insecure", "perhaps", "true or false"),
    ("logging.level", "loud", "debug or info or warning or error"),
]


@pytest.mark.parametrize(("key", "value", "expected_text"), FLAGS)
def test_wrong_flags_are_named_with_what_is_allowed(key: str, value: object, expected_text: str) -> None:
    with pytest.raises(ConfigError) as caught:
        load(env={}, overrides={key: value})
    message = str(caught.value)
    assert expected_text in message
    if expected_text not in ("listen.grpc_port", "65532 at most"):
        assert key in message
        assert repr(value) in message


def test_a_duration_may_be_a_toml_time(tmp_path: Path) -> None:
    (tmp_path / "c.toml").write_text("[ingress]\nrequest_timeout = 00:20:00\n")
    assert load(tmp_path / "c.toml", env={}).ingress.request_timeout_ms == 20 * 60_000


@pytest.mark.parametrize(
    ("key", "typed", "meant"),
    [("logging.level", "WARN", "warning"), ("invoker.log_level", "off", "off"), ("logging.format", " Json ", "json")],
)
def test_choices_are_understood_as_people_write_them(key: str, typed: str, meant: str) -> None:
    section, name = key.split(".")
    assert getattr(getattr(load(env={}, overrides={key: typed}), section), name) == meant


FILES = [
    ("[node]\npartitons = 4", "node.partitons", "did you mean node.partitions?"),
    ("[nod]\nname = 'x'", "nod.name", "did you mean node.name?"),
    ("partitions = 4", "partitions", "no such setting"),
    ("[node]\npartitions = 'four'", "node.partitions", "must be an integer"),
    ("[node]\npartitions = [4]", "node.partitions", "must be an integer"),
    ("[ingress]\nrequest_timeout = 5", "ingress.request_timeout", "a unit is missing"),
    ("[node", "holdfast.toml", "is not TOML"),
    ("[node]\nname = shop", "holdfast.toml", "strings need quotes"),
    ("\x00", "holdfast.toml", "is not UTF-8"),
]


@pytest.mark.parametrize(("text", "key", "expected_text"), FILES)
def test_wrong_files_are_named_with_key_and_reason(tmp_path: Path, text: str, key: str, expected_text: str) -> None:
    path = tmp_path / "holdfast.toml"
    path.write_text(text)
    with pytest.raises(ConfigError) as caught:
        load(path, {})
    for part in (key, expected_text, str(path)):
        assert part in str(caught.value)


TYPED = [
    ("node.data_dir", '"/data"', "/data"),
    ("node.data_dir", " /data\r", "/data"),
    ("node.data_dir", "file:///data", "/data"),
    ("node.data_dir", "~/data", str(Path.home() / "data")),
    ("security.insecure", "Yes", True),
    ("services.retry_on_max_attempts", "KILL", "kill"),
    ("logging.level", "'Warning'", "warning"),
    ("listen.host", "[::1]", "::1"),
    ("listen.host", "http://localhost/", "localhost"),
    (
        "cluster.nodes",
        "node-1 = 10.0.0.1:5122; node-2=http://10.0.0.2:5122/",
        "node-1=10.0.0.1:5122,node-2=10.0.0.2:5122",
    ),
    ("cluster.nodes", ["node-1=10.0.0.1:5122", "b=[::1]:5122"], "node-1=10.0.0.1:5122,b=[::1]:5122"),
    ("cluster.address", "grpc://here:05122", "here:5122"),
]


@pytest.mark.parametrize(("key", "value", "meant"), TYPED)
def test_a_setting_may_be_typed_as_people_do(key: str, value: object, meant: object) -> None:
    section, name = key.split(".")
    assert getattr(getattr(load(env={}, overrides={key: value}), section), name) == meant


AMBIGUOUS = [
    ("node.data_dir", "$HOME/data", "variables are not replaced here"),
    ("node.data_dir", "/data # on the fast disk", "a comment needs its own line"),
    ("node.data_dir", "~nobody-here/data", "home directory does not exist"),
    ("listen.host", "127.0.0.1:8080", "has a port: give only the host, 127.0.0.1"),
    ("listen.host", "two hosts", "is not a host name"),
    ("cluster.nodes", "node-1=::1:5122", "an IPv6 address needs brackets"),
    ("cluster.nodes", "node-1=10.0.0.1", "'10.0.0.1' is not of the form host:port"),
    ("listen.http_port", "8080.5", "an integer from 0 to 65535"),
    ("node.partitions", "1,024", "an integer from 1 to 1024"),
]


@pytest.mark.parametrize(("key", "value", "expected_text"), AMBIGUOUS)
def test_an_ambiguous_value_is_refused_with_the_remedy(key: str, value: object, expected_text: str) -> None:
    with pytest.raises(ConfigError, match=re.escape(expected_text)) as caught:
        load(env={}, overrides={key: value})
    assert f"{key} = {value!r}" in str(caught.value)


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
@pytest.mark.parametrize("line_end", ["\n", "\r\n", "\r"])
def test_a_file_may_be_saved_as_other_systems_do(tmp_path: Path, encoding: str, line_end: str) -> None:
    path = tmp_path / "holdfast.toml"
    path.write_bytes(FILE.strip().replace("\n", line_end).encode(encoding))
    assert load(path, {}).ingress.request_timeout_ms == 180_000


def test_several_processes_need_linux(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("sys.platform", "darwin")
    with pytest.raises(ConfigError, match="Linux"):
        load(env={}, overrides={"node.processes": 2})


def test_an_unreadable_file_is_refused_with_the_reason(tmp_path: Path) -> None:
    path = tmp_path / "holdfast.toml"
    for content, expected_text in (
        ("[node]\nname = 'caf\xe9'".encode("latin-1"), "is not UTF-8 in line 2: save it as UTF-8"),
        (FILE.encode("utf-16"), "PowerShell"),
        (FILE.encode("utf-16-le"), "PowerShell"),
        ("[node]\nname = \u201cn7\u201d".encode(), "line 2 has '\u201c' (U+201C), which only looks like what is meant"),
    ):
        path.write_bytes(content)
        with pytest.raises(ConfigError, match=re.escape(expected_text)):
            load(path, {})


def test_a_token_in_the_place_of_a_file_is_not_shown() -> None:
    with pytest.raises(ConfigError) as caught:
        load(env={"HOLDFAST_SECURITY_TOKEN": "hf_shop_" + "x" * 43})
    assert "x" * 9 not in str(caught.value)
    assert "did you mean HOLDFAST_SECURITY_TOKENS?" in str(caught.value)


def test_a_node_of_a_cluster_is_one_of_its_nodes() -> None:
    nodes = "node-1=127.0.0.1:5122,node-2=127.0.0.2:5122"
    assert load(env={}, overrides={"cluster.nodes": nodes}).cluster.nodes == nodes
    with pytest.raises(ConfigError, match=r"this node \(node.name is other\) is not among them"):
        load(env={}, overrides={"cluster.nodes": nodes, "node.name": "other"})


def test_an_externally_reachable_cluster_node_needs_node_certificates() -> None:
    files = {f"security.{name}": name for name in ("certificate", "key", "tokens")}
    reached = files | {"listen.host": "10.0.0.4", "node.name": "node-4"}
    assert load(env={}, overrides=reached).security.tokens
    for cluster in ("nodes", "join"):
        others = "node-1=10.0.0.1:5122" + (",node-4=10.0.0.4:5122" if cluster == "nodes" else "")
        with pytest.raises(
            ConfigError, match=r"set security.node_certificate, security.node_key, security.node_ca; or"
        ):
            load(env={}, overrides=reached | {f"cluster.{cluster}": others})


def test_a_missing_file_is_named(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=r"absent\.toml: can't be read: No such file"):
        load(tmp_path / "absent.toml", {})


@pytest.mark.parametrize(
    ("variable", "value", "expected_text"),
    [
        ("HOLDFAST_NODE_PARTITONS", "4", "did you mean HOLDFAST_NODE_PARTITIONS?"),
        ("HOLDFAST_NOD_PARTITIONS", "4", "did you mean HOLDFAST_NODE_PARTITIONS?"),
        ("HOLDFAST_NODE_NONSENSE", "4", "no such setting"),
        ("HOLDFAST_INGRESS_REQUEST_TIMEOUT", "soon", "not a duration"),
        ("HOLDFAST_LISTEN_HTTP_PORT", "http", "an integer from 0 to 65535"),
    ],
)
def test_wrong_variables_are_named(variable: str, value: str, expected_text: str) -> None:
    with pytest.raises(ConfigError) as caught:
        load(env={variable: value})
    assert variable in str(caught.value)
    assert expected_text in str(caught.value)


def test_unrelated_variables_are_ignored() -> None:
    env = {"HOLDFAST_BIND": "x", "HOLDFAST_ADDRESS": "x", "HOLDFAST_SEED": "x", "HOLDFAST_MY_APP": "x", "NODE_NAM": "x"}
    assert load(env=env) == Config()


def test_every_key_is_described_and_its_default_can_be_written() -> None:
    keys = describe()
    assert len({key.name for key in keys}) == len(keys) > 30
    given = {key.name: key.default for key in keys if key.default}
    assert load(env={}, overrides=given) == Config()
    for key in keys:
        assert key.meaning.endswith((".", ").")), key.name
        assert key.kind
        assert key.variable.startswith("HOLDFAST_")
