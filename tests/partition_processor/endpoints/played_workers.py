"""A pool of workers whose sessions the test plays."""

import pytest

from holdfast_partition_processor.endpoints.grpc.workers import WorkerPool
from holdfast_proto.sessions.session import Limits, Session


class User:
    stream = failure = None
    handler = ("jobs", "job")

    def opened(self, stream):
        self.stream = stream

    def lost(self, code, message):
        self.failure = code


def connect(pool, name, limits=None):
    """Return a session that has received its worker's hello, and the worker's end of it."""
    session, app = pool.accept(name, "", lambda: None), Session(limits or Limits(), name)
    session.receive(app.take())
    return session, app


def opened(pool):
    user = User()
    pool.open(user)
    return user


@pytest.fixture
async def pool():
    pool = WorkerPool("v1", "node-1", Limits())
    yield pool
    pool.close("the test is over")
