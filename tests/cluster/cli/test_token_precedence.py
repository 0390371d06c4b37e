"""``--token-file`` is not overridden by HOLDFAST_TOKEN."""

from click.testing import CliRunner

from holdfast_cluster.cli.main import cli
from holdfast_cluster.programs.sources import cluster_client, process


def test_a_source_uses_its_token_file_although_the_environment_has_a_token(tmp_path, monkeypatch):
    tokens = []

    def client(address, credentials):
        tokens.append(credentials.current_token())
        raise ValueError("no cluster is needed")

    monkeypatch.setattr(cluster_client, "ClusterClient", client)
    monkeypatch.setattr(process, "main", lambda start, metrics: start())
    monkeypatch.setattr("holdfast_cluster.core.config.log_format.set_up_logging", lambda *_: None)
    (file := tmp_path / "source.token").write_text("from-the-file\n")
    arguments = ["outbox", f"sqlite:///{tmp_path}/shop.db", "--token-file", str(file)]
    result = CliRunner().invoke(cli, arguments, env={"HOLDFAST_TOKEN": "from-the-environment"})
    assert tokens == ["from-the-file"], result.output
