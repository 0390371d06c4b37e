"""Cloud stores as they are: conflicts, locks, rotated credentials, private authorities and unordered listings."""

import base64
import hashlib
import json
import random
import ssl
from urllib.parse import parse_qs

import pytest
import trustme

from holdfast_cluster.core.backup import cloud_store
from holdfast_cluster.core.backup.cloud_store import CloudStore
from holdfast_cluster.core.backup.object_store import BadObject, StoreUnavailable
from tests.cluster.backup.fake_cloud import fake_cloud, isolate

URL = "s3://bucket"
KEYS = {"AWS_ACCESS_KEY_ID": "dummy", "AWS_SECRET_ACCESS_KEY": "dummy"}


def error(status, code, message=""):
    return status, f"<Error><Code>{code}</Code><Message>{message}</Message></Error>"


@pytest.fixture
def cloud(monkeypatch):
    monkeypatch.setattr(cloud_store, "CLIENT_SECONDS_MIN", 0)
    monkeypatch.setattr(cloud_store, "CONFLICT_RETRY_SECONDS", 0)
    with fake_cloud() as server:
        isolate(monkeypatch, AWS_ENDPOINT_URL=server.url, **KEYS)
        yield server


def test_a_conflict_that_stored_nothing_is_retried_and_never_counts_as_stored(cloud):
    store, conflicts = CloudStore(URL), [error(409, "ConditionalRequestConflict")]
    cloud.intercept = lambda request: conflicts.pop() if request.command == "PUT" and conflicts else None
    assert store.create("once", b"content")
    conflicts += [error(409, "OperationAborted")] * 10
    with pytest.raises(StoreUnavailable, match="conflict"):
        store.create("always", b"content")
    assert not store.create("once", b"other")
    assert cloud.objects == {"once": b"content"}


def test_a_missing_or_oversized_object_is_bad_but_a_refused_read_proves_nothing(cloud):
    cloud.objects, store = {"key": b"12345"}, CloudStore(URL)
    assert store.read("key", 5) == b"12345"
    for key, problem in (("other", "is missing"), ("key", "the limit is 4")):
        with pytest.raises(BadObject, match=problem):
            store.read(key, 4)
    cloud.intercept = lambda request: error(403, "AccessDenied")
    with pytest.raises(StoreUnavailable):
        store.read("key", 5)


def test_a_bucket_with_object_lock_gets_a_checksum_and_a_refused_deletion_is_reported(cloud):
    def locked(request):
        checksum = base64.b64encode(hashlib.sha256(request.body).digest()).decode()
        if request.command == "PUT" and request.headers["x-amz-checksum-sha256"] != checksum:
            return error(400, "InvalidRequest")
        if request.command == "POST":  # A bulk deletion succeeds as a whole, and lists the objects that remain.
            refusal = "<Error><Key>key</Key><Code>AccessDenied</Code><Message>locked</Message></Error>"
            return 200, f"<DeleteResult>{refusal}</DeleteResult>"
        return None

    store, cloud.intercept = CloudStore(URL), locked
    assert store.create("key", b"content")
    with pytest.raises(StoreUnavailable, match=r"backup\.retention.*AccessDenied"):
        store.delete(["key"])


@pytest.mark.parametrize(
    "refusal",
    [error(400, "InvalidArgument", "Unsupported header 'x-amz-checksum-sha256'"), error(501, "NotImplemented")],
)
def test_a_server_that_refuses_checksums_gets_none(cloud, refusal):
    store = CloudStore(URL)
    cloud.intercept = lambda request: refusal if "x-amz-checksum-sha256" in request.headers else None
    assert store.create("first", b"")
    cloud.requests.clear()
    assert store.create("second", b"")
    assert cloud.requests == ["PUT"]


def test_a_listing_is_sorted_whatever_order_the_store_uses(cloud, monkeypatch):
    monkeypatch.setattr(cloud_store, "LISTED_AT_ONCE", 10)
    keys = [f"log/{number:02}" for number in range(40)]
    cloud.objects, store = dict.fromkeys(keys, b""), CloudStore(URL)
    for order in (random.Random(1).sample(keys, 40), keys[::-1], keys[20:] + keys[:20]):
        cloud.order = lambda _, order=order: order
        assert [key for key, _ in store.objects("log", after="log/04")] == keys[5:]


def test_a_store_that_has_shown_that_it_sorts_is_listed_only_as_far_as_needed(cloud, monkeypatch):
    monkeypatch.setattr(cloud_store, "LISTED_AT_ONCE", 5)
    keys = [f"log/{number:02}" for number in range(40)]
    cloud.objects, store = dict.fromkeys(keys, b""), CloudStore(URL)
    assert next(store.objects("log")).key == keys[0]
    cloud.requests.clear()
    assert next(store.objects("log")).key == keys[0]
    assert cloud.requests == ["GET"]
    cloud.order = lambda keys: keys[::-1]
    with pytest.raises(StoreUnavailable, match="order"):
        list(store.objects("log"))
    assert [key for key, _ in store.objects("log")] == keys


# ---------------------------------------------------------------- credentials


def credentials_file(cloud, path):
    variables = {"AWS_ENDPOINT_URL": cloud.url, "AWS_SHARED_CREDENTIALS_FILE": path}
    return URL, variables, lambda key: f"[default]\naws_access_key_id = {key}\naws_secret_access_key = dummy\n"


def web_identity(cloud, path):
    variables = {"AWS_ENDPOINT_URL": cloud.url, "AWS_WEB_IDENTITY_TOKEN_FILE": path, "AWS_DEFAULT_REGION": "us-east-1"}
    return URL, variables | {"AWS_ROLE_ARN": "arn:aws:iam::123456789012:role/backup"}, str


def google_key_file(cloud, path):
    """With a service account's key, the client signs its own tokens, and contacts no server for them."""
    private_key = trustme.CA(key_type=trustme.KeyType.RSA).private_key_pem.bytes().decode()
    account = {"type": "service_account", "client_email": "backup@example.test", "private_key": private_key}
    variables = {"GOOGLE_BASE_URL": cloud.url, "GOOGLE_APPLICATION_CREDENTIALS": path}
    variables |= dict.fromkeys(("GCE_METADATA_HOST", "GCE_METADATA_IP"), cloud.url.removeprefix("http://"))
    return "gs://bucket", variables, lambda key: json.dumps(account | {"private_key_id": key})


def azure_federated_token(cloud, path):
    variables = dict.fromkeys(("AZURE_STORAGE_ENDPOINT", "AZURE_AUTHORITY_HOST", "AZURE_MSI_ENDPOINT"), cloud.url)
    variables |= dict.fromkeys(("AZURE_STORAGE_ACCOUNT_NAME", "AZURE_CLIENT_ID", "AZURE_TENANT_ID"), "dummy")
    return "az://bucket", variables | {"AZURE_FEDERATED_TOKEN_FILE": path}, str


def accepting(*keys):
    """Exchange a token for credentials of the same name, as STS and Entra ID do, and accept only ``keys``."""

    def intercept(request):
        form = parse_qs(request.body.decode())
        if "client_assertion" in form:
            return 200, json.dumps({"access_token": form["client_assertion"][0], "expires_in": 3_600})
        if "WebIdentityToken" in form:
            if (token := form["WebIdentityToken"][0]) not in keys:
                return 400, f"<ErrorResponse>{error(400, 'ExpiredTokenException')[1]}</ErrorResponse>"
            fields = {
                "AccessKeyId": token,
                "SecretAccessKey": "s",
                "SessionToken": "t",
                "Expiration": "2999-01-01T00:00Z",
            }
            text = "".join(f"<{name}>{value}</{name}>" for name, value in fields.items())
            result = "AssumeRoleWithWebIdentityResult"
            return 200, f"<Response><{result}><Credentials>{text}</Credentials></{result}></Response>"
        signed = request.headers["Authorization"]
        if signed.startswith("Bearer ey"):  # A JWT, whose header names the key.
            signed = base64.urlsafe_b64decode(signed.removeprefix("Bearer ").partition(".")[0] + "==").decode()
        return None if any(key in signed for key in keys) else error(400, "ExpiredToken")

    return intercept


@pytest.mark.parametrize("source", [credentials_file, web_identity, google_key_file, azure_federated_token])
def test_a_rotated_file_is_read_again_after_a_failure_and_periodically(source, cloud, tmp_path, monkeypatch):
    path = tmp_path / "secret"
    url, variables, content = source(cloud, path)
    isolate(monkeypatch, **variables)
    path.write_text(content("first-key"))
    store, cloud.intercept = CloudStore(url), accepting("first-key")
    assert store.create("1", b"")

    cloud.intercept = accepting("second-key")
    for _ in range(2):
        with pytest.raises(StoreUnavailable, match="ExpiredToken"):
            store.create("2", b"")
    path.write_text(content("second-key"))
    monkeypatch.setattr(cloud_store, "CLIENT_SECONDS_MAX", 0)
    assert store.create("2", b"")

    path.write_text(content("third-key"))
    cloud.intercept = accepting("third-key")
    assert store.create("3", b"")


def test_a_credentials_file_that_is_half_written_fails_only_until_it_is_complete(cloud, tmp_path, monkeypatch):
    path = tmp_path / "secret"
    url, variables, content = credentials_file(cloud, path)
    isolate(monkeypatch, **variables)
    store = CloudStore(url)
    for length in (0, 5, 35):
        path.write_text(content("key")[:length])
        with pytest.raises(StoreUnavailable):
            store.create("1", b"")
    path.write_text(content("key"))
    assert store.create("1", b"")


# ---------------------------------------------------------------- certificates


@pytest.mark.parametrize("setting", ["AWS_CA_BUNDLE", "REQUESTS_CA_BUNDLE", "profile"])
def test_a_private_authority_is_named_as_for_the_aws_cli(setting, tmp_path, monkeypatch):
    monkeypatch.setattr(cloud_store, "CLIENT_SECONDS_MIN", 0)
    monkeypatch.setattr("holdfast_proto.network.buckets.RETRIES_MAX", 0)
    authority, other, tls = trustme.CA(), trustme.CA(), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    authority.issue_cert("127.0.0.1").configure_cert(tls)
    bundle, profile = tmp_path / "ca.pem", tmp_path / "config"
    profile.write_text(f"[default]\nca_bundle = {bundle}\n")
    variables = {"AWS_CONFIG_FILE": profile} if setting == "profile" else {setting: bundle}
    with fake_cloud(tls) as cloud:
        isolate(monkeypatch, AWS_ENDPOINT_URL=cloud.url, **KEYS, **variables)
        with pytest.raises(StoreUnavailable, match=r"AWS_CA_BUNDLE.*ca\.pem can't be read"):
            CloudStore(URL)
        bundle.write_bytes(b"\x30\x82 not PEM")
        with pytest.raises(StoreUnavailable, match=r"ca\.pem holds no certificate"):
            CloudStore(URL)
        bundle.write_bytes(other.cert_pem.bytes())
        store = CloudStore(URL)
        with pytest.raises(StoreUnavailable, match=r"certificate is refused.*AWS_CA_BUNDLE"):
            store.create("key", b"")
        both = authority.cert_pem.bytes() + b"# Autorit\xe9, Autorit\xc3\xa9\n" + other.cert_pem.bytes()
        bundle.write_bytes(b"\xef\xbb\xbf" + both.replace(b"\n", b"\r\n"))
        assert store.create("key", b"")
