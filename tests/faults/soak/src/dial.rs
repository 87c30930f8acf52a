//! Opens the sockets of all clients.

use std::net::SocketAddr;

use anyhow::Result;
use tokio::net::TcpStream;
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::client::IntoClientRequest as _;

/// A `Host` for requests, so that their tokens are valid at every gateway.
pub const HOST: &str = "localhost";

/// Opens a socket with the reliable JSON subprotocol. `address` may be a proxy that the URL does not
/// name.
pub async fn dial(address: SocketAddr, url: &str) -> Result<WebSocketStream<TcpStream>> {
    let mut request = url.into_client_request()?;
    request.headers_mut().insert(
        "Sec-WebSocket-Protocol",
        "json.reliable.webpubsub.azure.v1".parse()?,
    );
    let tcp = TcpStream::connect(address).await?;
    tcp.set_nodelay(true)?;
    Ok(tokio_tungstenite::client_async(request, tcp).await?.0)
}

/// Returns the URL that resumes a session.
pub fn recovery_url(url: &str, connection_id: &str, reconnection_token: &str) -> String {
    format!("{url}&awps_connection_id={connection_id}&awps_reconnection_token={reconnection_token}")
}
