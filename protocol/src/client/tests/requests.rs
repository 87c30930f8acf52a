//! Requests and their outcomes.

use super::*;

#[test]
fn an_ack_completes_its_request_once() {
    let mut harness = Harness::connected();
    harness.request(join("g", 1));
    harness.request(publish("a", 2));
    harness.expect(&[&sent_join("g", 1), &sent_publish("a", 2)]);
    harness.receive(&success(1));
    harness.receive(&success(2));
    harness.expect(&["1 done", "2 done"]);
    harness.receive(&success(2));
    harness.receive(&success(99));
    harness.wait_ms(1_000_000);
    harness.expect(&[]);
}

#[test]
fn a_duplicate_error_counts_as_success() {
    let mut harness = Harness::connected();
    harness.request(publish("a", 1));
    harness.receive(&failure(1, "Duplicate"));
    harness.expect(&[&sent_publish("a", 1), "1 duplicate"]);
}

#[test]
fn permanent_errors_are_not_retried() {
    for name in ["Forbidden", "PayloadMismatch", "BadRequest", "Stale"] {
        let mut harness = Harness::connected();
        harness.request(publish("a", 1));
        harness.receive(&failure(1, name));
        harness.expect(&[&sent_publish("a", 1), &format!("1 refused: {name}")]);
        harness.wait_ms(1_000_000);
        harness.expect(&[]);
    }
}

#[test]
fn an_error_with_an_unknown_name_is_not_retried() {
    let mut harness = Harness::connected();
    harness.request(publish("a", 1));
    harness.receive(&failure(1, "FromANewerGateway"));
    harness.expect(&[&sent_publish("a", 1), "1 refused: Other"]);
    harness.wait_ms(1_000_000);
    harness.expect(&[]);
}

#[test]
fn a_request_whose_ack_id_is_already_used_may_have_happened_and_is_not_retried() {
    let mut harness = Harness::connected();
    harness.request(publish("a", 1));
    harness.receive(&failure(1, "AlreadyUsed"));
    harness.expect(&[&sent_publish("a", 1), "1 refused perhaps: AlreadyUsed"]);
    harness.wait_ms(1_000_000);
    harness.expect(&[]);
}

#[test]
fn a_transient_failure_is_retried_three_times_with_the_same_ack_id() {
    let mut harness = Harness::connected();
    harness.request(publish("a", 7));
    harness.expect(&[&sent_publish("a", 7)]);
    for _ in 0..3 {
        harness.receive(&failure(7, "InternalServerError"));
        harness.wait_ms(999);
        harness.expect(&[]);
        harness.wait_ms(1);
        harness.expect(&[&sent_publish("a", 7)]);
    }
    harness.receive(&failure(7, "InternalServerError"));
    harness.expect(&["7 refused: InternalServerError"]);
}

#[test]
fn failed_requests_are_sent_again_together_and_a_new_one_waits_for_them() {
    let mut harness = Harness::connected();
    harness.request(publish("a", 1));
    harness.request(publish("b", 2));
    harness.receive(&failure(1, "InternalServerError"));
    harness.wait_ms(500);
    harness.receive(&failure(2, "InternalServerError"));
    harness.request(publish("c", 3));
    harness.expect(&[&sent_publish("a", 1), &sent_publish("b", 2)]);
    harness.wait_ms(500);
    harness.expect(&[
        &sent_publish("a", 1),
        &sent_publish("b", 2),
        &sent_publish("c", 3),
    ]);
}

#[test]
fn an_unacknowledged_request_is_resent_with_the_same_ack_id() {
    let mut harness = Harness::connected();
    harness.request(publish("a", 7));
    harness.expect(&[&sent_publish("a", 7)]);
    harness.wait_ms(29_999);
    harness.expect(&[]);
    harness.wait_ms(1);
    harness.expect(&[&sent_publish("a", 7)]);
    harness.receive(&failure(7, "Duplicate"));
    harness.expect(&["7 duplicate"]);
}

#[test]
fn a_request_that_is_never_acknowledged_has_an_unknown_outcome() {
    let mut harness = Harness::connected();
    harness.request(publish("a", 7));
    harness.wait_ms(119_999);
    harness.expect(&[
        &sent_publish("a", 7),
        &sent_publish("a", 7),
        &sent_publish("a", 7),
        &sent_publish("a", 7),
    ]);
    harness.wait_ms(1);
    harness.expect(&["7 unknown"]);
}

#[test]
fn without_an_ack_timeout_a_request_waits_indefinitely() {
    let mut harness = Harness::connected_with(ClientSettings {
        ack_timeout_ms: None,
        ..no_keepalive()
    });
    harness.request(publish("a", 7));
    harness.wait_ms(100_000_000);
    harness.receive(&success(7));
    harness.expect(&[&sent_publish("a", 7), "7 done"]);
}

#[test]
fn a_recovery_resends_pending_requests_in_the_original_order() {
    let mut harness = Harness::connected();
    harness.request(join("g", 9));
    harness.request(publish("a", 4));
    harness.request(publish("b", 8));
    harness.request(publish("c", 1));
    harness.receive(&success(4));
    harness.receive(&failure(9, "InternalServerError"));
    harness.expect(&[
        &sent_join("g", 9),
        &sent_publish("a", 4),
        &sent_publish("b", 8),
        &sent_publish("c", 1),
        "4 done",
    ]);
    harness.drop_socket();
    harness.request(publish("d", 2));
    harness.expect(&["connect to recover c1 with token-c1"]);
    harness.open();
    harness.expect(&[
        "recovered",
        &sent_join("g", 9),
        &sent_publish("b", 8),
        &sent_publish("c", 1),
        &sent_publish("d", 2),
    ]);
    for ack_id in [9, 8, 1, 2] {
        harness.receive(&failure(ack_id, "Duplicate"));
    }
    harness.expect(&["9 duplicate", "8 duplicate", "1 duplicate", "2 duplicate"]);
    harness.wait_ms(1_000_000);
    harness.expect(&[]);
}

#[test]
fn nothing_is_sent_again_while_there_is_no_socket() {
    let mut harness = Harness::connected();
    harness.request(publish("a", 1));
    harness.expect(&[&sent_publish("a", 1)]);
    harness.drop_socket();
    harness.wait_ms(9_000);
    harness.expect(&["connect to recover c1 with token-c1"]);
    harness.open();
    harness.expect(&["recovered", &sent_publish("a", 1)]);
    harness.wait_ms(29_999);
    harness.expect(&[]);
}

#[test]
fn the_first_ack_of_a_resent_request_completes_it_and_the_second_is_ignored() {
    let mut harness = Harness::connected();
    harness.request(publish("a", 1));
    harness.drop_and_resume_silently();
    harness.receive(&success(1));
    harness.receive(&failure(1, "Duplicate"));
    harness.expect(&["1 done"]);
}

#[test]
fn a_resent_request_that_is_refused_may_still_have_been_executed() {
    let mut harness = Harness::connected();
    harness.request(publish("a", 1));
    harness.drop_and_resume_silently();
    harness.receive(&failure(1, "Forbidden"));
    harness.expect(&["1 refused perhaps: Forbidden"]);
}

#[test]
fn requests_resent_on_a_refused_resume_have_an_unknown_outcome() {
    let mut harness = Harness::connected();
    harness.wait_ms(5_000);
    harness.request(publish("sent", 1));
    harness.request(publish("failed", 2));
    harness.receive(&failure(2, "InternalServerError"));
    harness.expect(&[&sent_publish("sent", 1), &sent_publish("failed", 2)]);
    harness.drop_socket();
    harness.request(publish("waiting", 3));
    harness.expect(&["connect to recover c1 with token-c1"]);
    harness.fail_connect();
    harness.wait_ms(1_000);
    harness.expect(&["connect to recover c1 with token-c1"]);
    harness.open_and_refuse();
    harness.expect(&["1 unknown", "2 unknown", "3 unknown", "lost c1", "connect"]);
}

#[test]
fn unexecuted_requests_are_sent_in_the_new_session() {
    let mut harness = Harness::connected();
    harness.wait_ms(5_000);
    harness.request(publish("sent", 1));
    harness.request(publish("failed", 2));
    harness.receive(&failure(2, "InternalServerError"));
    harness.expect(&[&sent_publish("sent", 1), &sent_publish("failed", 2)]);
    harness.close_with(1008);
    harness.request(publish("waiting", 3));
    harness.expect(&["1 unknown", "lost c1", "connect"]);
    harness.open();
    harness.expect(&[]);
    harness.receive(&connected("c2"));
    harness.expect(&[
        "connected c2",
        &sent_publish("failed", 2),
        &sent_publish("waiting", 3),
    ]);
}

#[test]
fn resend_to_new_session_resends_unacknowledged_requests_up_to_the_retry_limit() {
    let settings = ClientSettings {
        resend_to_new_session: true,
        request_retries_max: 2,
        ..no_keepalive()
    };
    let mut harness = Harness::connected_with(settings);
    harness.request(publish("a", 1));
    harness.expect(&[&sent_publish("a", 1)]);
    for session in ["c2", "c3"] {
        harness.wait_ms(5_000);
        harness.close_with(1008);
        harness.open_after_session_loss();
        harness.receive(&connected(session));
        harness.expect(&[&format!("connected {session}"), &sent_publish("a", 1)]);
    }
    harness.wait_ms(5_000);
    harness.close_with(1008);
    harness.expect(&["1 unknown", "lost c3", "connect"]);
}

#[test]
fn requests_wait_for_the_connected_message_unless_configured_otherwise() {
    let mut harness = Harness::new(no_keepalive());
    harness.request(publish("a", 1));
    harness.input(Input::Start);
    harness.open_first_socket();
    harness.expect(&["connect"]);
    harness.receive(&connected("c1"));
    harness.expect(&["connected c1", &sent_publish("a", 1)]);

    let mut harness = Harness::new(ClientSettings {
        requests_before_connected: true,
        ..no_keepalive()
    });
    harness.request(publish("a", 1));
    harness.input(Input::Start);
    harness.open_first_socket();
    harness.request(publish("b", 2));
    harness.expect(&["connect", &sent_publish("a", 1), &sent_publish("b", 2)]);
    harness.receive(&connected("c1"));
    harness.expect(&["connected c1"]);
    harness.receive(&success(1));
    harness.expect(&["1 done"]);
}

#[test]
fn requests_sent_before_connected_have_an_unknown_outcome_if_the_socket_is_lost() {
    let mut harness = Harness::new(ClientSettings {
        requests_before_connected: true,
        ..no_keepalive()
    });
    harness.request(publish("a", 1));
    harness.input(Input::Start);
    harness.open_first_socket();
    harness.drop_socket();
    harness.expect(&["connect", &sent_publish("a", 1), "1 unknown"]);
    harness.wait_ms(1_000);
    harness.expect(&["connect"]);
}

#[test]
fn a_request_without_an_ack_id_is_sent_now_or_not_at_all() {
    let mut harness = Harness::new(no_keepalive());
    assert_eq!(
        harness.try_request(publish("a", None)),
        Err(RequestError::NotConnected)
    );
    let mut harness = Harness::connected();
    harness.request(publish("a", None));
    harness.expect(&[r#"send {"type":"sendToGroup","group":"g","dataType":"text","data":"a"}"#]);
    harness.drop_socket();
    assert_eq!(
        harness.try_request(publish("b", None)),
        Err(RequestError::NotConnected)
    );
    harness.expect(&["connect to recover c1 with token-c1"]);
    harness.open();
    harness.expect(&["recovered"]);
}

#[test]
fn pending_requests_are_limited_by_count() {
    let mut harness = Harness::connected_with(ClientSettings {
        pending_requests_max: 2,
        ..no_keepalive()
    });
    harness.request(publish("a", 1));
    harness.request(publish("b", 2));
    assert_eq!(
        harness.try_request(publish("c", 3)),
        Err(RequestError::TooManyPending)
    );
    harness.receive(&success(1));
    harness.request(publish("c", 3));
    harness.expect(&[
        &sent_publish("a", 1),
        &sent_publish("b", 2),
        "1 done",
        &sent_publish("c", 3),
    ]);
}

#[test]
fn pending_requests_are_limited_by_bytes() {
    let bytes = sent_publish("a", 1).len() - "send ".len();
    let mut harness = Harness::connected_with(ClientSettings {
        pending_bytes_max: 2 * bytes,
        ..no_keepalive()
    });
    assert_eq!(
        harness.try_request(publish(&"a".repeat(bytes + 2), 1)),
        Err(RequestError::TooManyPending)
    );
    harness.request(publish("a", 1));
    harness.request(publish("b", 2));
    assert_eq!(
        harness.try_request(publish("", 3)),
        Err(RequestError::TooManyPending)
    );
    harness.receive(&success(1));
    harness.request(publish("c", 3));
    assert_eq!(harness.client.pending_requests(), 2);
}

#[test]
fn an_ack_id_cannot_be_reused_while_its_request_is_pending() {
    let mut harness = Harness::connected();
    harness.request(publish("a", 1));
    assert_eq!(
        harness.try_request(publish("b", 1)),
        Err(RequestError::AckIdPending)
    );
    harness.receive(&success(1));
    harness.request(publish("b", 1));
    harness.expect(&[&sent_publish("a", 1), "1 done", &sent_publish("b", 1)]);
}

#[test]
fn allocated_ack_ids_continue_across_sessions_and_skip_caller_chosen_ids() {
    let mut harness = Harness::connected();
    assert_eq!(harness.client.allocate_ack_id(), 1);
    assert_eq!(harness.client.allocate_ack_id(), 2);
    harness.close_with(1008);
    assert_eq!(harness.client.allocate_ack_id(), 3);
    harness.request(publish("a", 10));
    harness.request(publish("a", 5));
    assert_eq!(harness.client.allocate_ack_id(), 11);
    harness.request(publish("a", u64::MAX));
    assert_eq!(harness.client.allocate_ack_id(), 12);
}

#[test]
fn stopping_gives_every_request_its_outcome() {
    let mut harness = Harness::connected();
    harness.request(publish("sent", 1));
    harness.drop_socket();
    harness.request(publish("waiting", 2));
    harness.expect(&[
        &sent_publish("sent", 1),
        "connect to recover c1 with token-c1",
    ]);
    harness.input(Input::Stop);
    harness.expect(&["close 1000", "1 unknown", "2 notexecuted", "lost c1"]);
    assert_eq!(harness.client.pending_requests(), 0);
}

#[test]
fn a_new_session_joins_the_groups_again_before_anything_else() {
    let mut harness = Harness::connected();
    for (ack_id, name) in (1..).zip(["x", "g", "left", "refused"]) {
        harness.request(join(name, ack_id));
        harness.receive(&if name == "refused" {
            failure(ack_id, "Forbidden")
        } else {
            success(ack_id)
        });
    }
    harness.request(leave("left", 5));
    harness.receive(&success(5));
    harness.wait_ms(5_000);
    harness.close_with(1008);
    harness.request(publish("a", 6));
    harness.open_after_session_loss();
    harness.receive(&connected("c2"));
    harness.expect(&[
        "connected c2",
        &sent_join("g", 7),
        &sent_join("x", 8),
        &sent_publish("a", 6),
    ]);
    harness.receive(&success(7));
    harness.receive(&failure(8, "Forbidden"));
    harness.receive(&success(6));
    harness.expect(&["not rejoined x: Forbidden", "6 done"]);
    harness.wait_ms(5_000);
    harness.close_with(1008);
    harness.open_after_session_loss();
    harness.receive(&connected("c3"));
    harness.expect(&["connected c3", &sent_join("g", 9)]);
}

#[test]
fn a_recovery_does_not_rejoin_groups() {
    let mut harness = Harness::connected();
    harness.request(join("g", 1));
    harness.receive(&success(1));
    harness.drop_and_resume_silently();
    harness.expect(&[]);
}

#[test]
fn a_group_that_was_being_left_when_the_session_was_lost_is_not_joined_again() {
    let mut harness = Harness::connected();
    harness.request(join("g", 1));
    harness.receive(&success(1));
    harness.request(leave("g", 2));
    harness.wait_ms(5_000);
    harness.close_with(1008);
    harness.open_after_session_loss();
    harness.receive(&connected("c2"));
    harness.expect(&["connected c2"]);
}

#[test]
fn a_client_that_does_not_rejoin_remembers_no_groups() {
    let settings = ClientSettings {
        auto_rejoin: false,
        rejoin_groups_max: 0,
        ..no_keepalive()
    };
    let mut harness = Harness::connected_with(settings);
    harness.request(join("g", 1));
    harness.receive(&success(1));
    harness.wait_ms(5_000);
    harness.close_with(1008);
    harness.open_after_session_loss();
    harness.receive(&connected("c2"));
    harness.expect(&["connected c2"]);
}

#[test]
fn groups_that_are_being_joined_count_as_groups_to_rejoin() {
    let mut harness = Harness::connected_with(ClientSettings {
        rejoin_groups_max: 2,
        ..no_keepalive()
    });
    harness.request(join("a", 1));
    harness.request(join("b", 2));
    assert_eq!(
        harness.try_request(join("c", 3)),
        Err(RequestError::TooManyGroups)
    );
    harness.request(join("b", 4));
    harness.receive(&success(1));
    assert_eq!(
        harness.try_request(join("c", 5)),
        Err(RequestError::TooManyGroups)
    );
}

#[test]
fn the_number_of_groups_to_rejoin_is_limited() {
    let mut harness = Harness::connected_with(ClientSettings {
        rejoin_groups_max: 1,
        ..no_keepalive()
    });
    harness.request(join("a", 1));
    harness.receive(&success(1));
    assert_eq!(
        harness.try_request(join("b", 2)),
        Err(RequestError::TooManyGroups)
    );
    harness.request(join("a", 3));
    harness.receive(&success(3));
    harness.request(leave("a", 4));
    harness.receive(&success(4));
    harness.request(join("b", 5));
}

impl Harness {
    fn open_first_socket(&mut self) {
        self.drain();
        self.open();
    }

    /// Discards pending outputs, and opens the next socket after a lost session.
    fn open_after_session_loss(&mut self) {
        self.drain();
        self.outputs.clear();
        self.open();
    }

    fn open_and_refuse(&mut self) {
        self.open();
        self.drain();
        self.outputs.clear();
        self.close_with(1008);
    }

    fn drop_and_resume_silently(&mut self) {
        self.drop_socket();
        self.drain();
        self.open();
        self.drain();
        self.outputs.clear();
    }
}

#[test]
fn ack_timeouts_do_not_fire_without_a_socket() {
    let mut harness = Harness::connected();
    harness.request(publish("a", 7));
    harness.wait_ms(119_999);
    harness.expect(&[sent_publish("a", 7).as_str(); 4]);
    harness.drop_socket();
    harness.wait_ms(10);
    harness.expect(&["connect to recover c1 with token-c1"]);
}

#[test]
fn official_sdk_presets_send_requests_before_the_connected_message() {
    for settings in [
        ClientSettings::like_javascript(),
        ClientSettings::like_python(),
    ] {
        let mut harness = Harness::new(settings);
        harness.request(publish("a", 1));
        harness.input(Input::Start);
        harness.open_first_socket();
        harness.expect(&["connect", &sent_publish("a", 1)]);
    }
}

#[test]
fn the_javascript_preset_has_no_ack_timeout_and_stops_without_a_close_code() {
    let settings = ClientSettings {
        ping_interval_ms: None,
        idle_timeout_ms: None,
        ..ClientSettings::like_javascript()
    };
    let mut harness = Harness::connected_with(settings);
    harness.request(publish("a", 7));
    harness.wait_ms(1_000_000);
    harness.receive(&success(7));
    harness.input(Input::Stop);
    harness.expect(&[&sent_publish("a", 7), "7 done", "close", "lost c1"]);
}
