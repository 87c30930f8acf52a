//! Event handlers that use HTTPS.

use std::fs;

use axum::http::Version;
use hyper::server::conn::{http1, http2};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use rcgen::generate_simple_self_signed;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::rustls::ServerConfig;
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};

use super::*;
use crate::engine::{EventError, EventHandlers, HandlerResponse};

/// An application with a self-signed certificate, which is stored as `ca.pem` in `directory`.
struct TlsApplication {
    port: u16,
    requests: Arc<Mutex<Vec<RecordedRequest>>>,
    directory: tempfile::TempDir,
}

impl TlsApplication {
    /// Starts a server that offers the given ALPN protocols.
    async fn start(protocols: &[&str]) -> Self {
        let certified_key = generate_simple_self_signed(["localhost".to_owned()]).unwrap();
        let directory = tempfile::tempdir().unwrap();
        fs::write(directory.path().join("ca.pem"), certified_key.cert.pem()).unwrap();
        let certificate =
            CertificateDer::from_pem_slice(certified_key.cert.pem().as_bytes()).unwrap();
        let key =
            PrivateKeyDer::from_pem_slice(certified_key.signing_key.serialize_pem().as_bytes())
                .unwrap();
        let mut tls = ServerConfig::builder_with_provider(Arc::new(crate::crypto::provider()))
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_no_client_auth()
            .with_single_cert(vec![certificate], key)
            .unwrap();
        tls.alpn_protocols = protocols
            .iter()
            .map(|protocol| protocol.as_bytes().to_vec())
            .collect();
        let acceptor = TlsAcceptor::from(Arc::new(tls));
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let requests = Arc::<Mutex<Vec<RecordedRequest>>>::default();
        let router = router(Arc::clone(&requests), |request| {
            let is_validation = request.method == Method::OPTIONS;
            let response = if is_validation {
                allow_any_origin().into_response()
            } else {
                status(204)
            };
            std::future::ready(response).boxed()
        });
        tokio::spawn(async move {
            loop {
                let (stream, _) = listener.accept().await.unwrap();
                let acceptor = acceptor.clone();
                let router = router.clone();
                tokio::spawn(async move {
                    let Ok(stream) = acceptor.accept(stream).await else {
                        return;
                    };
                    let is_http2 = stream.get_ref().1.alpn_protocol() == Some(b"h2");
                    let io = TokioIo::new(stream);
                    let service = TowerToHyperService::new(router);
                    if is_http2 {
                        let _ = http2::Builder::new(TokioExecutor::new())
                            .serve_connection(io, service)
                            .await;
                    } else {
                        let mut server = http1::Builder::new();
                        let _ = server
                            .timer(TokioTimer::new())
                            .serve_connection(io, service)
                            .await;
                    }
                });
            }
        });
        Self {
            port,
            requests,
            directory,
        }
    }

    /// Returns webhooks that send user events to this server, and trust only the authority of `trusted`.
    fn handlers(&self, trusted: &Self) -> Webhooks {
        let config = config(&format!(
            "[[hubs.chat.event_handlers]]\nurl_template = \"https://localhost:{}/{{event}}\"\n\
             user_event_pattern = \"*\"\ntimeout_seconds = 10",
            self.port
        ));
        let ca_file = trusted.directory.path().join("ca.pem");
        let access_keys = AccessKeys::new(KEY, None).unwrap();
        Webhooks::trusting(Some(ca_file), &config, access_keys, Arc::default()).unwrap()
    }

    /// Returns the HTTP version of each event received.
    fn versions(&self) -> Vec<Version> {
        self.requests
            .lock()
            .iter()
            .filter(|request| request.method == Method::POST)
            .map(|request| request.version)
            .collect()
    }
}

#[tokio::test]
async fn http_2_is_used_if_offered_and_http_1_1_otherwise() {
    for (offered, version) in [
        (&["h2", "http/1.1"][..], Version::HTTP_2),
        (&["http/1.1"], Version::HTTP_11),
        (&[], Version::HTTP_11),
    ] {
        let application = TlsApplication::start(offered).await;
        let handlers = application.handlers(&application);
        for _ in 0..2 {
            let outcome = handlers.user_event(&hub(), user_event("c", "hi")).await;
            assert_eq!(outcome, Ok(HandlerResponse::default()), "{offered:?}");
        }
        assert_eq!(application.versions(), [version; 2]);
        let first = application.requests.lock()[1].clone();
        assert_eq!(first.header("ce-id"), Some("1000000000000001"));
        assert_eq!(first.body, "hi");
    }
}

#[tokio::test]
async fn a_handler_with_an_untrusted_certificate_gets_no_request() {
    let application = TlsApplication::start(&[]).await;
    let other = TlsApplication::start(&[]).await;
    let handlers = application.handlers(&other);
    assert_eq!(
        handlers.user_event(&hub(), user_event("c", "hi")).await,
        Err(EventError::Failed)
    );
    assert_eq!(application.requests.lock().len(), 0);
}
