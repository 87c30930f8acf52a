//! Sets up the export of spans to a collector, with OTLP over HTTP in protobuf.
//!
//! The settings are the standard `OTEL_*` environment variables. A failed export is not retried,
//! because the spans are only a sample and newer ones are waiting.

use std::num::NonZero;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use axum::http::{Request, Response};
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
    #[error(
        "the trace collector can't be used with this OTEL_EXPORTER_OTLP_CERTIFICATE or proxy: {0}"
    )]
    Client(#[from] ClientError),
    /// The collector's URL is invalid.
    #[error("OTEL_EXPORTER_OTLP_ENDPOINT must be an http or https URL without a user")]
    BadUrl,
}

/// Creates the exporter, or returns `None` if no collector is configured. Call it inside a runtime.
pub(super) fn exporter(config: &Config) -> Result<Option<SpanExporter>, CollectorError> {
    let Some(endpoint) = endpoint() else {
        return Ok(None);
    };
    let url = Url::parse(&endpoint).map_err(|_| CollectorError::BadUrl)?;
    if !matches!(url.scheme(), "http" | "https") || url.authority().contains('@') {
        return Err(CollectorError::BadUrl);
    }
    let mut exporter = SpanExporter::builder()
        .with_http()
        .with_http_client(Transport::new(url.scheme() == "https")?)
        .with_endpoint(url)
        .with_retry_policy(RetryPolicy::disabled())
        .build()
        // Only the URL can be at fault. Drop the library's error, because it quotes the URL.
        .map_err(|_| CollectorError::BadUrl)?;
    exporter.set_resource(&resource(config));
    Ok(Some(exporter))
}

/// Returns the URL that spans are posted to, or `None` if tracing is off.
fn endpoint() -> Option<String> {
    if read_env_var("OTEL_SDK_DISABLED").is_some_and(|value| value.eq_ignore_ascii_case("true")) {
        return None;
    }
    if read_env_var("OTEL_TRACES_EXPORTER").is_some_and(|names| !names.contains("otlp")) {
        return None;
    }
    if let Some(url) = read_env_var("OTEL_EXPORTER_OTLP_TRACES_ENDPOINT") {
        return Some(url);
    }
    let base = read_env_var("OTEL_EXPORTER_OTLP_ENDPOINT")?;
    Some(format!("{}/v1/traces", base.trim_end_matches('/')))
}

/// Reads `OTEL_EXPORTER_OTLP_TRACES_{name}`, or else `OTEL_EXPORTER_OTLP_{name}`.
fn read_exporter_var(name: &str) -> Option<String> {
    read_env_var(&format!("OTEL_EXPORTER_OTLP_TRACES_{name}"))
        .or_else(|| read_env_var(&format!("OTEL_EXPORTER_OTLP_{name}")))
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
    /// The gateway's runtime. Exports start on a thread of the OpenTelemetry SDK, which has no Tokio runtime.
    runtime: Handle,
    /// Throttles the warning about failed exports.
    failure_throttle: LogThrottle,
}

impl Transport {
    fn new(is_https: bool) -> Result<Self, CollectorError> {
        let tls_ca = read_exporter_var("CERTIFICATE").map(PathBuf::from);
        let timeout_ms = read_exporter_var("TIMEOUT")
            .and_then(|text| text.parse().ok())
            .map_or(DEFAULT_TIMEOUT_MS, NonZero::get);
        Ok(Self {
            client: HttpClient::with_env_proxies(is_https, tls_ca.as_deref())?,
            limits: Limits {
                timeout: Duration::from_millis(timeout_ms),
                body_bytes_max: RESPONSE_BYTES_MAX,
            },
            runtime: Handle::current(),
            failure_throttle: LogThrottle::new("spans could not be exported", ""),
        })
    }

    /// Sends `request` to the collector. A response without a success status is returned as an error.
    async fn post(&self, request: Request<Bytes>) -> Result<Response<Bytes>, HttpError> {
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
                    "spans are dropped: check OTEL_EXPORTER_OTLP_ENDPOINT (OTLP over HTTP, \
                     usually port 4318) and OTEL_EXPORTER_OTLP_HEADERS"
                );
            }
        })
    }
}
