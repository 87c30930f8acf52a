//! Positions whose following messages are gone. They are refused, and never answered with a silent gap.

use std::time::Duration;

use super::*;

with_history!(a_position_older_than_what_is_kept_is_compacted, too_old);

async fn too_old(deployment: &mut Deployment) {
    let brief = publish_numbers(deployment, "brief", 0..2).await;
    let positions = publish_numbers(deployment, "short", 0..6).await;
    for _ in 0..2 {
        expect_refused(deployment, "short", &positions[1], "Compacted").await;
        expect_rewound(deployment, "short", &positions[2], 3..6, true).await;
        deployment.site.crash().await;
    }
    expect_rewound(deployment, "short", "5", 3..6, true).await;
    expect_rewound(deployment, "short", "1h", 3..6, false).await;

    // Each refusal names the position from which everything that is kept can be had.
    let token = Token::user("late");
    let mut client = deployment.open(&token).await;
    let oldest = position(&client.request(rewind("short", 1, &positions[0])).await);
    expect_rewound(deployment, "short", &oldest, 3..6, true).await;
    let id = client.connected["connectionId"].as_str().unwrap();
    let path = format!("groups/short/connections/{id}?rewind={}", positions[0]);
    let refusal = deployment
        .rest("PUT", &path, |request| request)
        .await
        .json();
    assert_eq!(
        [&refusal["code"], &refusal["first"]],
        ["Error.History.Compacted", &oldest]
    );

    let (epoch, _) = oldest.split_once('.').unwrap();
    expect_refused(
        deployment,
        "short",
        &format!("{epoch}.999999999"),
        "Compacted",
    )
    .await;

    // The group remembers that it had messages, after all have expired.
    tokio::time::sleep(Duration::from_millis(1100)).await;
    expect_refused(deployment, "brief", &brief[0], "Compacted").await;
    expect_rewound(deployment, "brief", &brief[1], 0..0, true).await;
    expect_rewound(deployment, "brief", "5", 0..0, true).await;
}

with_history!(a_position_of_a_wiped_store_is_compacted, wiped);

async fn wiped(deployment: &mut Deployment) {
    let positions = publish_numbers(deployment, "room.1", 0..3).await;
    deployment.site.wipe().await;
    // The new log gets longer than the old one, so that it has the old revisions too.
    publish_numbers(deployment, "room.1", 100..130).await;
    expect_refused(deployment, "room.1", &positions[1], "Compacted").await;
    expect_rewound(deployment, "room.1", "1h", 100..130, true).await;
}

#[tokio::test]
async fn a_position_from_before_the_restore_of_a_backup_is_compacted() {
    Deployment::run_with(
        Store::Disk,
        "hubs_max = 2\nhistory = [{ groups = '**' }]",
        async |deployment| {
            let saved = publish_numbers(deployment, "g", 0..3).await;
            let backup = deployment.site.back_up();
            let lost = publish_numbers(deployment, "g", 100..103).await;
            deployment.site.restore(&backup).await;
            publish_numbers(deployment, "g", 3..30).await;
            for position in [&saved[2], &lost[1]] {
                expect_refused(deployment, "g", position, "Compacted").await;
            }
            expect_rewound(deployment, "g", "50", 0..30, true).await;
        },
    )
    .await;
}

#[tokio::test]
async fn the_byte_limit_of_the_hub_makes_a_rewind_incomplete() {
    let settings = "hubs_max = 2\nhistory_bytes_max = 1048576\nhistory = [{ groups = '**' }]";
    Deployment::run_with(Store::Memory, settings, async |deployment| {
        let others = publish_numbers(deployment, "other", 0..3).await;
        let mut publisher = deployment.open(&Token::user("publisher")).await;
        for ack_id in 0..3 {
            publisher
                .expect(publish("g", ack_id, &"x".repeat(600_000)), "ok")
                .await;
        }
        publish_numbers(deployment, "g", 3..5).await;
        publisher
            .expect(publish("large", 3, &"x".repeat(500_000)), "ok")
            .await;
        expect_refused(deployment, "g", &others[1], "Compacted").await;
        expect_rewound(deployment, "other", "5", 0..3, true).await;
        expect_rewound(deployment, "g", "5", 3..5, false).await;
        expect_rewound(deployment, "g", "2", 3..5, true).await;
    })
    .await;
}
