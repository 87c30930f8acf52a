//! The path `/` of a gateway without the demo, which load balancers check by default.

use crate::support::*;

#[tokio::test]
async fn the_root_answers_like_the_health_check_also_under_a_prefix() {
    let public_url = "https://chat.example/rt".parse().unwrap();
    let gateway = Gateway::with(|config| config.public_urls = vec![public_url]).await;
    for method in ["GET", "HEAD"] {
        let get = async |path| {
            HttpRequest::new(gateway.address(), method, path)
                .send()
                .await
        };
        let health = get("/api/health").await;
        for path in ["/", "/?probe=1", "/rt", "/rt/"] {
            let root = get(path).await;
            assert_eq!(root.status, 200, "{method} {path}");
            assert_eq!(root.body, health.body);
            assert_eq!(root.header("cache-control"), health.header("cache-control"));
        }
    }
}

#[tokio::test]
async fn a_websocket_client_at_the_root_is_still_refused() {
    let gateway = Gateway::with(|_| {}).await;
    for (subprotocol, reason) in [("mqtt", "MQTT clients"), (RELIABLE, "Not found")] {
        let response = HttpRequest::new(gateway.address(), "GET", "/")
            .header("upgrade", "WebSocket")
            .header("sec-websocket-protocol", subprotocol)
            .send()
            .await;
        assert_eq!(response.status, 404);
        assert!(response.has_header("x-ms-error-code"));
        assert!(response.body.starts_with(reason.as_bytes()), "{reason}");
    }
}
