//! The parameters `oncewire_sequence` and `oncewire_received` of a resume.

use super::deployment::Deployment;
use crate::support::*;

async fn resume_with_parameters(deployment: &mut Deployment) {
    let mut ann = deployment.open(&Token::user("ann").group("g")).await;
    for (ack_id, text) in [(1, "a"), (2, "b"), (3, "c")] {
        ann.send(publish("g", ack_id, text)).await;
    }
    for text in ["a", "b", "c"] {
        assert_eq!(ann.message().await["data"], text);
    }
    let ann = ann.cut();
    deployment.site.crash().await;

    for invalid in [
        ("oncewire_sequence", "-1"),
        ("oncewire_received", "1.5"),
        ("oncewire_removals", "4294967296"),
    ] {
        assert!(
            matches!(
                deployment.resume_with(&ann, &[invalid]).await,
                Err(Refused(400))
            ),
            "{invalid:?}"
        );
    }
    let query = [("oncewire_sequence", "2"), ("oncewire_received", "3")];
    let mut ann = deployment.resume_with(&ann, &query).await.unwrap();
    assert_eq!(ann.message().await["data"], "c");
    ann.send(publish("g", 4, "d")).await;
    let message = ann.message().await;
    assert_eq!(
        (message["data"].as_str(), message["sequenceId"].as_u64()),
        (Some("d"), Some(4))
    );

    let ann = ann.cut();
    deployment
        .resume_with(&ann, &[("oncewire_sequence", "5")])
        .await
        .unwrap()
        .expect_close(1008)
        .await;
}

on_every_store!(
    a_resume_acknowledges_and_reveals_a_rollback,
    resume_with_parameters
);
