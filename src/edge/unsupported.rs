//! Recognizes clients of the protocols that Azure Web PubSub offers and this gateway does not. The client
//! libraries of those protocols retry without showing the gateway's response. So the gateway also logs a
//! warning, to tell the operator why these clients fail.

use axum::http::header::SEC_WEBSOCKET_PROTOCOL;
use axum::http::{HeaderMap, Uri};

/// A protocol that the gateway does not implement. `Display` gives its name.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum UnsupportedProtocol {
    SocketIo,
    Mqtt,
    /// The protocol of `awps-tunnel`, Azure's tool that forwards events to a handler on a developer's
    /// machine. Socket.IO servers that use Azure's extension also connect with it.
    Tunnel,
}

impl UnsupportedProtocol {
    /// Returns the unsupported protocol that a request's path, query or WebSocket subprotocols indicate, if
    /// any.
    ///
    /// Don't call this for requests to the client endpoint or the REST API. Their paths contain names that
    /// the application chooses, so a group called `socket.io` would be mistaken for that protocol.
    pub(super) fn detect(uri: &Uri, headers: &HeaderMap) -> Option<Self> {
        // A proxy may serve the gateway under a path prefix, so look for each protocol's path anywhere in the
        // request's path.
        let path = uri.path().to_ascii_lowercase() + "/";
        if is_socket_io(uri) || path.contains("/clients/socketio/") || path.contains("/socket.io/")
        {
            Some(Self::SocketIo)
        } else if offers_mqtt(headers) || path.contains("/clients/mqtt/") {
            Some(Self::Mqtt)
        } else {
            path.contains("/server/tunnel/").then_some(Self::Tunnel)
        }
    }

    /// Returns the text for the HTTP response and the logged warning. It says what is refused, and what to
    /// use instead.
    pub(super) fn explanation(self) -> &'static str {
        match self {
            Self::SocketIo => {
                "Socket.IO clients are not supported: connect a Web PubSub or plain WebSocket client to \
                 /client/hubs/{hub}"
            }
            Self::Mqtt => {
                "MQTT clients are not supported: connect a Web PubSub or plain WebSocket client to \
                 /client/hubs/{hub}"
            }
            Self::Tunnel => {
                "Tunnels (awps-tunnel, useAzureSocketIO) are not supported: the gateway calls event handlers \
                 directly, so put the handler's own URL into url_template"
            }
        }
    }
}

impl std::fmt::Display for UnsupportedProtocol {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::SocketIo => "Socket.IO",
            Self::Mqtt => "MQTT",
            Self::Tunnel => "tunnel",
        })
    }
}

/// Returns true if the query has an `EIO` parameter. It gives the version of Engine.IO, the transport layer
/// of Socket.IO, and Socket.IO clients send it with every request.
pub(super) fn is_socket_io(uri: &Uri) -> bool {
    uri.query().is_some_and(|query| {
        query
            .split('&')
            .any(|parameter| parameter.starts_with("EIO="))
    })
}

/// Returns true if the client offers the WebSocket subprotocol of MQTT 3.1.1 and 5, or that of MQTT 3.1.
pub(super) fn offers_mqtt(headers: &HeaderMap) -> bool {
    let lines = headers
        .get_all(SEC_WEBSOCKET_PROTOCOL)
        .iter()
        .filter_map(|line| line.to_str().ok());
    let mut names = lines.flat_map(|line| line.split(',')).map(str::trim);
    names.any(|name| name.eq_ignore_ascii_case("mqtt") || name.eq_ignore_ascii_case("mqttv3.1"))
}
