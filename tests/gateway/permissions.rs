//! Roles: who may join and publish.

use crate::support::*;

const JOIN: &str = "webpubsub.joinLeaveGroup";
const SEND: &str = "webpubsub.sendToGroup";

/// Returns `true` if a session with `role` may publish to `group`.
async fn may_send(gateway: &Gateway, role: &str, group: &str) -> bool {
    let mut socket = gateway.session(JSON, &Token::bare().role(role)).await;
    let ack = socket.request_ack(publish(group, 1, "x")).await;
    assert!(
        ack["success"] == true || ack["error"]["name"] == "Forbidden",
        "{ack}"
    );
    ack["success"] == true
}

#[tokio::test]
async fn singular_roles_are_literal_and_plural_roles_are_patterns() {
    let gateway = Gateway::start().await;
    for (role, group, expected) in [
        ("webpubsub.sendToGroup", "anything", true),
        ("webpubsub.sendToGroup.a", "a", true),
        ("webpubsub.sendToGroup.a", "A", false),
        ("webpubsub.sendToGroup.a.b.c", "a.b.c", true),
        ("webpubsub.sendToGroup.a", "a.b", false),
        ("webpubsub.sendToGroup.?", "x", false),
        ("webpubsub.sendToGroup.?", "?", true),
        ("webpubsub.sendToGroups.a?c", "abc", true),
        ("webpubsub.sendToGroups.a?c", "a.c", false),
        ("webpubsub.sendToGroups.a?c", "ac", false),
        ("webpubsub.sendToGroups.*", "", false),
        ("webpubsub.sendToGroups.**", "a.b.c", true),
        ("webpubsub.sendToGroups.a.**", "a.b.c", true),
        ("webpubsub.sendToGroups.a.**", "b.a.c", false),
        (r"webpubsub.sendToGroups.a\*", "a*", true),
        (r"webpubsub.sendToGroups.a\*", "ab", false),
        (r"webpubsub.sendToGroups.a\b", "ab", false),
        ("webpubsub.SendToGroup", "a", false),
        ("webpubsub.joinLeaveGroup", "a", false),
    ] {
        if !group.is_empty() {
            assert_eq!(
                may_send(&gateway, role, group).await,
                expected,
                "{role}, {group}"
            );
        }
    }
}

#[tokio::test]
async fn joining_and_leaving_need_the_same_role_and_publishing_another() {
    let gateway = Gateway::start().await;
    let mut joiner = gateway
        .session(RELIABLE, &Token::bare().role(&format!("{JOIN}.g")))
        .await;
    joiner.request_ok(join("g", 1)).await;
    joiner.request_ok(leave("g", 2)).await;
    joiner.request_refused(join("h", 3), "Forbidden").await;
    joiner.request_refused(leave("h", 4), "Forbidden").await;
    joiner
        .request_refused(publish("g", 5, "x"), "Forbidden")
        .await;
    let mut sender = gateway
        .session(RELIABLE, &Token::bare().role(&format!("{SEND}.g")))
        .await;
    sender.request_ok(publish("g", 1, "x")).await;
    sender.request_refused(join("g", 2), "Forbidden").await;
    sender.request_refused(leave("g", 3), "Forbidden").await;
}

#[tokio::test]
async fn a_refused_leave_leaves_the_membership_as_it_was() {
    let gateway = Gateway::start().await;
    let mut reader = gateway.session(RELIABLE, &Token::bare().group("g")).await;
    reader.request_refused(leave("g", 1), "Forbidden").await;
    let mut writer = gateway.reliable("w").await;
    writer.request_ok(publish("g", 1, "hi")).await;
    reader.expect(message(1, "g", "w", "hi")).await;
}

#[tokio::test]
async fn roles_survive_a_recovery() {
    let gateway = Gateway::start().await;
    let token = Token::bare()
        .role(&format!("{JOIN}.g"))
        .role("webpubsub.sendToGroups.a.*");
    let socket = gateway.session(RELIABLE, &token).await;
    let identity = socket.identity();
    socket.cut();
    let mut socket = gateway.recover(&identity).await;
    socket.request_ok(join("g", 1)).await;
    socket.request_ok(publish("a.b", 2, "x")).await;
    socket.request_refused(join("h", 3), "Forbidden").await;
    socket
        .request_refused(publish("b", 4, "x"), "Forbidden")
        .await;
}
