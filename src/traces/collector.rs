//! Exports spans to a collector with OTLP over HTTP, in protobuf. A failed batch is not retried, because the
//! spans are only a sample and newer ones are waiting.

use std::fmt;
use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::http::header::{AUTHORIZATION, CONTENT_TYPE};
use axum::http::{Request, StatusCode};
use bytes::Bytes;
use opentelemetry::KeyValue;
use opentelemetry_proto::tonic::collector::trace::v1::ExportTraceServiceRequest;
use opentelemetry_proto::transform::common::tonic::ResourceAttributesWithSchema;
use opentelemetry_proto::transform::trace::tonic::group_spans_by_resource_and_scope;
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::error::{OTelSdkError, OTelSdkResult};
use opentelemetry_sdk::resource::EnvResourceDetector;
use opentelemetry_sdk::trace::{SpanData, SpanExporter};
use prost::Message as _;
use tokio::runtime::Handle;
use url::Url;

use crate::config::Config;
use crate::http::{ClientError, FetchError, HttpClient, Limits};
use crate::telemetry::{Counters, LogThrottle, SpanResult};

const EXPORT_LIMITS: Limits = Limits { timeout: Duration::from_secs(10), body_bytes_max: 64 * 1024 };

/// An error in the configuration of the trace collector.
#[derive(Debug, thiserror::Error)]
pub enum CollectorError {
    /// TLS can't be set up.
    #[error("traces_url can't be used with this traces_tls_ca: {0}")]
    Client(#[from] ClientError),
    /// The URL or the header is not valid in HTTP.
    #[error("traces_url or traces_authorization has a character that an HTTP request can't hold")]
    BadRequest,
}

#[derive(Debug, thiserror::Error)]
enum ExportError {
    #[error(transparent)]
    Fetch(#[from] FetchError),
    #[error("the collector answered {0}")]
    Status(StatusCode),
    #[error("the gateway stops")]
    Stopping,
}

/// A span exporter that posts to an OTLP collector.
pub(super) struct Collector {
    client: HttpClient,
    /// The template for all requests, without a body.
    request: Request<()>,
    resource: ResourceAttributesWithSchema,
    /// The gateway's runtime. Exports start on an SDK thread, which has none.
    runtime: Handle,
    counters: Arc<Counters>,
    failure_throttle: LogThrottle,
}

impl Collector {
    pub(super) fn new(url: &Url, config: &Config, counters: Arc<Counters>) -> Result<Self, CollectorError> {
        let mut url = url.clone();
        if url.path() == "/" {
            url.set_path("/v1/traces");
        }
        let mut request = Request::post(url.as_str()).header(CONTENT_TYPE, "application/x-protobuf");
        if let Some(authorization) = &config.traces_authorization {
            request = request.header(AUTHORIZATION, authorization.expose());
        }
        Ok(Self {
            client: HttpClient::new(url.scheme() == "https", config.traces_tls_ca.as_deref())?,
            request: request.body(()).map_err(|_| CollectorError::BadRequest)?,
            resource: (&resource(config)).into(),
            runtime: Handle::current(),
            counters,
            failure_throttle: LogThrottle::new("spans could not be exported", ""),
        })
    }

    async fn post(&self, batch: Vec<SpanData>) -> Result<(), ExportError> {
        let resource_spans = group_spans_by_resource_and_scope(batch, &self.resource);
        let body = Bytes::from(ExportTraceServiceRequest { resource_spans }.encode_to_vec());
        let (client, request) = (self.client.clone(), self.request.clone().map(|()| body));
        let fetch = self.runtime.spawn(async move { client.fetch(request, EXPORT_LIMITS).await });
        let status = fetch.await.map_err(|_| ExportError::Stopping)??.status();
        if status.is_success() { Ok(()) } else { Err(ExportError::Status(status)) }
    }
}

impl SpanExporter for Collector {
    async fn export(&self, batch: Vec<SpanData>) -> OTelSdkResult {
        let span_count = batch.len() as u64;
        let Err(error) = self.post(batch).await else {
            self.counters.spans.add(SpanResult::Exported, span_count);
            return Ok(());
        };
        self.counters.spans.add(SpanResult::ExportFailed, span_count);
        if self.failure_throttle.should_log(Instant::now()) {
            tracing::warn!(%error, "spans are dropped: check traces_url (OTLP over HTTP, usually port 4318) and traces_authorization");
        }
        Err(OTelSdkError::InternalFailure(error.to_string()))
    }
}

/// Omits the fields, because `request` may hold a secret.
impl fmt::Debug for Collector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Collector").finish_non_exhaustive()
    }
}

/// Returns the resource that identifies this gateway. `OTEL_RESOURCE_ATTRIBUTES` adds or overrides
/// attributes.
fn resource(config: &Config) -> Resource {
    Resource::builder_empty()
        .with_service_name("oncewire")
        .with_attribute(KeyValue::new("service.version", env!("CARGO_PKG_VERSION")))
        .with_attributes(config.node().map(|node| KeyValue::new("service.instance.id", node.to_string())))
        .with_detector(Box::new(EnvResourceDetector::new()))
        .build()
}
