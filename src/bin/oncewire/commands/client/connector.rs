//! Opens the session of `send` and `listen`, and formats its events and errors for the user.
//!
//! A lost session is an error here. Azure's client SDKs silently open a new one, but a script needs to know
//! that it may have missed messages.

use std::future::ready;
use std::sync::Arc;
use std::time::Duration;

use oncewire::http::tls_config;
use oncewire_client::rustls::ClientConfig;
use oncewire_client::{Acknowledge, Client, ConnectError, Error, Event, OUTSTANDING_MAX};

use super::output::{escaped_failure, print_notice};
use super::target::{ConnectionArgs, Target};
use crate::failure::{Failure, usage_failure};

/// Opens a session with the settings from the connection flags, and keeps its client for `close`.
pub struct Connector {
    /// The client URL as shown to the user. The query is left out, because it contains the token.
    display_url: String,
    target: Arc<Target>,
    tls: Option<Arc<ClientConfig>>,
    /// The value of `--retry-seconds`: how long the client keeps trying to reconnect, and roughly how long it
    /// retries a request that the gateway refuses with a temporary error.
    retry_seconds: u32,
    client: Option<Client>,
}

impl Connector {
    /// Creates a connector from the connection flags. Does not connect yet.
    ///
    /// # Errors
    /// Fails if the flags are invalid.
    pub fn new(args: &ConnectionArgs) -> Result<Self, Failure> {
        let target = Arc::new(Target::new(args)?);
        let url = target.url()?;
        let mut tls = None;
        if url.scheme() == "wss" {
            let config = tls_config(args.tls_ca.as_deref()).map_err(usage_failure)?;
            tls = Some(Arc::new(config));
        }
        Ok(Self {
            display_url: url.origin().ascii_serialization() + url.path(),
            target,
            tls,
            retry_seconds: args.retry_seconds,
            client: None,
        })
    }

    /// Returns the name of the hub.
    pub fn hub_name(&self) -> String {
        self.target.hub_name()
    }

    /// Opens the session. Notices about disconnects and retries are printed to standard error.
    ///
    /// # Errors
    /// Fails, with advice for the user, if no session can be opened.
    pub async fn connect(&mut self) -> Result<Client, Failure> {
        let target = Arc::clone(&self.target);
        let get_url = move || {
            let url = target.url().map(String::from);
            ready(url.map_err(|failure| failure.into_code_and_message().1.unwrap_or_default()))
        };
        let mut notices = Notices::default();
        let mut builder = Client::builder_with(get_url)
            .acknowledge(Acknowledge::Processed)
            .stop_on_session_loss()
            .reconnect_timeout(Duration::from_secs(self.retry_seconds.into()))
            // `retries_max` takes a number of retries, not a time. The client slows down to one retry a
            // second, so it retries a request for about `retry_seconds`.
            .retries_max(self.retry_seconds)
            .max_outstanding(OUTSTANDING_MAX)
            .on_event(move |event| {
                if let Some(text) = notices.describe(&event) {
                    print_notice(&text);
                }
            });
        if let Some(tls) = &self.tls {
            builder = builder.tls(Arc::clone(tls));
        }
        let client = builder.connect().await.map_err(|error| {
            let advice = if let Error::Connect(error) = &error {
                self.advice_for(error)
            } else {
                ""
            };
            escaped_failure(format!(
                "can't connect to {}: {error}{advice}",
                self.display_url
            ))
        })?;
        Ok(self.client.insert(client).clone())
    }

    /// Ends the session. If its socket is not open, the session stays on the gateway until it expires.
    pub async fn close(self) {
        if let Some(client) = self.client {
            // This fails only if the client has already stopped, as after a lost session. There is then
            // nothing left to close.
            let _ = client.close().await;
        }
    }

    fn advice_for(&self, error: &ConnectError) -> &'static str {
        match (error, self.target.is_dev()) {
            (ConnectError::Refused { status: 401, .. }, true) => {
                ". This is not `oncewire dev`: give its connection string with --connect"
            }
            (ConnectError::Network(_), true) => {
                ". Start `oncewire dev`, or name another gateway with --connect"
            }
            (ConnectError::Network(_), false) => {
                ". Check the address, and that the gateway is running"
            }
            (ConnectError::Tls(_), _) => {
                ". To trust a private certificate, use --tls-ca. A self-signed one needs CA:FALSE"
            }
            (ConnectError::Handshake(_), _) => ". Check the port, and whether it needs TLS",
            _ => "",
        }
    }
}

/// Turns the client library's events, such as a disconnect, into notices for the user. A
/// series of retries gets only one notice.
#[derive(Default)]
struct Notices {
    /// True if the user has been told that the client is trying to connect or resume, and it has not
    /// succeeded yet. Further failed attempts get no notice.
    is_connecting: bool,
    /// True if the user has been told that a proxy may be in the way, since the last disconnect.
    has_told_of_block: bool,
    /// The gateway's error message for the last request that the client retried. A retry gets a notice only
    /// if its error message differs from this one.
    last_refusal: String,
}

impl Notices {
    /// Returns the notice for `event`, if it needs one.
    fn describe(&mut self, event: &Event) -> Option<String> {
        match event {
            Event::Disconnected { reason } => {
                self.has_told_of_block = false;
                self.is_connecting = true;
                Some(format!(
                    "{}; trying to resume",
                    reason.trim_end_matches('.')
                ))
            }
            Event::ConnectFailed(error) if error.may_be_blocked() && !self.has_told_of_block => {
                self.is_connecting = true;
                self.has_told_of_block = true;
                Some(format!("{error}; trying again"))
            }
            Event::ConnectFailed(error) if !self.is_connecting => {
                self.is_connecting = true;
                Some(format!("the gateway is busy ({error}); trying again"))
            }
            Event::Connected { .. } => {
                self.is_connecting = false;
                None
            }
            Event::Resumed => {
                self.is_connecting = false;
                Some("resumed the session".to_owned())
            }
            // A gap without a group needs a lost session, which ends the command with an error.
            Event::Gap {
                group: Some(group),
                error,
                ..
            } => Some(match error {
                Some(error) => format!("no longer in {group}: {error}"),
                None => format!("messages of {group} may be missing"),
            }),
            Event::Retrying(error) if error.message != self.last_refusal => {
                self.last_refusal.clone_from(&error.message);
                Some(format!(
                    "trying again after {}: {}",
                    error.name.as_str(),
                    error.message
                ))
            }
            _ => None,
        }
    }
}

/// Returns the message that tells the user why the client has stopped.
pub fn describe_stop(error: &Error) -> String {
    match error {
        Error::SessionLost(reason) => {
            format!("the session is lost, so messages may be missing: {reason}")
        }
        error => error.to_string(),
    }
}
