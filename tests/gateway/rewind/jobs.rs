//! Rewinds from the positions of jobs.

use super::*;
use crate::gateway::exactly_once::workers::{create, settle, subscribe, worker_token};

/// Returns the numbers that a new session gets in a rewind of `in` from `position`.
async fn numbers_after(deployment: &Deployment, position: &str) -> Vec<u64> {
    let mut reader = deployment.open(&Token::user("reader")).await;
    reader.expect(rewind("in", 1, position), "ok").await;
    numbers(&mut reader).await
}

async fn rewind_from_jobs(deployment: &mut Deployment) {
    create(deployment, json!({})).await;
    let messages = [("in", "0"), ("other", "9"), ("in", "1"), ("in", "2")]
        .map(|(group, text)| json!({"group": group, "dataType": "text", "data": text}));
    let mut publisher = deployment.open(&Token::user("publisher")).await;
    let transaction = json!({"type": "transaction", "ackId": 1, "messages": messages});
    publisher.expect(transaction, "ok").await;
    let text = |request: HttpRequest| request.header("content-type", "text/plain").body("3");
    let sent = deployment.rest("POST", "groups/in/:send", text).await;
    assert_eq!(sent.status, 202);

    let mut worker = deployment.open(&worker_token()).await;
    worker.expect(subscribe(1, 4), "ok").await;
    let mut jobs = Vec::new();
    for _ in 0..4 {
        jobs.push(worker.message().await);
    }
    let identity = worker.cut();
    deployment.site.crash().await;
    let mut worker = deployment.resume(&identity).await;
    for job in &jobs {
        assert_eq!(worker.message().await["delivery"], job["delivery"]);
        let later = numbers_after(deployment, &position(&job["delivery"])).await;
        assert_eq!(later, Vec::from_iter(number_in(job) + 1..4));
    }

    worker.expect(settle(2, &jobs[0], "deadLetter"), "ok").await;
    let path = "subscriptions/jobs/:replay";
    let replay = deployment.rest("POST", path, |request| request).await;
    assert_eq!(replay.json()["replayed"], 1);
    worker.expect(subscribe(3, 4), "ok").await;
    let replayed = worker.message().await;
    assert_eq!(number_in(&replayed), 0);
    assert_eq!(replayed["delivery"]["position"], Value::Null);
}

crate::gateway::exactly_once::on_every_store!(
    a_rewind_from_a_job_brings_the_later_messages_unless_it_was_replayed,
    rewind_from_jobs,
    "history = [{ groups = 'in' }]"
);
