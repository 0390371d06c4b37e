"""The podcast studio publishes only approved recordings, and only those of the episode's own show."""

import subprocess
from pathlib import Path

import pytest

from examples.podcast import app
from holdfast import Blob, TerminalError
from holdfast.testing import Engine
from tests.tools import tool


@pytest.fixture(autouse=True)
def _store_and_ledgers(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HOLDFAST_BLOBS", str(tmp_path))


async def publish(content, name="uploads/kelp/talk.wav", *, show="kelp", key="7", approved=True):
    async with Engine(app.services) as engine:
        await engine.call(app.review[key], approved)
        return await engine.call(app.run[key], app.Episode(show, "Roots", 500, await Blob.aput(content, name)))


def written(*patterns):
    return [path for pattern in patterns for path in Path().glob(pattern)]


def ffmpeg(arguments, content=b""):
    return subprocess.run([tool("ffmpeg"), *arguments.split()], input=content, capture_output=True, check=True).stdout


async def test_without_ffmpeg_an_approved_recording_is_published_as_it_is(monkeypatch):
    monkeypatch.setenv("PATH", "")
    with pytest.raises(TerminalError, match="rejected"):
        await publish(b"sound", approved=False)
    assert not written("public")
    audio = (await publish(b"sound")).audio
    assert (audio.name, await audio.aread()) == ("public/kelp/7.wav", b"sound")


@pytest.mark.parametrize(
    ("names", "code"),
    [({"name": "uploads/kelp-2/a.wav"}, 403), ({"key": "a/b"}, 400), ({"show": "a/b", "name": "uploads/a/b/c"}, 400)],
)
async def test_names_outside_the_show_are_refused_before_any_work(names, code):
    with pytest.raises(TerminalError) as raised:
        await publish(b"sound", **names)
    assert (raised.value.code, written("public", "*.jsonl")) == (code, [])


@pytest.mark.long
@pytest.mark.needs("ffmpeg")
@pytest.mark.parametrize("kind", ["wav", "mp3"])
async def test_a_recording_becomes_an_mp3_of_the_same_length(kind):
    audio = (await publish(ffmpeg(f"-f lavfi -i sine=d=2 -f {kind} -"), f"uploads/kelp/-a b.{kind}")).audio
    assert audio.name == "public/kelp/7.mp3"
    assert len(ffmpeg("-f mp3 -i - -ar 8000 -f u8 -", await audio.aread())) == pytest.approx(16_000, rel=0.1)


@pytest.mark.long
@pytest.mark.needs("ffmpeg")
async def test_a_file_without_sound_fails_before_the_payment():
    with pytest.raises(TerminalError) as raised:
        await publish(b"minutes")
    assert (raised.value.code, written("*.jsonl")) == (422, [])
