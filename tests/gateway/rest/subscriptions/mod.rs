//! Durable subscriptions with workers that use only HTTP.

mod hubs;
mod pulls;
mod queues;
mod requests;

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
    async fn wait_for(&self, name: &str, expected: Value) {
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

    /// Pulls once, for at most a second.
    async fn pull(&self, name: &str, max: usize) -> Vec<Value> {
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

fn data_of(messages: &[Value]) -> Vec<&str> {
    messages
        .iter()
        .map(|message| message["data"].as_str().unwrap())
        .collect()
}

/// Starts a gateway in this process, with the subscription `jobs` for the group `in`.
async fn start_with_jobs(change: impl FnOnce(&mut oncewire::config::Config)) -> (Gateway, Api) {
    let gateway = Gateway::with(change).await;
    let api = Api::new([gateway.address()]);
    api.create("jobs", json!({"groups": ["in"]})).await;
    (gateway, api)
}
