"""The way to a gateway: its address, the proxy, and the certificates to trust."""

import functools
import os
import ssl
import urllib.parse
import urllib.request
from collections.abc import Hashable

import certifi
from urllib3.util import Url, make_headers, parse_url

from .._loopback import is_loopback

DEFAULT_PORTS = {"http": 80, "https": 443}


class Route:
    """Reads the environment once, so that both HTTP libraries follow the same rules."""

    def __init__(self, endpoint: str) -> None:
        self.gateway = parse_url(endpoint)
        self.proxy: Url | None = None
        """It has no password, because errors quote it."""
        self.tunnel_headers: dict[str, str] = {}
        # Both libraries would drop a dot at the end of the name, but the token has it.
        self.request_headers = {"host": str(self.gateway.netloc)}
        self.certificate_name = address_of(self.gateway)[0].rstrip(".")
        if proxy := _proxy_for(self.gateway):
            self.proxy = Url(proxy.scheme, host=proxy.host, port=proxy.port)
            if self.gateway.scheme == "https":
                self.tunnel_headers = _credentials_of(proxy)
            else:
                self.request_headers |= _credentials_of(proxy)
        hops = [self.gateway, self.proxy or self.gateway]
        needs_tls = any(hop.scheme == "https" for hop in hops)
        self.tls = _shared_tls() if needs_tls else None


def address_of(url: Url) -> tuple[str, int]:
    """Returns the host, without the brackets of an IPv6 address, and the port."""
    host = str(url.host).strip("[]")
    return host, DEFAULT_PORTS[str(url.scheme)] if url.port is None else url.port


def parse_endpoint(endpoint: str, port: int | None = None) -> str:
    """Returns the endpoint's normal form, which has no slash at its end."""
    problem = "the endpoint must be an http or https URL without a user or a query"
    try:
        url = parse_url(endpoint)
    except ValueError:
        raise ValueError(problem) from None
    if url.scheme not in DEFAULT_PORTS or not url.host:
        raise ValueError(problem)
    if url.auth or url.query or url.fragment:
        raise ValueError(problem)
    if port is None:
        port = url.port
    if port == DEFAULT_PORTS[url.scheme]:
        port = None
    return Url(url.scheme, host=url.host, port=port, path=url.path).url.rstrip("/")


def _proxy_for(gateway: Url) -> Url | None:
    host, port = address_of(gateway)
    if is_loopback(host):
        return None
    proxies = urllib.request.getproxies()
    text = proxies.get(str(gateway.scheme)) or proxies.get("all")
    # This matches the entries of `no_proxy` with and without the port.
    if not text or urllib.request.proxy_bypass(f"{host}:{port}"):
        return None
    problem = "the proxy in the environment must be an http or https URL"
    try:
        proxy = parse_url(text if "://" in text else f"http://{text}")
    except ValueError:
        raise ValueError(problem) from None
    if proxy.scheme not in DEFAULT_PORTS or not proxy.host:
        raise ValueError(problem)
    return proxy


def _credentials_of(proxy: Url) -> dict[str, str]:
    if not proxy.auth:
        return {}
    user, _, password = proxy.auth.partition(":")
    # Latin-1 keeps the bytes that the URL has, because `make_headers` encodes with it.
    credentials = urllib.parse.unquote(f"{user}:{password}", "latin-1")
    return make_headers(proxy_basic_auth=credentials)


def _shared_tls() -> ssl.SSLContext:
    """All hubs share a context, because loading its certificates takes about 60 ms."""
    file = os.environ.get("SSL_CERT_FILE")
    folder = os.environ.get("SSL_CERT_DIR")
    # A context is out of date once gevent has replaced its class.
    return _load_tls(file, folder, ssl.SSLContext)


@functools.cache
def _load_tls(file: str | None, folder: str | None, _class: Hashable) -> ssl.SSLContext:
    if file or folder:
        return ssl.create_default_context(cafile=file or None, capath=folder or None)
    return ssl.create_default_context(cafile=certifi.where())
