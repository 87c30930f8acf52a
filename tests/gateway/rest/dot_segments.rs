//! An id of `.`, `..` or nothing shortens a path, once an HTTP library or a proxy resolves it. The id may come from a
//! web page, so the shorter path must not be an operation that deletes what Azure's API can't.

use std::collections::BTreeSet;

use super::*;
use crate::gateway::diagnostics::LoggedGateway;

/// The ids that are tried in each placeholder, in all combinations.
const IDS: [&str; 5] = ["a", ".", "..", "", ":empty"];
/// The further ids that are tried in a `DELETE` or a `POST`. Once a path is shorter, they can take the place of its
/// fixed words.
const WORDS: [&str; 4] = ["groups", "messages", "producers", "subscriptions"];

/// The operations that a shortened path may reach, by their names in the metrics: Azure's, and those that only read.
const HARMLESS: [&str; 10] = [
    "unknown",
    "send",
    "close",
    "exists",
    "add_to_group",
    "remove_from_group",
    "remove_from_all_groups",
    "list_connections",
    "list_subscriptions",
    "get_subscription",
];

/// Returns the method and the path template of each operation in the gateway's own description.
async fn described_operations(address: SocketAddr) -> Vec<(&'static str, String)> {
    let description = text_at(address, "/api/openapi.yaml").await;
    let mut operations = Vec::new();
    let mut template = "";
    for line in description.lines() {
        if line.starts_with("  /api/") {
            template = line.trim().trim_end_matches(':');
        }
        for method in ["GET", "HEAD", "POST", "PUT", "PATCH", "DELETE"] {
            if line == format!("    {}:", method.to_lowercase()) {
                operations.push((method, template.to_owned()));
            }
        }
    }
    operations
}

async fn text_at(address: SocketAddr, path: &str) -> String {
    let response = HttpRequest::new(address, "GET", path).send().await;
    String::from_utf8(response.body).unwrap()
}

/// Returns the resolved paths that are shorter than `template`, for all combinations of `ids`.
fn shortened_paths(template: &str, ids: &[&str]) -> BTreeSet<String> {
    let mut paths = vec![Vec::new()];
    for segment in template.split('/').skip(1) {
        let is_placeholder = segment.starts_with('{');
        let values = if is_placeholder { ids } else { &[segment] };
        let mut longer = Vec::new();
        for path in &paths {
            for value in values {
                longer.push(resolve(path.clone(), value));
            }
        }
        paths = longer;
    }
    paths.retain(|path| path.len() < template.matches('/').count());
    paths.iter().map(|path| path.join("/")).collect()
}

/// Appends a segment as a path joiner does.
fn resolve<'a>(mut path: Vec<&'a str>, segment: &'a str) -> Vec<&'a str> {
    match segment {
        "" | "." => {}
        ".." => drop(path.pop()),
        _ => path.push(segment),
    }
    path
}

#[tokio::test]
async fn no_id_shortens_a_path_to_an_operation_that_deletes_data() {
    let gateway = LoggedGateway::start("").await;
    let address = gateway.address();
    let operations = described_operations(address).await;
    assert!(operations.len() > 40, "{operations:?}");

    let mut requests = BTreeSet::new();
    for (method, template) in operations {
        let mut ids = IDS.to_vec();
        if matches!(method, "DELETE" | "POST") {
            ids.extend(WORDS);
        }
        for path in shortened_paths(&template, &ids) {
            requests.insert((method, format!("/{path}")));
            requests.insert((method, format!("/{path}/")));
        }
    }
    for (method, path) in requests {
        signed_at(address, method, &path).send().await;
    }

    let mut reached = BTreeSet::new();
    let metrics = text_at(address, "/metrics").await;
    for line in metrics.lines() {
        if line.starts_with("oncewire_rest_requests_total{operation=") {
            reached.insert(line.split('"').nth(1).unwrap());
        }
    }
    gateway.stop().await;
    assert!(reached.contains("close"), "{reached:?}");
    reached.retain(|operation| !HARMLESS.contains(operation));
    assert_eq!(reached, BTreeSet::new());
}

#[tokio::test]
async fn our_own_deletions_need_their_verb() {
    let gateway = Gateway::start().await;
    for (path, status) in [
        // This is also what is left of removing the connection `messages` from the group `.`.
        ("groups/connections/messages", 405),
        ("groups/g/messages", 405),
        ("subscriptions/jobs", 405),
        ("producers/billing", 404),
    ] {
        expect(&gateway, "DELETE", path, status).await;
    }
    for path in [
        "groups/connections/:deleteHistory",
        "subscriptions/connections/:deleteSubscription",
        "producers/connections/:removeProducer",
    ] {
        expect(&gateway, "POST", path, 204).await;
    }
}
