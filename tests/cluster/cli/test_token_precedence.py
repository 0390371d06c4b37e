"""``--token-file`` is not overridden by HOLDFAST_TOKEN, and a running command follows the file."""

import os
from threading import Thread

import click
from click.testing import CliRunner

from holdfast_cluster.cli.common.connection import access_to
from holdfast_cluster.cli.common.options import TOKEN_FILE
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


def access_with(token_file):
    with click.Context(cli) as context:
        context.meta[TOKEN_FILE] = str(token_file)
        return access_to("127.0.0.1:1")


def test_a_running_command_uses_a_renewed_token(tmp_path):
    (file := tmp_path / "token").write_text("first")
    access = access_with(file)
    file.write_text("")
    assert access.token() == "first"
    file.write_text("second")
    assert access.token() == "second"


def test_a_token_in_a_pipe_is_read_only_once(tmp_path, monkeypatch):
    os.mkfifo(pipe := tmp_path / "token")
    Thread(target=pipe.write_text, args=("first",), daemon=True).start()
    access = access_with(pipe)
    os.mkfifo(tmp_path / "another")
    (tmp_path / "another").replace(pipe)
    monkeypatch.setattr("holdfast_proto.notation.text.read_secret", lambda path: "a second read, which would block")
    assert access.token() == "first"
