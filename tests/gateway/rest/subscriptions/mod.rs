//! Durable subscriptions with workers that use only HTTP.

mod hubs;
mod isolation;
mod operators;
mod pulls;
mod queues;
mod requests;
mod scheduling;

use std::time::Duration;

use super::*;

/// A lease that no test outlasts.
const LONG_ACK_WAIT_SECONDS: u32 = 3600;
/// A well-formed delivery id that no hub has issued.
const UNKNOWN_DELIVERY: &str = "0123456789abcdef.1.0.2";

/// A client for the subscriptions of the test hub. It sends each request to the next of its gateways.
pub struct Api {
    addresses: Vec<SocketAddr>,
    requests: std::cell::Cell<usize>,
}

impl Api {
    pub fn new(addresses: impl IntoIterator<Item = SocketAddr>) -> Self {
        Self {
            addresses: Vec::from_iter(addresses),
            requests: 0.into(),
        }
    }

    /// Builds a request. A `body` other than `null` is sent as JSON.
    pub fn request(&self, method: &'static str, path: &str, body: &Value) -> HttpRequest {
        let number = self.requests.replace(self.requests.get() + 1);
        let request = request_at(self.addresses[number % self.addresses.len()], method, path);
        if body.is_null() {
            return request;
        }
        request
            .header("content-type", "application/json")
            .body(body.to_string())
    }

    /// Sends a request, and retries while the hub is starting.
    async fn call(&self, method: &'static str, path: &str, body: &Value) -> HttpResponse {
        send_until_available(&self.request(method, path, body)).await
    }

    /// Sends a `PUT` with leases that don't run out, unless `settings` says otherwise.
    async fn put(&self, name: &str, mut settings: Value) -> HttpResponse {
        settings
            .as_object_mut()
            .unwrap()
            .entry("ackWaitSeconds")
            .or_insert(LONG_ACK_WAIT_SECONDS.into());
        self.call("PUT", &format!("subscriptions/{name}"), &settings)
            .await
    }

    /// Creates a subscription, and returns it.
    pub async fn create(&self, name: &str, settings: Value) -> Value {
        json_of(&self.put(name, settings).await, 201)
    }

    /// Creates a subscription for the group `in`, whose messages `texts` are in pages. A subscription that
    /// starts in the past copies its messages at once, without waiting for a trim.
    pub async fn create_paged(&self, name: &str, texts: &[&str]) {
        let keeper = self.create("keeper", json!({"groups": ["in"]})).await;
        for text in texts {
            assert_eq!(self.send("in", text).await, "202");
        }
        self.create(name, json!({"groups": ["in"], "from": keeper["position"]}))
            .await;
        self.wait_for(name, json!({"waiting": texts.len()})).await;
        self.delete("keeper").await;
    }

    async fn patch(&self, name: &str, settings: Value) -> HttpResponse {
        self.call("PATCH", &format!("subscriptions/{name}"), &settings)
            .await
    }

    async fn delete(&self, name: &str) {
        let path = format!("subscriptions/{name}/:deleteSubscription");
        let response = self.call("POST", &path, &Value::Null).await;
        assert_eq!(summary(&response), "204");
    }

    /// Returns the first page of the messages that are in `state`.
    pub async fn list(&self, name: &str, state: &str) -> Vec<Value> {
        let path = format!("subscriptions/{name}/messages?state={state}");
        messages_of(&self.call("GET", &path, &Value::Null).await)
    }

    /// Replays dead letters, and returns their number.
    async fn replay(&self, name: &str, body: Value) -> u64 {
        let path = format!("subscriptions/{name}/:replay");
        let response = self.call("POST", &path, &body).await;
        json_of(&response, 200)["replayed"].as_u64().unwrap()
    }

    /// Drops the messages that are in `state`, and returns their number.
    pub async fn purge(&self, name: &str, state: &str) -> u64 {
        let path = format!("subscriptions/{name}/:purge?state={state}");
        let response = self.call("POST", &path, &Value::Null).await;
        json_of(&response, 200)["purged"].as_u64().unwrap()
    }

    pub async fn get(&self, name: &str) -> Value {
        json_of(
            &self
                .call("GET", &format!("subscriptions/{name}"), &Value::Null)
                .await,
            200,
        )
    }

    /// Asserts some of a subscription's properties.
    pub async fn expect(&self, name: &str, expected: Value) {
        let subscription = self.get(name).await;
        assert!(
            contains(&subscription, &expected),
            "{subscription} lacks {expected}"
        );
    }

    /// Waits until a subscription has these properties.
    pub async fn wait_for(&self, name: &str, expected: Value) {
        with_timeout(async {
            while !contains(&self.get(name).await, &expected) {
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        })
        .await;
    }

    /// Publishes texts to a group, in one transaction.
    pub async fn publish(&self, group: &str, texts: &[&str]) {
        let messages = Vec::from_iter(texts.iter().map(|text| text_message(group, text)));
        let response = self
            .call("POST", ":transaction", &json!({"messages": messages}))
            .await;
        assert_eq!(summary(&response), "202");
    }

    /// Sends a text to a group, without a retry, and returns the response's [`summary`].
    pub async fn send(&self, group: &str, text: &str) -> String {
        let request = self.request("POST", &format!("groups/{group}/:send"), &Value::Null);
        outcome(&request.header("content-type", "text/plain").body(text)).await
    }

    /// Pulls once, for at most a second.
    pub async fn pull(&self, name: &str, max: usize) -> Vec<Value> {
        let path = format!("subscriptions/{name}/:pull?max={max}&waitSeconds=1");
        messages_of(&self.call("POST", &path, &Value::Null).await)
    }

    /// Pulls until it has `count` messages.
    pub async fn take(&self, name: &str, count: usize) -> Vec<Value> {
        let mut messages = Vec::new();
        with_timeout(async {
            while messages.len() < count {
                messages.extend(self.pull(name, (count - messages.len()).min(100)).await);
            }
        })
        .await;
        messages
    }

    pub async fn take_one(&self, name: &str) -> Value {
        self.take(name, 1).await.remove(0)
    }

    fn settle_request(&self, message: &Value, outcome: &str) -> HttpRequest {
        let path = format!(
            "subscriptions/{}/:settle",
            message["delivery"]["subscription"].as_str().unwrap()
        );
        self.request(
            "POST",
            &path,
            &json!({"delivery": message["delivery"]["id"], "outcome": outcome}),
        )
    }

    /// Settles a message, and returns the response's [`summary`].
    pub async fn settle(&self, message: &Value, outcome: &str) -> String {
        summary(&send_until_available(&self.settle_request(message, outcome)).await)
    }

    /// Settles all `messages` alike, in one transaction. `fields` has the outcome and its details.
    pub async fn settle_all(&self, messages: &[Value], fields: Value) {
        let mut settlements = Vec::new();
        for message in messages {
            let mut settlement = fields.clone();
            settlement["subscription"] = message["delivery"]["subscription"].clone();
            settlement["delivery"] = message["delivery"]["id"].clone();
            settlements.push(settlement);
        }
        let body = json!({"settle": settlements});
        let response = self.call("POST", ":transaction", &body).await;
        assert_eq!(summary(&response), "202");
    }

    /// Completes `messages` and publishes `outputs` to the group `out`, in one transaction.
    fn commit_request(&self, messages: &[Value], outputs: &[&str]) -> HttpRequest {
        let settle = |message: &Value| {
            let delivery = &message["delivery"];
            json!({"subscription": delivery["subscription"], "delivery": delivery["id"], "outcome": "complete"})
        };
        let settlements = Vec::from_iter(messages.iter().map(settle));
        let outputs = Vec::from_iter(outputs.iter().map(|text| text_message("out", text)));
        self.request(
            "POST",
            ":transaction",
            &json!({"messages": outputs, "settle": settlements}),
        )
    }

    async fn commit(&self, messages: &[Value], outputs: &[&str]) -> String {
        summary(&send_until_available(&self.commit_request(messages, outputs)).await)
    }
}

async fn send_until_available(request: &HttpRequest) -> HttpResponse {
    with_timeout(async {
        loop {
            match request.send().await {
                response if response.status != 503 => return response,
                _ => tokio::time::sleep(Duration::from_millis(20)).await,
            }
        }
    })
    .await
}

#[track_caller]
fn json_of(response: &HttpResponse, status: u16) -> Value {
    assert_eq!(
        response.status,
        status,
        "{}",
        String::from_utf8_lossy(&response.body)
    );
    response.json()
}

#[track_caller]
fn messages_of(response: &HttpResponse) -> Vec<Value> {
    json_of(response, 200)["value"].as_array().unwrap().clone()
}

fn contains(object: &Value, expected: &Value) -> bool {
    expected
        .as_object()
        .unwrap()
        .iter()
        .all(|(name, value)| object[name] == *value)
}

fn text_message(group: &str, text: &str) -> Value {
    json!({"group": group, "dataType": "text", "data": text})
}

pub fn data_of(messages: &[Value]) -> Vec<&str> {
    messages
        .iter()
        .map(|message| message["data"].as_str().unwrap())
        .collect()
}

/// Returns a delivery's idempotency key: its id without the last part.
pub fn key_of(message: &Value) -> &str {
    let id = message["delivery"]["id"].as_str().unwrap();
    id.rsplit_once('.').unwrap().0
}

/// Returns the numbers of a key, which a worker compares with its watermark.
fn watermark_of(key: &str) -> Vec<u64> {
    let numbers = key.split('.').skip(1);
    numbers.map(|number| number.parse().unwrap()).collect()
}

/// Sends a request, and asserts that it gets 400 with a message that contains `hint`.
async fn expect_bad_request(request: HttpRequest, hint: &str) {
    let response = request.send().await;
    assert_eq!(summary(&response), "400 Error.BadRequest", "{hint}");
    let error = response.json();
    assert!(
        error["message"].as_str().unwrap().contains(hint),
        "{error} lacks {hint}"
    );
}

/// Starts a gateway in this process, with the subscription `jobs` for the group `in`.
async fn start_with_jobs(change: impl FnOnce(&mut oncewire::config::Config)) -> (Gateway, Api) {
    let gateway = Gateway::with(change).await;
    let api = Api::new([gateway.address()]);
    api.create("jobs", json!({"groups": ["in"]})).await;
    (gateway, api)
}
