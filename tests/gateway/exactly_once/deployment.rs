//! Gateway processes on one of the stores, with an event handler.

use futures_util::future::join_all;
use serde_json::Value;

use super::client::{Client, Encoding};
use super::handler::Handler;
use crate::support::*;

pub struct Deployment {
    pub site: Site,
    /// The encoding of the current run, which has a hub of its own.
    pub encoding: Encoding,
    pub handler: Handler,
}

impl Deployment {
    /// Runs `scenario` once in each encoding, with message ids on, and checks the audit afterwards.
    pub async fn run(store: Store, scenario: impl AsyncFn(&mut Self)) {
        Self::run_with(store, "", scenario).await;
    }

    /// Like `run`, with additional settings.
    pub async fn run_with(store: Store, settings: &str, scenario: impl AsyncFn(&mut Self)) {
        let mut this = Self::start(store, settings).await;
        for encoding in Encoding::ALL {
            this.encoding = encoding;
            this.handler.reset();
            scenario(&mut this).await;
            for audit in this.audits().await {
                assert_eq!(audit["balanced"], true, "{audit}");
            }
        }
    }

    /// Starts the gateways, for a test that needs only the JSON encoding.
    pub async fn start(store: Store, settings: &str) -> Self {
        let handler = Handler::start().await;
        let handlers = Encoding::ALL
            .map(|encoding| handler.configuration(encoding.hub()))
            .concat();
        let settings = format!("{settings}\n{handlers}");
        Self {
            site: Site::start(store, &settings).await,
            encoding: Encoding::Json,
            handler,
        }
    }

    /// Opens a reliable session.
    pub async fn open(&self, token: &Token) -> Client {
        self.open_as(self.encoding.reliable(), token).await
    }

    pub async fn open_as(&self, subprotocol: &str, token: &Token) -> Client {
        let socket = self
            .connect(|connector| connector.token(token).offer(subprotocol))
            .await;
        Client::open(socket, self.encoding).await
    }

    /// Opens an extended session.
    pub async fn open_extended(&self, token: &Token) -> Client {
        let subprotocol = self.encoding.reliable();
        let configure = |connector: Connector| connector.token(token).offer(subprotocol).extended();
        Client::open(self.connect(configure).await, self.encoding).await
    }

    /// Opens a reliable session in `group` and cuts its socket. Its messages wait for [`Self::texts`].
    pub async fn absent_member(&self, group: &str) -> Identity {
        self.open(&Token::user("member").group(group)).await.cut()
    }

    pub async fn resume(&self, identity: &Identity) -> Client {
        let socket = self
            .connect(|connector| connector.recover(identity).offer(self.encoding.reliable()))
            .await;
        Client::resumed(socket, self.encoding, identity.clone())
    }

    /// Resumes a session with more query parameters.
    pub async fn resume_with(
        &self,
        identity: &Identity,
        query: &[(&str, &str)],
    ) -> Result<Client, Refused> {
        let configure = |connector: Connector| {
            let connector = connector.recover(identity).offer(self.encoding.reliable());
            query.iter().fold(connector, |connector, (name, value)| {
                connector.query(name, value)
            })
        };
        Ok(Client::resumed(
            self.try_connect(configure).await?,
            self.encoding,
            identity.clone(),
        ))
    }

    /// Resumes a session and returns the texts of its unacknowledged messages.
    pub async fn texts(&self, identity: &Identity) -> Vec<String> {
        self.resume(identity).await.texts().await
    }

    /// Returns the hub's audit as each gateway reports it.
    pub async fn audits(&self) -> Vec<Value> {
        let target = format!("/api/hubs/{}/audit", self.encoding.hub());
        let audits = self.site.gateways.iter().map(async |gateway| {
            let request = signed_at(gateway.address(), "GET", &target);
            request.send_until_served().await.json()
        });
        join_all(audits).await
    }

    /// Sends a REST request for the hub to the next gateway, and retries while the hub is starting there.
    pub async fn rest(
        &self,
        method: &'static str,
        path: &str,
        configure: impl FnOnce(HttpRequest) -> HttpRequest,
    ) -> HttpResponse {
        let target = format!("/api/hubs/{}/{path}", self.encoding.hub());
        let request = configure(signed_at(self.site.address(), method, &target));
        request.send_until_served().await
    }

    async fn connect(&self, configure: impl Fn(Connector) -> Connector) -> Socket {
        self.try_connect(configure).await.unwrap()
    }

    /// Connects to the next gateway, and retries while the hub is starting there.
    pub async fn try_connect(
        &self,
        configure: impl Fn(Connector) -> Connector,
    ) -> Result<Socket, Refused> {
        let connector = configure(Connector::new(self.site.address()).hub(self.encoding.hub()));
        connector.open_until_served().await
    }
}
