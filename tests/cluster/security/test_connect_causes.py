"""Each kind of client says why it can't connect, for each of its addresses."""

import asyncio
import socket
import ssl
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from pathlib import Path

import grpc
import grpc.aio
import pytest

from holdfast import CallTimeout, Client, Context, Credentials, Endpoint, Service, SyncClient, Unavailable
from holdfast._client import channels, ingress
from holdfast._client.registering import register
from holdfast._serving.worker import membership
from holdfast._serving.worker.dialer import Dialer, parse_addresses
from holdfast._serving.worker.version import Release
from holdfast.errors import WorkerRefused
from holdfast.log import LogClient, LogUnavailable
from holdfast_cluster.programs.sources.cluster_client import ClusterClient
from holdfast_proto.endpoint_pb2 import DiscoverResponse
from holdfast_proto.network.connect_failures import Cause, cause_of, describe_causes
from tests.cluster.real_node import run_cli
from tests.cluster.security.certificates import DAY, Authority
from tests.waiting import SECONDS_MAX, until

WORDS = {
    "no CA": "if it uses TLS",
    "no TLS": "does not use TLS",
    "other CA": "not trusted",
    "expired": "has expired",
    "other name": "not for this host name|IP address mismatch",
    "client certificate": "client certificate",
    "closed": "Connection refused",
}


def pem(path):
    return Path(path).read_bytes()


class Peers:
    def __init__(self, directory, stack):
        self.ca, self._other, self._stack = Authority(directory), Authority(directory, "other"), stack

    async def with_fault(self, fault):
        """Return an address, and the CA file with which a client meets the fault there."""
        if fault in ("closed", "silent"):
            reserved = self._stack.enter_context(socket.socket())
            reserved.bind(("127.0.0.1", 0))
            if fault == "silent":
                reserved.listen()
            return f"127.0.0.1:{reserved.getsockname()[1]}", self.ca.file
        server = grpc.aio.server()
        if fault == "no TLS":
            port = server.add_insecure_port("127.0.0.1:0")
        else:
            names = ["other.test"] if fault == "other name" else ["127.0.0.1", "node.test"]
            period = {"begins_in": -2 * DAY, "ends_in": -DAY} if fault == "expired" else {}
            files = (self._other if fault == "other CA" else self.ca).files(*names, **period)
            pair = pem(files.key), pem(files.certificate)
            roots = pem(self.ca.file) if fault == "client certificate" else None
            port = server.add_secure_port("127.0.0.1:0", grpc.ssl_server_credentials([pair], roots, bool(roots)))
        await server.start()
        self._stack.push_async_callback(server.stop, None)
        return f"127.0.0.1:{port}", None if fault == "no CA" else self.ca.file


@pytest.fixture
async def peers(tmp_path, monkeypatch):
    monkeypatch.setattr(ingress, "CONNECT_SECONDS_MAX", 0.2)
    async with AsyncExitStack() as stack:
        yield Peers(tmp_path, stack)


def names(fault, text):
    return any(words in text for words in WORDS[fault].split("|"))


async def said_by_client(address, ca, caplog):
    async with Client(address, credentials=Credentials(ca)) as client:
        with pytest.raises(Unavailable, match=r"^no node answers at") as raised:
            await client.send_by_name("shop", "order")
    return str(raised.value)


async def said_by_forked_client(address, ca, caplog):
    def send():
        with SyncClient(address, credentials=Credentials(ca)) as client, pytest.raises(Unavailable) as raised:
            client.send_by_name("shop", "order")
        return str(raised.value)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(channels, "can_use_grpcio", lambda: False)
        return await asyncio.to_thread(send)


async def said_by_log(address, ca, caplog):
    async with LogClient(address.split(","), timeout=0.2, credentials=Credentials(ca)) as log:
        with pytest.raises(LogUnavailable) as reading:
            await log.find_tail()
        with pytest.raises(LogUnavailable) as appending:
            await log.append(b"record")
    return f"{reading.value} {appending.value}"


async def said_by_command(address, ca, caplog):
    result = await asyncio.to_thread(run_cli, "services", "list", "--address", address, *(["--ca", ca] if ca else []))
    assert result.code == 4
    return result.err.partition("Cause: ")[2]


async def said_by_reader(address, ca, caplog):
    client = ClusterClient(address, Credentials(ca))
    await client.plan()
    await client.close()
    return caplog.text


async def logged_by(work, address, caplog):
    task = asyncio.create_task(work)
    await until(lambda: task.done() or caplog.text.count("; retrying") > address.count(","))
    task.cancel()
    try:
        with suppress(asyncio.CancelledError):
            await task
    except WorkerRefused as refused:
        return str(refused)
    return caplog.text


async def said_by_registration(address, ca, caplog):
    work = register(address.split(","), "127.0.0.1:1", tls=False, credentials=Credentials(ca))
    return await logged_by(work, address, caplog)


async def said_by_worker(address, ca, caplog):
    shop = Service("shop")

    @shop.handler
    async def order(ctx: Context) -> None: ...

    async def work():
        endpoint = Endpoint([shop], connect=address, version="1", credentials=Credentials(ca))
        async with endpoint.running():
            raise await endpoint.wait_refused()

    return await logged_by(work(), address, caplog)


CLIENTS = [
    said_by_client,
    said_by_forked_client,
    said_by_log,
    said_by_command,
    said_by_reader,
    said_by_registration,
    said_by_worker,
]


async def message_naming(faults, said, *arguments):
    """Return the first message that names the faults. On a busy machine, a short wait may end before a handshake."""
    async with asyncio.timeout(SECONDS_MAX):
        while True:
            message = await said(*arguments)
            if all(names(fault, message) for fault in faults) or "does not respond" not in message:
                return message


@pytest.mark.parametrize("said", CLIENTS)
@pytest.mark.parametrize("fault", WORDS)
async def test_the_cause_is_named_and_no_other(peers, caplog, said, fault):
    message = await message_naming([fault], said, *await peers.with_fault(fault), caplog)
    assert [each for each in WORDS if names(each, message)] in ([fault], ["other CA", fault]), message
    assert fault != "closed" or not ("HOLDFAST_CA" in message or "TLS" in message)


@pytest.mark.parametrize("said", CLIENTS)
async def test_no_address_hides_the_cause_of_another(peers, caplog, said):
    faults = ["closed", "expired", "no TLS"]
    addresses = [(await peers.with_fault(fault))[0] for fault in faults]
    message = await message_naming(faults, said, ",".join(addresses), peers.ca.file, caplog)
    assert all(names(fault, message) for fault in faults), message


@pytest.mark.parametrize("said", [said_by_client, said_by_command])
async def test_each_address_of_a_name_has_its_cause(peers, caplog, said, monkeypatch):
    port = int((await peers.with_fault("no CA"))[0].rpartition(":")[2])
    rows = [(socket.AF_INET, socket.SOCK_STREAM, 6, "", (host, port)) for host in ("127.0.0.1", "127.0.0.2")]
    monkeypatch.setattr(socket, "getaddrinfo", lambda *_, **__: rows)
    message = await message_naming(["no CA"], said, f"localhost:{port}", None, caplog)
    assert f"(127.0.0.1:{port}): it closed the connection" in message
    assert f"(127.0.0.2:{port}): " in message


async def test_silence_is_a_cause(peers, caplog):
    (silent, ca), (closed, _) = await peers.with_fault("silent"), await peers.with_fault("closed")
    assert (await said_by_client(silent, ca, caplog)).endswith(": it does not respond")
    async with LogClient([silent, closed], timeout=0.2, credentials=Credentials(ca)) as log:
        with pytest.raises(LogUnavailable, match="does not respond"):
            await log.find_tail()


async def test_a_call_whose_own_time_runs_out_first_names_the_cause_too(peers, monkeypatch):
    monkeypatch.setattr(ingress, "CONNECT_SECONDS_MAX", SECONDS_MAX)

    async def said(address, ca):
        async with Client(address, timeout=0.2, credentials=Credentials(ca)) as client:
            with pytest.raises(CallTimeout, match=r"^no answer from") as raised:
                await client.call_by_name("shop", "order")
        return str(raised.value)

    assert names("expired", await message_naming(["expired"], said, *await peers.with_fault("expired")))


@pytest.mark.parametrize(
    "failure",
    [
        socket.gaierror(socket.EAI_NONAME, "Name or service not known"),
        "errors resolving ssl.test:1: [field:hostname lookup error:address lookup failed: Domain name not found]",
        "DNS resolution failed for closed.test:1: C-ares status is not ARES_SUCCESS",
    ],
)
def test_an_unknown_name_gets_no_advice_on_tls(failure):
    assert cause_of(failure, has_tls=False) == Cause("the host name can't be resolved")


def test_an_unknown_cause_is_shown_as_it_is_and_many_addresses_hide_no_other():
    odd = cause_of("failed to connect to all addresses; last error: No route\nto host", has_tls=True)
    causes = {f"a:{port}": Cause("refused") for port in range(9)} | {"b:1": odd}
    assert describe_causes(causes) == "a:0, a:1, a:2, a:3, a:4 and 4 more: refused; b:1: No route\\nto host"


@pytest.mark.parametrize(
    ("fault", "advice"), [("expired", "renew it"), ("other name", "a name that it lists"), ("other CA", "HOLDFAST_CA")]
)
async def test_a_worker_gives_only_the_advice_that_fits_the_certificate(peers, caplog, fault, advice):
    message = await message_naming([fault], said_by_worker, *await peers.with_fault(fault), caplog)
    assert message.startswith("the certificate of")
    assert [each for each in ("renew it", "a name that it lists", "HOLDFAST_CA") if each in message] == [advice]


@pytest.mark.parametrize("said", [said_by_client, said_by_log, said_by_command])
async def test_an_https_port_is_not_the_grpc_port(peers, caplog, said):
    files, tls = peers.ca.files("127.0.0.1"), ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    tls.load_cert_chain(files.certificate, files.key)
    async with await asyncio.get_running_loop().create_server(asyncio.Protocol, "127.0.0.1", 0, ssl=tls) as server:
        address = f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
        async with asyncio.timeout(SECONDS_MAX):
            while "does not respond" in (message := await said(address, peers.ca.file, caplog)):
                continue
    assert "use the node's gRPC port" in message


class Cluster:
    """Answers a worker's `Membership` at any address that accepts its connection and is not a bare TLS peer."""

    def __init__(self, monkeypatch, ca, seeds, reachable):
        self.reachable, self.working, self.polls = reachable, {"good:1"}, 0
        self._dialer = Dialer(parse_addresses(",".join(seeds)), Credentials(ca))
        self.worker = membership.Membership(self._dialer, Release("1"), DiscoverResponse(), None, self._connect)
        monkeypatch.setattr(self.worker, "_call", self._call)
        for name in ("POLL_SECONDS", "POLL_SECONDS_MIN", "RECHECK_SECONDS"):
            monkeypatch.setattr(membership, name, 0.01, raising=False)

    @asynccontextmanager
    async def _connect(self, target):
        yield None if target in self.working else await self._dialer.connect(target)

    async def _call(self, connection, target, method, request, response):
        if method == "Register":
            return response(deployment_id="dp_1")
        self.polls += 1
        return response(nodes={"a": "a:1", "b": "b:1"}, reachable=self.reachable)

    async def poll(self):
        goal = self.polls + 20
        await until(lambda: self.polls >= goal)

    @asynccontextmanager
    async def followed(self):
        task = asyncio.create_task(self.worker.run())
        try:
            yield
        finally:
            task.cancel()
            with suppress(asyncio.CancelledError):
                await task


def warnings_in(caplog):
    return [each.getMessage() for each in caplog.records if each.levelname == "WARNING"]


@pytest.mark.parametrize("position", [0, 3])
async def test_a_worker_that_has_connected_warns_once_of_each_bad_address(peers, caplog, monkeypatch, position):
    caplog.set_level("INFO", "holdfast")
    bad = {fault: (await peers.with_fault(fault))[0] for fault in ("closed", "expired", "other name")}
    seeds = list(bad.values())
    seeds.insert(position, "good:1")
    cluster = Cluster(monkeypatch, peers.ca.file, seeds, reachable=["a", "b"])
    async with cluster.followed():
        await until(lambda: len(warnings_in(caplog)) >= len(bad))
        await cluster.poll()
    for fault, address in bad.items():
        assert [names(fault, each) for each in warnings_in(caplog) if address in each] == [True]
    assert "connected to the cluster at good:1" in caplog.text


async def test_a_worker_does_not_warn_of_the_address_of_a_node_that_restarts(peers, caplog, monkeypatch):
    closed, ca = await peers.with_fault("closed")
    cluster = Cluster(monkeypatch, ca, [closed, "good:1"], reachable=["a"])
    async with cluster.followed():
        await cluster.poll()
        cluster.working.add(closed)
        cluster.reachable = ["a", "b"]
        await cluster.poll()
    assert warnings_in(caplog) == []
