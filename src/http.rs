//! The HTTP client for every request that Oncewire makes: `reqwest`, with fixed timeouts and size limits.
//!
//! It does not follow redirects, and retries are left to the caller. Errors never contain a request's URL, a
//! header or a body.

use std::collections::HashMap;
use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Once};
use std::time::Duration;

use axum::http::{Request, Response};
use bytes::Bytes;
use http_body_util::{BodyExt, LengthLimitError, Limited};
use reqwest::{Body, Client, ClientBuilder, NoProxy, Proxy, redirect, retry};
use tokio_rustls::rustls::pki_types::CertificateDer;
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::{ClientConfig, RootCertStore};
use url::{Position, Url};

use crate::pem::{self, PemError};

/// Maximum total size of a response's headers, in bytes.
const HEADERS_BYTES_MAX: u32 = 32 * 1024;
/// Maximum number of headers in an HTTP/1 response.
const HEADERS_MAX: usize = 200;

/// Timeout for connecting, including the TLS handshake. If the host has several addresses, the time is
/// divided among them.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// Time for which an idle connection stays in the pool. Node.js closes idle connections after 5 seconds, and
/// a request sent at that moment is lost and must be retried.
const IDLE_TIMEOUT: Duration = Duration::from_secs(4);
/// Time after which a connection to an unresponsive peer is closed, so that its requests can be retried.
const UNRESPONSIVE_TIMEOUT: Duration = Duration::from_secs(20);

/// The hosts that are never reached through a proxy, in the syntax of `NO_PROXY`. A name includes its
/// subdomains.
const LOOPBACK_HOSTS: &str =
    "localhost, localhost., 0.0.0.0, 127.0.0.0/8, ::, ::1, ::ffff:127.0.0.0/104";

/// An error creating an HTTP client.
#[derive(Debug, thiserror::Error)]
pub enum ClientError {
    /// The CA file is unreadable, has no certificate, or has an invalid one.
    #[error("no certificate can be read from {}: it must be in PEM", .0.display())]
    BadCaFile(PathBuf),
    /// Certificates in a CA file are joined without a line break.
    #[error(transparent)]
    JoinedCaFile(PemError),
    /// The system has no trusted CA certificates.
    #[error(
        "the system has no trusted CA certificates: install them (ca-certificates), or name a file of them in SSL_CERT_FILE"
    )]
    NoSystemRoots,
    /// The named environment variable is not a valid proxy URL.
    #[error(
        "{0} must be a URL such as http://proxy:3128, with any user and password percent-encoded"
    )]
    BadProxy(&'static str),
    /// rustls or reqwest rejected its configuration.
    #[error("can't set up the HTTP client: {0}")]
    Setup(String),
}

/// A request could not be sent, or its response could not be read. Usually the server can't be reached or the
/// connection was lost, so another attempt may succeed.
#[derive(Debug, thiserror::Error)]
#[error("{cause}")]
pub struct NetworkError {
    cause: String,
    is_connect: bool,
}

impl NetworkError {
    /// Creates an error from the innermost source of `cause`, which is the most specific.
    pub fn new(mut cause: &(dyn std::error::Error + 'static)) -> Self {
        while let Some(source) = cause.source() {
            cause = source;
        }
        Self {
            cause: cause.to_string(),
            is_connect: false,
        }
    }

    /// Returns true if no connection could be made, so that nothing was sent.
    pub fn is_connect(&self) -> bool {
        self.is_connect
    }
}

impl From<reqwest::Error> for NetworkError {
    fn from(error: reqwest::Error) -> Self {
        Self {
            is_connect: error.is_connect(),
            ..Self::new(&error.without_url())
        }
    }
}

/// An error fetching a complete response.
#[derive(Debug, thiserror::Error)]
pub enum FetchError {
    /// The URL is not valid for a request.
    #[error("the URL is not valid")]
    BadUrl,
    /// The request could not be sent, or its response could not be read.
    #[error(transparent)]
    Network(#[from] NetworkError),
    /// [`Limits::timeout`] has passed.
    #[error("no response in {} s", .0.as_secs_f32())]
    TimedOut(Duration),
    /// The body is larger than [`Limits::body_bytes_max`].
    #[error("the response is larger than {0} bytes")]
    TooLarge(usize),
}

/// Time and size limits for one request.
#[derive(Debug, Clone, Copy)]
pub struct Limits {
    /// The time allowed from connecting to the last byte of the response.
    pub timeout: Duration,
    /// The maximum size of the response body, in bytes.
    pub body_bytes_max: usize,
}

/// An HTTP client with a connection pool. Clones share the pool.
#[derive(Clone)]
pub struct HttpClient(Client);

/// Omits the settings, because a proxy's URL may contain a password.
impl fmt::Debug for HttpClient {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("HttpClient(..)")
    }
}

impl HttpClient {
    /// Creates a client that uses no proxy.
    ///
    /// `is_https` says whether the client will be used for `https` URLs. If so, it trusts the CAs in the PEM
    /// file `tls_ca`, or the system's CAs if `tls_ca` is `None`. If not, no CAs are loaded, so the client
    /// also works on a system that has none.
    ///
    /// # Errors
    /// Fails if `is_https` is true and the CA certificates can't be loaded.
    pub fn new(is_https: bool, tls_ca: Option<&Path>) -> Result<Self, ClientError> {
        Self::build(Client::builder().no_proxy(), is_https, tls_ca)
    }

    /// Creates a client that sends every `http` request to the Unix socket at `path`, whatever its URL's host.
    ///
    /// # Errors
    /// Fails if the client can't be set up.
    pub fn with_unix_socket(path: &Path) -> Result<Self, ClientError> {
        Self::build(Client::builder().no_proxy().unix_socket(path), false, None)
    }

    /// Like [`HttpClient::new`], but uses the proxies in the environment variables `HTTP_PROXY` and
    /// `HTTPS_PROXY`, except for loopback hosts and those in `NO_PROXY`.
    ///
    /// # Errors
    /// Also fails if one of the proxy URLs is invalid.
    pub fn with_env_proxies(is_https: bool, tls_ca: Option<&Path>) -> Result<Self, ClientError> {
        Self::build(Self::env_proxies_builder()?, is_https, tls_ca)
    }

    fn env_proxies_builder() -> Result<ClientBuilder, ClientError> {
        let read_either_case = |name: &str| {
            let mut values = [name, &name.to_lowercase()]
                .map(std::env::var)
                .into_iter()
                .flatten();
            values.find(|value| !value.is_empty())
        };
        let no_proxy = read_either_case("NO_PROXY").unwrap_or_default();
        let hosts: Vec<_> = no_proxy
            .split([',', ' '])
            .map(no_proxy_host)
            .chain([LOOPBACK_HOSTS])
            .collect();
        let mut builder = Client::builder().no_proxy();
        static LOGGED: [Once; 2] = [Once::new(), Once::new()];
        let variables = [
            ("HTTP_PROXY", Proxy::http as fn(Url) -> _),
            ("HTTPS_PROXY", Proxy::https),
        ];
        for ((name, new_proxy), logged) in variables.into_iter().zip(&LOGGED) {
            let Some(url) = read_either_case(name) else {
                continue;
            };
            let url = parse_proxy_url(&url).ok_or(ClientError::BadProxy(name))?;
            let address = &url[Position::BeforeHost..Position::AfterPort];
            // A failure to reach the proxy looks like a failure of the server behind it.
            logged.call_once(|| {
                tracing::info!(proxy = address, "outgoing requests use the proxy in {name}")
            });
            let proxy = new_proxy(url).map_err(|_| ClientError::BadProxy(name))?;
            builder = builder.proxy(proxy.no_proxy(NoProxy::from_string(&hosts.join(","))));
        }
        Ok(builder)
    }

    fn build(
        builder: ClientBuilder,
        is_https: bool,
        tls_ca: Option<&Path>,
    ) -> Result<Self, ClientError> {
        let mut tls = if is_https {
            tls_config(tls_ca)?
        } else {
            tls_config_with_roots(RootCertStore::empty())?
        };
        tls.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
        #[cfg(target_os = "linux")]
        let builder = builder.tcp_user_timeout(UNRESPONSIVE_TIMEOUT);
        let client = builder
            .tls_backend_preconfigured(tls)
            .redirect(redirect::Policy::none())
            .retry(retry::never())
            .connect_timeout(CONNECT_TIMEOUT)
            .tcp_keepalive(UNRESPONSIVE_TIMEOUT)
            .tcp_keepalive_interval(None)
            .tcp_keepalive_retries(None)
            .pool_idle_timeout(IDLE_TIMEOUT)
            .http1_max_headers(HEADERS_MAX)
            .http2_max_header_list_size(HEADERS_BYTES_MAX)
            .http2_adaptive_window(true)
            .http2_keep_alive_interval(UNRESPONSIVE_TIMEOUT / 2)
            .http2_keep_alive_timeout(UNRESPONSIVE_TIMEOUT / 2)
            .build();
        client
            .map(Self)
            .map_err(|error| ClientError::Setup(error.to_string()))
    }

    /// Like [`fetch`](Self::fetch), for a `GET` without headers.
    pub async fn get(&self, url: &Url, limits: Limits) -> Result<Response<Bytes>, FetchError> {
        let request = Request::get(url.as_str())
            .body(Bytes::new())
            .map_err(|_| FetchError::BadUrl)?;
        self.fetch(request, limits).await
    }

    /// Sends a request once and reads the whole response, whatever its status.
    ///
    /// # Errors
    /// Fails on a network error or if a limit is exceeded.
    pub async fn fetch(
        &self,
        request: Request<Bytes>,
        limits: Limits,
    ) -> Result<Response<Bytes>, FetchError> {
        let Limits {
            timeout,
            body_bytes_max,
        } = limits;
        let exchange = async {
            let (head, body) = self.send(request).await?.into_parts();
            match Limited::new(body, body_bytes_max).collect().await {
                Ok(body) => Ok(Response::from_parts(head, body.to_bytes())),
                Err(error) if error.is::<LengthLimitError>() => {
                    Err(FetchError::TooLarge(body_bytes_max))
                }
                Err(error) => Err(NetworkError::new(&*error).into()),
            }
        };
        tokio::time::timeout(timeout, exchange)
            .await
            .map_err(|_| FetchError::TimedOut(timeout))?
    }

    /// Sends a request once and waits for the response head. The caller must enforce a timeout and a body
    /// limit.
    ///
    /// # Errors
    /// Fails on a network error, or if the response's headers are too large.
    pub async fn send(&self, request: Request<Bytes>) -> Result<Response<Body>, NetworkError> {
        let response = self.0.execute(request.try_into()?).await?;
        // Enforce `HEADERS_BYTES_MAX` here, because reqwest has no setting for it in HTTP/1. reqwest itself
        // only stops reading a response head at about 400 KiB.
        let header_sizes = response
            .headers()
            .iter()
            .map(|(name, value)| name.as_str().len() + value.len());
        if header_sizes.sum::<usize>() > HEADERS_BYTES_MAX as usize {
            return Err(NetworkError {
                cause: "the response's headers are too large".to_owned(),
                is_connect: false,
            });
        }
        Ok(response.into())
    }
}

/// A cache of clients, keyed by `is_https` and the CA file. Callers that get the same client share its
/// connections.
#[derive(Default)]
pub struct ClientCache {
    clients: HashMap<(bool, Option<PathBuf>), HttpClient>,
    idle_max: Option<usize>,
}

impl ClientCache {
    /// Creates a cache whose clients keep at most `idle_max` idle connections to each origin.
    pub fn with_idle_max(idle_max: usize) -> Self {
        Self {
            clients: HashMap::new(),
            idle_max: Some(idle_max),
        }
    }

    /// Like [`HttpClient::with_env_proxies`], but reuses a cached client with the same arguments.
    pub fn get_or_create(
        &mut self,
        is_https: bool,
        tls_ca: Option<&Path>,
    ) -> Result<HttpClient, ClientError> {
        let key = (is_https, tls_ca.map(Path::to_owned));
        if let Some(client) = self.clients.get(&key) {
            return Ok(client.clone());
        }
        let idle_max = self.idle_max.unwrap_or(usize::MAX);
        let builder = HttpClient::env_proxies_builder()?.pool_max_idle_per_host(idle_max);
        let client = HttpClient::build(builder, is_https, tls_ca)?;
        self.clients.insert(key, client.clone());
        Ok(client)
    }
}

/// Returns client TLS settings that trust the CAs in the PEM file `tls_ca`, or the system's CAs if `tls_ca`
/// is `None`.
///
/// # Errors
/// Fails if the CA certificates can't be loaded.
pub fn tls_config(tls_ca: Option<&Path>) -> Result<ClientConfig, ClientError> {
    tls_config_with_roots(load_roots(tls_ca)?)
}

/// Returns the contents of a CA file, or nothing if it is unreadable.
fn read_ca_file(path: &Path) -> Result<Vec<u8>, ClientError> {
    match pem::read(path) {
        Ok(pem) => Ok(pem),
        Err(PemError::Unreadable { .. }) => Ok(Vec::new()),
        Err(error) => Err(ClientError::JoinedCaFile(error)),
    }
}

/// Returns the CAs in the PEM file `tls_ca`, or the system's CAs if `tls_ca` is `None`.
///
/// # Errors
/// Fails if there are none, or if `tls_ca` has an invalid one.
pub(crate) fn load_roots(tls_ca: Option<&Path>) -> Result<RootCertStore, ClientError> {
    let mut store = RootCertStore::empty();
    let Some(path) = tls_ca else {
        // System trust stores can contain malformed certificates. Skip those.
        store.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
        // That call reads `SSL_CERT_FILE` too, but does not decode it as `pem::read` does.
        if let Some(path) = std::env::var_os("SSL_CERT_FILE") {
            let pem = read_ca_file(Path::new(&path))?;
            store.add_parsable_certificates(CertificateDer::pem_slice_iter(&pem).flatten());
        }
        if store.is_empty() {
            return Err(ClientError::NoSystemRoots);
        }
        return Ok(store);
    };
    let bad_ca_file = || ClientError::BadCaFile(path.to_owned());
    for certificate in CertificateDer::pem_slice_iter(&read_ca_file(path)?) {
        let certificate = certificate.map_err(|_| bad_ca_file())?;
        store.add(certificate).map_err(|_| bad_ca_file())?;
    }
    if store.is_empty() {
        return Err(bad_ca_file());
    }
    Ok(store)
}

fn tls_config_with_roots(roots: RootCertStore) -> Result<ClientConfig, ClientError> {
    Ok(
        ClientConfig::builder_with_provider(Arc::new(crate::crypto::provider()))
            .with_safe_default_protocol_versions()
            .map_err(|error| ClientError::Setup(error.to_string()))?
            .with_root_certificates(roots)
            .with_no_client_auth(),
    )
}

/// Parses the URL of an HTTP proxy, whose scheme may be omitted. Returns `None` for a SOCKS proxy, and for a URL
/// with anything after the port. That is the sign of an unescaped password, a part of which would be taken
/// for the host.
fn parse_proxy_url(text: &str) -> Option<Url> {
    let scheme = if text.contains("://") { "" } else { "http://" };
    let url = Url::parse(&format!("{scheme}{text}")).ok()?;
    let is_valid = matches!(url.scheme(), "http" | "https") && &url[Position::BeforePath..] == "/";
    is_valid.then_some(url)
}

/// Rewrites an entry of `NO_PROXY` into a form that reqwest understands.
///
/// * reqwest never matches entries such as `host:8080`, `*.example.com` and `[::1]`, so the port, the `*` and
///   the brackets are removed. The result applies to all ports of the host.
/// * To reqwest, a lone `*` matches every host name but no IP address. So it becomes a list of `*` and the
///   ranges of all IPv4 and IPv6 addresses.
fn no_proxy_host(entry: &str) -> &str {
    let host = match entry.rsplit_once(':') {
        Some((host, _)) if host.ends_with(']') || !host.contains(':') => host,
        _ => entry,
    };
    if host == "*" {
        "*, 0.0.0.0/0, ::/0"
    } else {
        host.trim_matches(['*', '[', ']'])
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;

    use super::*;

    const LIMITS: Limits = Limits {
        timeout: Duration::from_secs(120),
        body_bytes_max: 4,
    };

    /// Sends a `GET` to a server that writes `response` and leaves the connection open.
    async fn get(response: &'static str, limits: Limits) -> Result<Response<Bytes>, FetchError> {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = Url::parse(&format!("http://{}/", listener.local_addr().unwrap())).unwrap();
        tokio::spawn(async move {
            let (mut stream, _) = listener.accept().await?;
            stream.read_u8().await?;
            stream.write_all(response.as_bytes()).await?;
            stream.read_to_end(&mut Vec::new()).await
        });
        HttpClient::new(false, None)
            .unwrap()
            .get(&url, limits)
            .await
    }

    #[tokio::test]
    async fn a_body_is_read_up_to_its_limit_and_a_redirect_is_not_followed() {
        let redirect = get(
            "HTTP/1.1 302 Found\r\nlocation: /a\r\ncontent-length: 4\r\n\r\n1234",
            LIMITS,
        )
        .await
        .unwrap();
        assert_eq!(
            (redirect.status().as_u16(), &redirect.body()[..]),
            (302, &b"1234"[..])
        );
        assert!(matches!(
            get("HTTP/1.1 200 OK\r\n\r\n12345", LIMITS).await,
            Err(FetchError::TooLarge(4))
        ));
    }

    #[tokio::test]
    async fn the_size_and_number_of_headers_are_limited() {
        let limit = HEADERS_BYTES_MAX as usize;
        for (count, value_bytes, is_accepted) in [
            (1, limit - 100, true),
            (1, limit, false),
            (1, 1 << 20, false),
            (HEADERS_MAX, 1, true),
            (HEADERS_MAX + 1, 1, false),
        ] {
            let headers = format!("x: {}\r\n", "v".repeat(value_bytes)).repeat(count);
            let response = get(
                format!("HTTP/1.1 204 No Content\r\n{headers}\r\n").leak(),
                LIMITS,
            )
            .await;
            assert_eq!(
                response.is_ok(),
                is_accepted,
                "{count} headers of {value_bytes} bytes"
            );
        }
    }

    #[tokio::test]
    async fn errors_do_not_contain_the_url() {
        let client = HttpClient::new(false, None).unwrap();
        for url in [
            "http://127.0.0.1:1/s3cret?s3cret",
            "https://127.0.0.1:1/s3cret",
            "ftp://127.0.0.1/s3cret",
        ] {
            let error = client.get(&url.parse().unwrap(), LIMITS).await.unwrap_err();
            assert!(
                !format!("{error} {error:?}").contains("s3cret"),
                "{error:?}"
            );
        }
    }

    #[tokio::test]
    async fn the_timeout_covers_the_body() {
        let limits = Limits {
            timeout: Duration::from_millis(100),
            ..LIMITS
        };
        assert!(matches!(
            get("HTTP/1.1 200 OK\r\n\r\n1", limits).await,
            Err(FetchError::TimedOut(_))
        ));
    }
}
