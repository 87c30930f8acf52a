//! Tells the demo page where the admin page and the documentation are.

use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;

use axum::extract::{Extension, State};
use axum::response::Response;
use serde::Serialize;

use super::site::{BaseUrl, is_localhost_or_loopback_ip};
use super::{Demo, json_response};

/// The start page of this version's documentation. `scripts/package` sets it if it knows the repository's URL.
const DOCS_URL: Option<&str> = option_env!("ONCEWIRE_DOCS_URL");

/// The response body of `GET /demo/links`. A URL is `None` if the browser has no such page to go to.
#[derive(Serialize)]
struct Links {
    admin: Option<String>,
    docs: Option<&'static str>,
}

/// `GET /demo/links`: returns the URLs of the admin page and of the documentation.
pub(super) async fn show(
    State(demo): State<Arc<Demo>>,
    Extension(BaseUrl(base)): Extension<BaseUrl>,
) -> Response {
    // The admin listener is private, so only a browser on the gateway's machine is expected to reach it.
    let admin = if is_localhost_or_loopback_ip(&base) {
        demo.admin_address.map(admin_url)
    } else {
        None
    };
    json_response(Links {
        admin,
        docs: DOCS_URL,
    })
}

fn admin_url(mut address: SocketAddr) -> String {
    // Browsers refuse to connect to 0.0.0.0 and [::].
    if address.ip() == Ipv4Addr::UNSPECIFIED {
        address.set_ip(Ipv4Addr::LOCALHOST.into());
    } else if address.ip() == Ipv6Addr::UNSPECIFIED {
        address.set_ip(Ipv6Addr::LOCALHOST.into());
    }
    format!("http://{address}/admin/")
}
