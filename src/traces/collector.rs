//! Sets up the export of spans to a collector, with OTLP over HTTP in protobuf.
//!
//! The standard `OTEL_*` environment variables apply where the configuration has no setting. A failed export
//! is not retried, because the spans are only a sample and newer ones are waiting.

use std::num::NonZero;
use std::time::{Duration, Instant};

use axum::http::header::AUTHORIZATION;
use axum::http::{HeaderValue, Request, Response};
use bytes::Bytes;
use opentelemetry::KeyValue;
use opentelemetry_http::HttpError;
use opentelemetry_otlp::{RetryPolicy, SpanExporter, WithExportConfig as _, WithHttpConfig as _};
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::resource::EnvResourceDetector;
use opentelemetry_sdk::trace::SpanExporter as _;
use tokio::runtime::Handle;
use url::Url;

use crate::config::{Config, read_env_var};
use crate::http::{ClientError, HttpClient, Limits};
use crate::telemetry::LogThrottle;

/// The timeout of one export, unless `OTEL_EXPORTER_OTLP_TRACES_TIMEOUT` or `OTEL_EXPORTER_OTLP_TIMEOUT` sets
/// another.
const DEFAULT_TIMEOUT_MS: u64 = 10_000;
/// The maximum size of the collector's response body, in bytes.
const RESPONSE_BYTES_MAX: usize = 64 * 1024;

/// An error in the configuration of the trace collector. The error messages never contain a URL or a header
/// value.
#[derive(Debug, thiserror::Error)]
pub enum CollectorError {
    /// The HTTP client can't be created.
    #[error("traces_url can't be used with this traces_tls_ca or proxy: {0}")]
    Client(#[from] ClientError),
    /// The collector's URL is invalid.
    #[error(
        "traces_url or OTEL_EXPORTER_OTLP_ENDPOINT must be an http or https URL without a user"
    )]
    BadUrl,
    /// `traces_authorization` is not a valid header value.
    #[error("traces_authorization contains a character that is not allowed in an HTTP header")]
    BadAuthorization,
}

/// Creates the exporter, or returns `None` if no collector is configured. Call it inside a runtime.
pub(super) fn exporter(config: &Config) -> Result<Option<SpanExporter>, CollectorError> {
    let Some(endpoint) = endpoint(config) else {
        return Ok(None);
    };
    let is_valid =
        |url: &Url| matches!(url.scheme(), "http" | "https") && !url.authority().contains('@');
    let url = Url::parse(&endpoint)
        .ok()
        .filter(is_valid)
        .ok_or(CollectorError::BadUrl)?;
    let mut exporter = SpanExporter::builder()
        .with_http()
        .with_http_client(Transport::new(config, url.scheme() == "https")?)
        .with_endpoint(url)
        .with_retry_policy(RetryPolicy::disabled())
        .build()
        // Only the URL can be at fault. Drop the library's error, because it quotes the URL.
        .map_err(|_| CollectorError::BadUrl)?;
    exporter.set_resource(&resource(config));
    Ok(Some(exporter))
}

/// Returns the URL that spans are posted to, or `None` if tracing is off.
fn endpoint(config: &Config) -> Option<String> {
    let with_default_path = |base: &str| format!("{}/v1/traces", base.trim_end_matches('/'));
    match &config.traces_url {
        Some(url) if url.path() == "/" => Some(with_default_path(url.as_str())),
        Some(url) => Some(url.to_string()),
        None if read_env_var("OTEL_SDK_DISABLED")
            .is_some_and(|value| value.eq_ignore_ascii_case("true")) =>
        {
            None
        }
        None if read_env_var("OTEL_TRACES_EXPORTER")
            .is_some_and(|names| !names.contains("otlp")) =>
        {
            None
        }
        None => read_env_var("OTEL_EXPORTER_OTLP_TRACES_ENDPOINT").or_else(|| {
            read_env_var("OTEL_EXPORTER_OTLP_ENDPOINT").map(|base| with_default_path(&base))
        }),
    }
}

/// Returns the OpenTelemetry resource: the attributes that identify this gateway on its spans. Later
/// attributes override earlier ones.
fn resource(config: &Config) -> Resource {
    Resource::builder_empty()
        .with_service_name("oncewire")
        .with_attribute(KeyValue::new("service.version", env!("CARGO_PKG_VERSION")))
        .with_detector(Box::new(EnvResourceDetector::new()))
        .with_attributes(
            read_env_var("OTEL_SERVICE_NAME").map(|name| KeyValue::new("service.name", name)),
        )
        .with_attributes(
            config
                .node()
                .map(|node| KeyValue::new("service.instance.id", node.to_string())),
        )
        .build()
}

/// Sends the exporter's requests with the gateway's HTTP client.
#[derive(Debug)]
struct Transport {
    client: HttpClient,
    limits: Limits,
    /// The value of `traces_authorization`. It is marked as sensitive, so `Debug` hides it.
    authorization: Option<HeaderValue>,
    /// The gateway's runtime. Exports start on a thread of the OpenTelemetry SDK, which has no Tokio runtime.
    runtime: Handle,
    /// Throttles the warning about failed exports.
    failure_throttle: LogThrottle,
}

impl Transport {
    fn new(config: &Config, is_https: bool) -> Result<Self, CollectorError> {
        let authorization = config
            .traces_authorization
            .as_ref()
            .map(|secret| HeaderValue::from_str(secret.expose()));
        let mut authorization = authorization
            .transpose()
            .map_err(|_| CollectorError::BadAuthorization)?;
        authorization
            .iter_mut()
            .for_each(|value| value.set_sensitive(true));
        let timeout_ms = [
            "OTEL_EXPORTER_OTLP_TRACES_TIMEOUT",
            "OTEL_EXPORTER_OTLP_TIMEOUT",
        ]
        .into_iter()
        .find_map(|name| read_env_var(name)?.parse().ok())
        .map_or(DEFAULT_TIMEOUT_MS, NonZero::get);
        Ok(Self {
            client: HttpClient::with_env_proxies(is_https, config.traces_tls_ca.as_deref())?,
            limits: Limits {
                timeout: Duration::from_millis(timeout_ms),
                body_bytes_max: RESPONSE_BYTES_MAX,
            },
            authorization,
            runtime: Handle::current(),
            failure_throttle: LogThrottle::new("spans could not be exported", ""),
        })
    }

    /// Sends `request` to the collector. A response without a success status is returned as an error.
    async fn post(&self, mut request: Request<Bytes>) -> Result<Response<Bytes>, HttpError> {
        // Set `Authorization` here and not in the exporter, where `OTEL_EXPORTER_OTLP_HEADERS` would override
        // it.
        if let Some(authorization) = &self.authorization {
            request
                .headers_mut()
                .insert(AUTHORIZATION, authorization.clone());
        }
        let client = self.client.clone();
        let limits = self.limits;
        let fetch = self
            .runtime
            .spawn(async move { client.fetch(request, limits).await });
        let response = fetch.await.map_err(|_| "the gateway is stopping")??;
        match response.status() {
            status if status.is_success() => Ok(response),
            status => Err(format!("the collector responded with {status}").into()),
        }
    }
}

#[async_trait::async_trait]
impl opentelemetry_http::HttpClient for Transport {
    async fn send_bytes(&self, request: Request<Bytes>) -> Result<Response<Bytes>, HttpError> {
        // Log a failure here, because the exporter discards its cause.
        self.post(request).await.inspect_err(|error| {
            if self.failure_throttle.should_log(Instant::now()) {
                tracing::warn!(
                    %error,
                    "spans are dropped: check traces_url (OTLP over HTTP, usually port 4318) and traces_authorization"
                );
            }
        })
    }
}
