"""Replaces the system's resolver for the name ``node.test``, with one that answers when a test lets it."""

import socket
import threading

import pytest

from holdfast_proto.network import resolver
from tests.waiting import until


class NameServer:
    def __init__(self):
        self.answering = threading.Event()
        self.addresses = ["127.0.0.1"]
        self.error = 0
        self.questions = 0
        self._system = socket.getaddrinfo

    def getaddrinfo(self, host, *arguments, **options):
        if host != "node.test":
            return self._system(host, *arguments, **options)
        self.questions += 1
        self.answering.wait()
        if self.error:
            raise socket.gaierror(self.error, "no answer")
        return [row for each in self.addresses for row in self._system(each, *arguments, **options)]

    async def asked(self, count=1):
        await until(lambda: self.questions >= count)


@pytest.fixture
def name_server(monkeypatch):
    server = NameServer()
    monkeypatch.setattr(socket, "getaddrinfo", server.getaddrinfo)
    yield server
    server.answering.set()
    for thread in threading.enumerate():
        if thread.name == "holdfast resolver":
            thread.join()
    resolver._last_answer.cache_clear()
