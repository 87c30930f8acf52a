"""Both forms of the hub follow the same rules for URLs, certificates and proxies."""

import base64
import shutil
import socket
import ssl
import subprocess
import sys

import certifi
import pytest
from mock_server import MockServer
from oncewire_client import OutcomeUnknown, Refused, Unavailable
from oncewire_client._hub import rest, route

pytestmark = pytest.mark.usefixtures("patient_attempts")


@pytest.fixture(scope="module")
def certificate(tmp_path_factory):
    folder = tmp_path_factory.mktemp("tls")
    command = (
        "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes"
        " -keyout key.pem -out certificate.pem -subj /CN=test"
        " -addext subjectAltName=IP:127.0.0.1,DNS:gateway.test"
    )
    subprocess.run(command.split(), cwd=folder, check=True, capture_output=True)
    return folder / "certificate.pem"


@pytest.fixture
def tls(certificate, monkeypatch):
    """A server's context, whose certificate the hubs trust."""
    monkeypatch.setenv("SSL_CERT_FILE", str(certificate))
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(certificate, certificate.with_name("key.pem"))
    return context


@pytest.fixture
def far_away(monkeypatch):
    """Lets a local server count as another machine."""
    monkeypatch.setattr(route, "is_loopback", lambda host: False)
    for name in ("http_proxy", "https_proxy", "all_proxy", "no_proxy"):
        monkeypatch.setenv(name, "")


def test_a_certificate_must_be_trusted_and_have_the_hosts_name(
    connect, tls, monkeypatch
):
    with MockServer(tls) as server:
        assert connect(server.connection_string).publish("a", 1)
        other_name = server.connection_string.replace("127.0.0.1", "localhost")
        with pytest.raises(Unavailable, match="mismatch"):
            connect(other_name, retry_seconds=0).publish("a", 2)
        monkeypatch.delenv("SSL_CERT_FILE")
        with pytest.raises(Unavailable, match="CERTIFICATE_VERIFY_FAILED"):
            connect(server.connection_string, retry_seconds=0).publish("a", 3)
        assert len(server.requests) == 1


@pytest.mark.parametrize(
    "file, folder",
    [(None, "ours"), ("", "ours"), ("other", "ours"), ("ours", "other"), ("ours", "")],
)
def test_the_certificates_of_both_variables_are_trusted(
    connect, tls, certificate, monkeypatch, tmp_path, file, folder
):
    for name in ("ours", "other"):
        (tmp_path / name).mkdir()
    shutil.copy(certificate, tmp_path / "ours")
    subprocess.run(["openssl", "rehash", tmp_path / "ours"], check=True)
    monkeypatch.setenv("SSL_CERT_DIR", folder and str(tmp_path / folder))
    monkeypatch.delenv("SSL_CERT_FILE")
    if file is not None:
        files = {"": "", "ours": str(certificate), "other": certifi.where()}
        monkeypatch.setenv("SSL_CERT_FILE", files[file])
    with MockServer(tls) as server:
        assert connect(server.connection_string, retry_seconds=0).publish("a", 1)


@pytest.mark.parametrize("host", ["gateway.test", "gateway.test."])
def test_the_gateway_accepts_the_token_for_a_hosts_name(
    connect, gateway, name_server, host
):
    assert connect(gateway.connection_string.replace("127.0.0.1", host)).publish("a", 1)


@pytest.mark.parametrize("has_proxy", [False, True])
def test_a_certificate_serves_a_name_that_ends_in_a_dot(
    connect, tls, name_server, far_away, monkeypatch, has_proxy
):
    with MockServer(tls) as server, MockServer() as proxy:
        monkeypatch.setenv("https_proxy", proxy.endpoint if has_proxy else "")
        address = server.connection_string.replace("127.0.0.1", "gateway.test.")
        assert connect(address, retry_seconds=0).publish("a", 1)
    [(_, headers)] = server.requests
    assert headers.get_all("host") == [f"gateway.test.:{server.server_port}"]
    assert len(proxy.requests) == has_proxy


@pytest.mark.parametrize("scheme", ["http", "https"])
@pytest.mark.parametrize("proxy_scheme", ["http", "https"])
def test_only_the_proxy_gets_its_password(
    connect, tls, far_away, monkeypatch, scheme, proxy_scheme
):
    contexts = {"http": None, "https": tls}
    with (
        MockServer(contexts[scheme]) as server,
        MockServer(contexts[proxy_scheme]) as proxy,
    ):
        url = f"{proxy_scheme}://ada:p%40ss@{proxy.address}"
        monkeypatch.setenv(f"{scheme}_proxy", url)
        hub = connect(server.connection_string)
        assert hub.publish("a", 1) and hub.publish("a", 2)
    assert len(proxy.connections) == 1
    target, headers = proxy.requests[0]
    credentials = base64.b64encode(b"ada:p@ss").decode()
    assert headers["proxy-authorization"] == f"Basic {credentials}"
    if scheme == "http":
        assert target == f"{server.endpoint}/api/hubs/chat/groups/a/:send"
    else:
        assert target == server.address
        _, headers = server.requests[0]
        assert headers["host"] == server.address
        assert "proxy-authorization" not in headers


def test_no_proxy_makes_an_exception_to_all_proxy(connect, far_away, monkeypatch):
    with MockServer() as server, MockServer() as proxy:
        monkeypatch.setenv("all_proxy", proxy.address)
        connect(server.connection_string).publish("a", 1)
        for exception in ("127.0.0.1", f"other, {server.address}", "*"):
            monkeypatch.setenv("no_proxy", exception)
            connect(server.connection_string).publish("a", 1)
    assert (len(proxy.requests), len(server.requests)) == (1, 3)


def test_a_socks_proxy_is_an_error_and_is_not_bypassed(connect, far_away, monkeypatch):
    with MockServer() as server:
        monkeypatch.setenv("all_proxy", f"socks5://{server.address}")
        with pytest.raises(ValueError, match="http or https"):
            connect(server.connection_string).publish("a", 1)
    assert server.connections == []


def test_the_endpoints_path_is_kept_and_a_requests_path_is_escaped(connect):
    with MockServer() as server:
        hub = connect(server.connection_string.replace(";", "/base/;"))
        hub.request("POST", "/groups/a%2Fb é/:send?filter=userId eq 'x'#end")
    [(path, _)] = server.requests
    expected = "groups/a%2Fb%20%C3%A9/:send?filter=userId%20eq%20'x'"
    assert path == f"/base/api/hubs/chat/{expected}"


def test_a_call_whose_tls_handshake_hangs_is_known_not_to_have_run(
    connect, monkeypatch
):
    monkeypatch.setattr(rest, "CONNECT_SECONDS_MIN", 0.1)
    with socket.create_server(("127.0.0.1", 0)) as frozen:
        endpoint = f"https://127.0.0.1:{frozen.getsockname()[1]}"
        hub = connect(f"Endpoint={endpoint};AccessKey={'k' * 32}", retry_seconds=0)
        with pytest.raises(Unavailable, match="Timeout"):
            hub.publish("a", 1)


def test_the_http_library_repeats_no_request_by_itself(connect):
    with MockServer() as server:
        hub = connect(server.connection_string, retry_seconds=0)
        hub.publish("a", 1)
        server.answers = lambda path: False
        with pytest.raises(OutcomeUnknown):
            hub.add_user_to_group("ada", "a")
    assert len(server.requests) == 2


@pytest.mark.parametrize(
    "addition",
    [
        b"HTTP/1.1 103 Early Hints\r\nlink: </a.css>\r\n\r\nHTTP/1.1 202 Accepted",
        b"HTTP/1.1 202 Accepted\r\ncontent-security-policy: " + b"x" * 30_000,
    ],
    ids=["an interim response", "a long header"],
)
def test_what_a_reverse_proxy_adds_to_a_response_does_no_harm(connect, addition):
    headers = b"\r\napi-supported-versions: 1\r\ncontent-length: 0\r\n\r\n"

    def answer_and_hang_up(path):
        server.connections[-1].sendall(addition + headers)
        return False

    with MockServer() as server:
        server.answers = answer_and_hang_up
        assert connect(server.connection_string, retry_seconds=0).publish("a", 1)


@pytest.mark.parametrize("size", [2**20, 2**20 + 1])
def test_a_large_body_causes_no_warning(connect, recwarn, size):
    with MockServer() as server:
        assert connect(server.connection_string).publish("a", b"x" * size)
    [(_, headers)] = server.requests
    assert headers["content-length"] == str(size)
    assert headers["content-type"] == "application/octet-stream"
    # The collector may warn of the sockets of earlier tests.
    assert [one for one in recwarn if "unclosed" not in str(one.message)] == []


def test_a_body_far_above_the_limit_is_refused(connect, gateway):
    with pytest.raises(Refused) as refused:
        connect(gateway.connection_string).publish("room.1", b"x" * 30_000_000)
    assert refused.value.status == 413


def test_https_works_if_gevents_patches_come_after_the_first_call(tls, run):
    program = """
from oncewire_client import Hub
hub = Hub("chat", retry_seconds=300)
hub.publish("a", "before")

import gevent.monkey
gevent.monkey.patch_all()
calls = [gevent.spawn(hub.publish, "a", number) for number in range(150)]
assert all(call.get() for call in calls)
"""
    with MockServer(tls) as server:
        address = server.connection_string
        assert run(sys.executable, "-c", program, ONCEWIRE_CONNECT=address).wait() == 0
    # On a busy machine, an attempt can time out and be repeated.
    calls = {headers["repeatability-request-id"] for _, headers in server.requests}
    assert len(calls) == 151
