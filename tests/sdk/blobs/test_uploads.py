"""Uploads through obstore to a server that answers like S3, and holds or refuses requests on demand."""

import os
import threading
from concurrent.futures import ThreadPoolExecutor
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import parse_qs

import pytest

from holdfast._blobs import bucket, multipart, upload_window
from holdfast._blobs.bucket import BucketStore
from tests.waiting import until

PART = 1_000
STORE = BucketStore("s3://media")


class Handler(BaseHTTPRequestHandler):
    def log_message(self, *_):
        """Keep the output quiet."""

    def answer(self):
        body = self.rfile.read(int(self.headers.get("content-length", 0)))
        path, _, query = self.path.partition("?")
        name, is_put = path.rpartition("/")[2], self.command == "PUT"
        if is_put:
            self.server.bodies[name, int(parse_qs(query).get("partNumber", [0])[0])] = body
            if name.startswith("held"):
                self.server.proceed.wait()
        elif "uploadId" in query:
            self.server.endings.append("aborted" if self.command == "DELETE" else "completed")
        refused = {"refused": ["PUT"], "refused-twice": ["PUT", "DELETE"]}.get(name, [])
        self.send_response(403 if self.command in refused else 200)
        self.send_header("etag", '"x"')
        self.end_headers()
        if self.command == "POST":
            self.wfile.write(b"<Result><UploadId>1</UploadId><ETag>x</ETag></Result>")

    do_PUT = do_POST = do_DELETE = answer


@pytest.fixture
def s3(monkeypatch):
    """The window has room for two parts."""
    monkeypatch.setattr(bucket, "PART_BYTES_MIN", PART)
    monkeypatch.setattr(bucket, "SMALL_BYTES_MAX", 10)
    monkeypatch.setattr(bucket, "_WINDOWS", {})
    monkeypatch.setattr(multipart, "JOINED_BYTES_MAX", 10)
    monkeypatch.setattr(upload_window, "FIRST_BYTES", 2 * PART)
    monkeypatch.setattr(upload_window, "PROBE_SECONDS", 3_600)
    for name in [name for name in os.environ if name.startswith("AWS_")]:
        monkeypatch.delenv(name)
    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server, ThreadPoolExecutor(10) as server.pool:
        server.socket.listen(64)
        server.bodies, server.endings, server.proceed = {}, [], threading.Event()
        monkeypatch.setenv("AWS_ENDPOINT_URL", f"http://127.0.0.1:{server.server_port}")
        monkeypatch.setenv("AWS_CONFIG_FILE", os.devnull)
        monkeypatch.setenv("NO_PROXY", "127.0.0.1")
        for name in ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "AWS_REGION"):
            monkeypatch.setenv(name, "test")
        server.pool.submit(server.serve_forever, 0.01)
        yield server
        server.proceed.set()
        server.shutdown()
    bucket._cached_client.cache_clear()


@pytest.mark.parametrize("sizes", [[], [3, 500], [PART], [7] * 300, [5, 2_500, 0, 3, 492, 9_001]])
def test_pieces_of_any_size_arrive_in_order(s3, sizes):
    pieces = list(map(os.urandom, sizes))
    assert STORE.write("file", pieces)
    assert b"".join(body for _, body in sorted(s3.bodies.items())) == b"".join(pieces)
    assert s3.endings == ["completed"] * (sum(sizes) >= PART)


@pytest.mark.parametrize(("size", "waiting", "passing_size"), [(5 * PART, 4, PART - 1), (PART - 1, 2, 10)])
async def test_uploads_take_turns_but_smaller_blobs_and_other_stores_pass(s3, size, waiting, passing_size):
    uploads = [s3.pool.submit(STORE.write, f"held-{number}", [bytes(size)]) for number in range(4)]
    await until(lambda: len(STORE._window(for_parts=size > PART)._waiting) == waiting and len(s3.bodies) == 2)
    assert s3.pool.submit(STORE.write, "small", [bytes(passing_size)]).result(30)
    assert s3.pool.submit(BucketStore("s3://other").write, "file", [bytes(size)]).result(30)
    assert sum(name.startswith("held") for name, _ in s3.bodies) == 2
    s3.proceed.set()
    assert all(upload.result(30) for upload in uploads)


def test_an_upload_that_waits_for_its_source_holds_no_slot(s3, monkeypatch):
    monkeypatch.setattr(upload_window, "BYTES_MAX", PART)

    def source():
        yield bytes(2 * PART + 1)
        assert s3.pool.submit(STORE.write, "inner", [bytes(3 * PART)]).result(30)

    assert STORE.write("outer", source())
    assert s3.endings == ["completed"] * 2


@pytest.mark.parametrize("error", [ValueError("broken"), KeyboardInterrupt()])
def test_the_error_of_a_source_aborts_the_upload_and_passes_unchanged(s3, error):
    def source():
        yield bytes(2 * PART + 1)
        raise error

    with pytest.raises(type(error)) as raised:
        STORE.write("file", source())
    assert (raised.value, s3.endings) == (error, ["aborted"])


@pytest.mark.parametrize("parts", [1, 20])
def test_a_refused_part_aborts_the_upload_and_leaves_the_window_as_it_was(s3, parts):
    with pytest.raises(OSError, match=r"^(?!.*abort).*403"):
        STORE.write("refused", [bytes(PART)] * parts)
    assert s3.endings == ["aborted"]
    window = STORE._window(for_parts=True)
    assert [window.request(PART).undecided.locked() for _ in range(3)] == [False, False, True]


def test_a_refused_abort_is_not_reported_as_the_cause(s3):
    with pytest.raises(OSError, match=r"a part failed.*abort.*403"):
        STORE.write("refused-twice", [bytes(PART)] * 20)


@pytest.mark.parametrize("size", [PART - 1, PART])
async def test_an_upload_passes_unanswered_requests_that_fill_the_window(s3, monkeypatch, size):
    monkeypatch.setattr(upload_window, "PROBE_SECONDS", 0.1)
    held = [s3.pool.submit(STORE.write, f"held-{number}", [bytes(size)]) for number in range(2)]
    await until(lambda: len(s3.bodies) == 2)
    assert s3.pool.submit(STORE.write, "file", [bytes(size)]).result(30)
    s3.proceed.set()
    assert all(upload.result(30) for upload in held)


def test_an_upload_works_where_no_thread_can_start_even_if_its_source_uses_the_store(s3, monkeypatch):
    def refuse(*_):
        raise RuntimeError("can't create new thread at interpreter shutdown")

    def source():
        yield content
        STORE.write("inner", [])

    content = os.urandom(3 * PART + 1)
    monkeypatch.setattr(multipart, "start_thread", refuse)
    assert STORE.write("file", source())
    assert (b"".join(body for _, body in sorted(s3.bodies.items())), s3.endings) == (content, ["completed"])


def test_a_part_takes_no_slot_before_obstore_has_had_a_chance_to_wait_for_earlier_parts():
    window, seen = upload_window.UploadWindow(120), []

    def put(buffers):
        seen.extend((bytes(each), len(window._in_flight)) for each in buffers)

    upload = multipart.MultipartUpload(put, window)
    assert upload.start()
    upload.send([[bytearray(b"part")]])
    assert seen == [(b"", 0), (b"part", 1)]
