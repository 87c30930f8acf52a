mod deflation;
mod model;
mod observers;
mod slow_links;
mod values;

use bytes::BytesMut;

use super::replies::Reply;
use super::*;
use crate::log::{MessageRef, Time};
use crate::session::limits::IDLE_CAPACITY_MAX;
use crate::session::testing::{
    WakeCounter, drain, expiring_message, read_frames, read_until_idle, shared_message,
};
use crate::wire::{AckError, Close, ConnectionId, Downstream, ErrorName, Metadata};

const NOW: Time = Time(1_000);

const LIMITS: OutboxLimits = OutboxLimits {
    messages_max: 3,
    bytes_max: 10,
};
const REQUEST_LIMITS: RequestLimits = RequestLimits {
    requests_max: 3,
    request_bytes_max: 100,
    reply_bytes_max: 3 * size_of::<Reply>(),
};

/// With its lock and reference counts, it then fits in an allocation of 448 bytes.
#[test]
fn an_idle_outbox_is_small() {
    assert!(size_of::<Outbox>() <= 424, "{}", size_of::<Outbox>());
}

#[test]
fn redelivery_repeats_ids_and_bytes_in_order() {
    let mut outbox = reliable_outbox();
    let attach_id = outbox.attach();
    deliver(&mut outbox, ["a", "b", "c"]);
    let first = transmit_bytes(&mut outbox, attach_id, NOW);
    assert_eq!(read_frames(&first), ["1 a", "2 b", "3 c"]);
    outbox.detach(attach_id);
    deliver(&mut outbox, ["d"]);
    let attach_id = outbox.attach();
    let replay = transmit_bytes(&mut outbox, attach_id, NOW);
    assert_eq!(replay[..first.len()], first[..]);
    assert_eq!(read_frames(&replay), ["1 a", "2 b", "3 c", "4 d"]);
}

#[test]
fn a_resume_replays_unacknowledged_messages_before_new_ones() {
    let mut outbox = reliable_outbox();
    let attach_id = outbox.attach();
    deliver(&mut outbox, ["m"; 10]);
    assert_eq!(read_until_idle(&mut outbox, attach_id, NOW).len(), 10);
    outbox.sequence_ack(attach_id, 4);
    outbox.detach(attach_id);
    deliver(&mut outbox, ["n"; 3]);
    let attach_id = outbox.attach();
    let replayed = [
        "5 m", "6 m", "7 m", "8 m", "9 m", "10 m", "11 n", "12 n", "13 n",
    ];
    assert_eq!(read_until_idle(&mut outbox, attach_id, NOW), replayed);
    deliver(&mut outbox, ["live"]);
    assert_eq!(read_until_idle(&mut outbox, attach_id, NOW), ["14 live"]);
}

#[test]
fn a_zero_or_old_ack_frees_nothing_and_a_future_ack_frees_everything() {
    let mut outbox = reliable_outbox();
    let attach_id = outbox.attach();
    deliver(&mut outbox, ["a", "b", "c"]);
    outbox.sequence_ack(attach_id, 0);
    assert_eq!(outbox.message_count(), 3);
    outbox.sequence_ack(attach_id, 2);
    outbox.sequence_ack(attach_id, 1);
    outbox.sequence_ack(attach_id, 2);
    assert_eq!(outbox.message_count(), 1);
    outbox.sequence_ack(attach_id, u64::MAX);
    assert_eq!((outbox.message_count(), outbox.content_bytes()), (0, 0));
    deliver(&mut outbox, ["d"]);
    assert_eq!(outbox.message_count(), 1);
    assert_eq!(read_until_idle(&mut outbox, attach_id, NOW), ["4 d"]);
}

#[test]
fn an_ack_during_a_replay_skips_the_acknowledged_messages() {
    let mut outbox = reliable_outbox();
    let attach_id = outbox.attach();
    deliver(&mut outbox, ["a", "b", "c", "d"]);
    assert_eq!(transmit_once(&mut outbox, attach_id, 1), ["1 a"]);
    outbox.sequence_ack(attach_id, 3);
    assert_eq!(read_until_idle(&mut outbox, attach_id, NOW), ["4 d"]);
}

#[test]
fn the_outbox_may_reach_its_limits_but_not_exceed_them() {
    let mut outbox = Outbox::new(Subprotocol::JsonReliable, LIMITS, REQUEST_LIMITS);
    deliver(&mut outbox, ["1", "2", "3"]);
    assert!(!outbox.is_over_limits());
    deliver(&mut outbox, [""]);
    assert!(outbox.is_over_limits());

    let mut outbox = Outbox::new(Subprotocol::JsonReliable, LIMITS, REQUEST_LIMITS);
    deliver(&mut outbox, ["1234", "567890"]);
    assert!(!outbox.is_over_limits());
    deliver(&mut outbox, ["1"]);
    assert!(outbox.is_over_limits());
    outbox.acknowledge(1);
    assert!(!outbox.is_over_limits());
}

#[test]
fn metadata_counts_as_content() {
    let mut message = crate::session::testing::text_message("12345");
    message.metadata = Metadata::new([("key", "va")]).unwrap();
    let budget = Arc::new(crate::session::MemoryBudget::new(0));
    let message = SharedMessage::new(MessageRef::default(), message, None, &budget);
    let mut outbox = reliable_outbox();
    let _ = outbox.deliver(&message);
    assert_eq!(outbox.content_bytes(), 10);
}

#[test]
fn an_ack_follows_the_messages_delivered_before_it() {
    let mut outbox = reliable_outbox();
    let attach_id = outbox.attach();
    let _ = outbox.reply(ack(1));
    deliver(&mut outbox, ["a", "b"]);
    let _ = outbox.reply(ack(2));
    deliver(&mut outbox, ["c"]);
    let _ = outbox.reply(ack(3));
    let mut received = Vec::new();
    for _ in 0..6 {
        received.extend(transmit_once(&mut outbox, attach_id, 1));
    }
    assert_eq!(received, ["ack 1", "1 a", "2 b", "ack 2", "3 c", "ack 3"]);
}

#[test]
fn an_ack_waits_for_the_whole_replay_before_it() {
    let mut outbox = reliable_outbox();
    let attach_id = outbox.attach();
    deliver(&mut outbox, ["a", "b"]);
    assert_eq!(read_until_idle(&mut outbox, attach_id, NOW), ["1 a", "2 b"]);
    let attach_id = outbox.attach();
    let _ = outbox.reply(ack(1));
    assert_eq!(
        read_until_idle(&mut outbox, attach_id, NOW),
        ["1 a", "2 b", "ack 1"]
    );
}

#[test]
fn an_ack_does_not_wait_for_messages_that_the_client_has_acknowledged() {
    let mut outbox = reliable_outbox();
    let attach_id = outbox.attach();
    deliver(&mut outbox, ["a", "b"]);
    let _ = outbox.reply(ack(1));
    outbox.sequence_ack(attach_id, 2);
    assert_eq!(read_until_idle(&mut outbox, attach_id, NOW), ["ack 1"]);
}

#[test]
fn a_pong_overtakes_queued_messages_but_not_the_connected_message() {
    let mut outbox = reliable_outbox();
    let attach_id = outbox.attach();
    let _ = outbox.pong(attach_id);
    assert_eq!(
        read_until_idle(&mut outbox, attach_id, NOW),
        ["pong"],
        "nothing takes priority after a resume"
    );
    let attach_id = outbox.attach();
    let _ = outbox.reply(connected());
    deliver(&mut outbox, ["a", "b"]);
    let _ = outbox.reply(ack(1));
    let _ = outbox.pong(attach_id);
    let _ = outbox.pong(attach_id);
    assert_eq!(
        read_until_idle(&mut outbox, attach_id, NOW),
        ["connected", "pong", "pong", "1 a", "2 b", "ack 1"]
    );
}

/// A client would drop the rewound message, because it takes everything before the ack for a live message.
#[test]
fn a_pong_during_a_join_does_not_put_its_ack_behind_the_rewind() {
    let mut outbox = reliable_outbox();
    let attach_id = outbox.attach();
    outbox.hold_messages();
    deliver(&mut outbox, ["rewound"]);
    let _ = outbox.pong(attach_id);
    let _ = outbox.reply(ack(1));
    let _ = outbox.end_hold();
    assert_eq!(
        read_until_idle(&mut outbox, attach_id, NOW),
        ["pong", "ack 1", "1 rewound"]
    );
}

#[test]
fn a_pong_between_two_writes_keeps_the_other_items_in_order() {
    let mut outbox = reliable_outbox();
    let attach_id = outbox.attach();
    let _ = outbox.reply(connected());
    deliver(&mut outbox, ["a", "b"]);
    let mut out = BytesMut::new();
    let mut sent = Vec::new();
    outbox.transmit(
        attach_id,
        NOW,
        usize::MAX,
        &mut out,
        &mut sent,
        Waker::noop(),
    );
    let _ = outbox.pong(attach_id);
    outbox.requeue(attach_id, &sent);
    assert_eq!(
        read_until_idle(&mut outbox, attach_id, NOW),
        ["connected", "pong", "1 a", "2 b"]
    );
}

#[test]
fn an_older_socket_changes_nothing_and_is_aborted() {
    let mut outbox = reliable_outbox();
    let old = outbox.attach();
    deliver(&mut outbox, ["a", "b"]);
    let mut out = BytesMut::new();
    let mut sent = Vec::new();
    outbox.transmit(old, NOW, usize::MAX, &mut out, &mut sent, Waker::noop());
    let new = outbox.attach();
    assert!(!outbox.is_current(old) && outbox.is_current(new));
    assert_eq!(read_until_idle(&mut outbox, new, NOW), ["1 a", "2 b"]);
    outbox.requeue(old, &sent);
    outbox.sequence_ack(old, 2);
    assert!(outbox.pong(old).is_none());
    assert!(!outbox.detach(old));
    assert_eq!(
        drain(&mut outbox, old, NOW),
        (vec![], TransmitStatus::Abort)
    );
    assert!(outbox.should_abort_write(old, Waker::noop()));
    assert_eq!(read_until_idle(&mut outbox, new, NOW), Vec::<String>::new());
    assert_eq!(outbox.message_count(), 2);
    outbox.detach(new);
    assert_eq!(
        drain(&mut outbox, new, NOW),
        (vec![], TransmitStatus::Abort)
    );
}

#[test]
fn an_older_socket_does_not_replace_the_new_readers_waker() {
    let mut outbox = Outbox::new(Subprotocol::JsonReliable, LIMITS, REQUEST_LIMITS);
    let old = outbox.attach();
    outbox.add_requests(3, 3);
    let (old_wakes, old_waker) = WakeCounter::new();
    assert!(!outbox.may_read(old, &old_waker));
    let new = outbox.attach();
    assert_eq!(
        old_wakes.count(),
        1,
        "the old writer is woken to notice that it is detached"
    );
    let (new_wakes, new_waker) = WakeCounter::new();
    assert!(!outbox.may_read(new, &new_waker));
    assert!(!outbox.may_read(old, &old_waker));
    outbox.resolve_requests(1, 1);
    assert_eq!((old_wakes.count(), new_wakes.count()), (1, 1));
}

#[test]
fn replies_without_a_socket_are_lost_and_so_are_unwritten_ones() {
    let mut outbox = reliable_outbox();
    assert!(outbox.reply(ack(1)).is_none());
    let attach_id = outbox.attach();
    let _ = outbox.reply(ack(2));
    let _ = outbox.pong(attach_id);
    let attach_id = outbox.attach();
    assert_eq!(
        read_until_idle(&mut outbox, attach_id, NOW),
        Vec::<String>::new()
    );
    assert_eq!(outbox.socket.replies.bytes(), 0);
}

#[test]
fn a_reader_stops_at_each_limit_and_is_woken_below_it() {
    for (requests, bytes) in [(3, 0), (0, 100)] {
        let mut outbox = Outbox::new(Subprotocol::JsonReliable, LIMITS, REQUEST_LIMITS);
        let attach_id = outbox.attach();
        let (wakes, waker) = WakeCounter::new();
        outbox.add_requests(requests - requests.min(1), bytes - bytes.min(1));
        assert!(outbox.may_read(attach_id, &waker));
        outbox.add_requests(requests.min(1), bytes.min(1));
        assert!(!outbox.may_read(attach_id, &waker));
        assert_eq!(wakes.count(), 0);
        outbox.resolve_requests(requests.min(1), bytes.min(1));
        assert_eq!(wakes.count(), 1);
        assert!(outbox.may_read(attach_id, &waker));
    }
}

#[test]
fn a_reader_stops_at_the_reply_limit_until_the_replies_are_written() {
    let mut outbox = Outbox::new(Subprotocol::JsonReliable, LIMITS, REQUEST_LIMITS);
    let attach_id = outbox.attach();
    let (wakes, waker) = WakeCounter::new();
    let _ = outbox.pong(attach_id);
    let _ = outbox.reply(ack(1));
    assert!(outbox.may_read(attach_id, &waker));
    let _ = outbox.pong(attach_id);
    assert!(!outbox.may_read(attach_id, &waker));
    assert_eq!(
        transmit_once(&mut outbox, attach_id, usize::MAX),
        ["pong", "ack 1", "pong"]
    );
    assert_eq!(
        wakes.count(),
        0,
        "not until the next pull confirms the write"
    );
    assert_eq!(
        read_until_idle(&mut outbox, attach_id, NOW),
        Vec::<String>::new()
    );
    assert_eq!(wakes.count(), 1);
    assert!(outbox.may_read(attach_id, &waker));
}

#[test]
fn the_text_of_a_reply_counts_towards_the_reply_limit() {
    let mut outbox = Outbox::new(Subprotocol::JsonReliable, LIMITS, REQUEST_LIMITS);
    let attach_id = outbox.attach();
    let message = "x".repeat(REQUEST_LIMITS.reply_bytes_max);
    let error = AckError {
        name: ErrorName::Forbidden,
        message,
    };
    let _ = outbox.reply(Downstream::Ack {
        ack_id: 1,
        error: Some(error),
        position: None,
    });
    assert!(!outbox.may_read(attach_id, Waker::noop()));
}

#[test]
fn unreliable_messages_have_no_ids_and_are_freed_once_written() {
    let mut outbox = outbox(Subprotocol::Json);
    let attach_id = outbox.attach();
    let a = shared_message("a");
    let b = shared_message("b");
    let _ = outbox.deliver(&a);
    let _ = outbox.deliver(&b);
    assert_eq!(transmit_once(&mut outbox, attach_id, 1), ["a"]);
    assert_eq!(
        outbox.message_count(),
        2,
        "not until the next pull confirms the write"
    );
    outbox.sequence_ack(attach_id, 2);
    assert_eq!(outbox.message_count(), 2, "this client's acks are ignored");
    assert_eq!(transmit_once(&mut outbox, attach_id, 1), ["b"]);
    assert_eq!(
        (
            outbox.message_count(),
            outbox.content_bytes(),
            Arc::strong_count(&a)
        ),
        (1, 1, 1)
    );
    assert_eq!(
        read_until_idle(&mut outbox, attach_id, NOW),
        Vec::<String>::new()
    );
    assert_eq!(
        (
            outbox.message_count(),
            outbox.content_bytes(),
            Arc::strong_count(&b)
        ),
        (0, 0, 1)
    );
}

#[test]
fn unwritten_messages_are_retained_for_an_unreliable_client() {
    let mut outbox = outbox(Subprotocol::Json);
    let attach_id = outbox.attach();
    deliver(&mut outbox, ["a", "b", "c"]);
    let mut out = BytesMut::new();
    let mut sent = Vec::new();
    outbox.transmit(
        attach_id,
        NOW,
        usize::MAX,
        &mut out,
        &mut sent,
        Waker::noop(),
    );
    outbox.requeue(attach_id, &sent[1..]);
    assert_eq!(read_until_idle(&mut outbox, attach_id, NOW), ["b", "c"]);
}

#[test]
fn raw_clients_get_bare_messages_and_no_replies() {
    let mut outbox = outbox(Subprotocol::Raw);
    let attach_id = outbox.attach();
    let _ = outbox.reply(connected());
    let _ = outbox.pong(attach_id);
    deliver(&mut outbox, ["a", ""]);
    let _ = outbox.reply(ack(1));
    assert_eq!(read_until_idle(&mut outbox, attach_id, NOW), ["a", ""]);
}

#[test]
fn an_expired_message_is_skipped_and_freed_and_its_id_is_not_reused() {
    let mut outbox = reliable_outbox();
    let attach_id = outbox.attach();
    let expired = expiring_message("late", NOW);
    let _ = outbox.deliver(&expired);
    let _ = outbox.deliver(&expiring_message("in time", NOW.plus_ms(1)));
    deliver(&mut outbox, ["c"]);
    assert_eq!(
        read_until_idle(&mut outbox, attach_id, NOW),
        ["2 in time", "3 c"]
    );
    assert_eq!(
        (Arc::strong_count(&expired), outbox.content_bytes()),
        (1, 8)
    );

    let attach_id = outbox.attach();
    assert_eq!(
        read_until_idle(&mut outbox, attach_id, NOW.plus_ms(1)),
        ["3 c"],
        "checked again at each transmission"
    );
    assert_eq!(
        (outbox.message_count(), outbox.content_bytes()),
        (1, 1),
        "skipped messages are released"
    );
    deliver(&mut outbox, ["d"]);
    assert_eq!(read_until_idle(&mut outbox, attach_id, NOW), ["4 d"]);
}

#[test]
fn expired_messages_after_an_unacknowledged_one_are_freed_with_it() {
    let mut outbox = reliable_outbox();
    let attach_id = outbox.attach();
    deliver(&mut outbox, ["a"]);
    for _ in 0..3 {
        let _ = outbox.deliver(&expiring_message("late", NOW));
    }
    assert_eq!(read_until_idle(&mut outbox, attach_id, NOW), ["1 a"]);
    outbox.sequence_ack(attach_id, 1);
    assert_eq!(outbox.message_count(), 0);
}

#[test]
fn an_ack_does_not_wait_for_an_expired_message() {
    let mut outbox = reliable_outbox();
    let attach_id = outbox.attach();
    let _ = outbox.deliver(&expiring_message("late", NOW));
    let _ = outbox.reply(ack(1));
    assert_eq!(read_until_idle(&mut outbox, attach_id, NOW), ["ack 1"]);
    assert_eq!((outbox.message_count(), outbox.content_bytes()), (0, 0));
}

#[test]
fn time_to_live_applies_only_to_reliable_clients() {
    let mut outbox = outbox(Subprotocol::Json);
    let attach_id = outbox.attach();
    let _ = outbox.deliver(&expiring_message("late", NOW));
    assert_eq!(read_until_idle(&mut outbox, attach_id, NOW), ["late"]);
}

#[test]
fn a_message_larger_than_the_budget_goes_out_alone() {
    let mut outbox = reliable_outbox();
    let attach_id = outbox.attach();
    let large = "x".repeat(70_000);
    deliver(&mut outbox, ["a", &large, "b"]);
    assert_eq!(transmit_once(&mut outbox, attach_id, 10), ["1 a"]);
    assert_eq!(
        transmit_once(&mut outbox, attach_id, 10),
        [format!("2 {large}")]
    );
    assert_eq!(transmit_once(&mut outbox, attach_id, 10), ["3 b"]);
}

#[test]
fn closing_after_flush_writes_all_queued_items_and_accepts_no_new_reply() {
    let mut outbox = reliable_outbox();
    let attach_id = outbox.attach();
    deliver(&mut outbox, ["a"]);
    let _ = outbox.reply(ack(1));
    let _ = outbox.close(CloseRequest::AfterFlush(Close::GOING_AWAY));
    let _ = outbox.reply(ack(2));
    let _ = outbox.pong(attach_id);
    assert!(!outbox.should_abort_write(attach_id, Waker::noop()));
    let expected = (
        vec!["1 a".to_owned(), "ack 1".to_owned()],
        TransmitStatus::Close(Close::GOING_AWAY),
    );
    assert_eq!(drain(&mut outbox, attach_id, NOW), expected);
    assert_eq!(outbox.message_count(), 1, "the session continues");
}

#[test]
fn nothing_more_is_written_after_an_immediate_close_or_abort() {
    for (closing, progress) in [
        (
            CloseRequest::Now(Close::OUTBOX_FULL),
            TransmitStatus::Close(Close::OUTBOX_FULL),
        ),
        (CloseRequest::Abort, TransmitStatus::Abort),
    ] {
        let mut outbox = reliable_outbox();
        let attach_id = outbox.attach();
        deliver(&mut outbox, ["a"]);
        let _ = outbox.close(closing);
        assert_eq!(drain(&mut outbox, attach_id, NOW), (vec![], progress));
        assert!(outbox.should_abort_write(attach_id, Waker::noop()));
        let _ = outbox.close(CloseRequest::AfterFlush(Close::NORMAL));
        assert_eq!(
            drain(&mut outbox, attach_id, NOW),
            (vec![], progress),
            "the first close request wins"
        );
    }
}

#[test]
fn closing_affects_only_the_attached_socket() {
    let mut outbox = reliable_outbox();
    assert!(outbox.close(CloseRequest::Abort).is_none());
    let attach_id = outbox.attach();
    assert_eq!(
        read_until_idle(&mut outbox, attach_id, NOW),
        Vec::<String>::new()
    );
    let _ = outbox.close(CloseRequest::Abort);
    let attach_id = outbox.attach();
    deliver(&mut outbox, ["a"]);
    assert_eq!(read_until_idle(&mut outbox, attach_id, NOW), ["1 a"]);
}

#[test]
fn an_idle_writer_is_woken_only_by_the_first_event() {
    type Event = fn(&mut Outbox, AttachId) -> Option<Waker>;
    let events: [Event; 4] = [
        |outbox, _| outbox.deliver(&shared_message("a")),
        |outbox, _| outbox.reply(ack(1)),
        |outbox, attach_id| outbox.pong(attach_id),
        |outbox, _| outbox.close(CloseRequest::Abort),
    ];
    for event in events {
        let mut outbox = reliable_outbox();
        let attach_id = outbox.attach();
        assert!(event(&mut outbox, attach_id).is_none(), "nobody waits");
        let attach_id = outbox.attach();
        let _ = drain(&mut outbox, attach_id, NOW);
        assert!(event(&mut outbox, attach_id).is_some());
        assert!(event(&mut outbox, attach_id).is_none(), "already woken");
    }
}

#[test]
fn releasing_a_socket_wakes_its_reader_and_writer() {
    let changes: [fn(&mut Outbox, AttachId); 2] = [
        |outbox, attach_id| assert!(outbox.detach(attach_id)),
        |outbox, _| assert!(outbox.attach() > AttachId(1)),
    ];
    for change in changes {
        let mut outbox = Outbox::new(Subprotocol::JsonReliable, LIMITS, REQUEST_LIMITS);
        let attach_id = outbox.attach();
        let (idle, idle_waker) = WakeCounter::new();
        let (blocked, blocked_waker) = WakeCounter::new();
        let (reader, reader_waker) = WakeCounter::new();
        outbox.transmit(
            attach_id,
            NOW,
            1,
            &mut BytesMut::new(),
            &mut Vec::new(),
            &idle_waker,
        );
        assert!(!outbox.should_abort_write(attach_id, &blocked_waker));
        outbox.add_requests(3, 0);
        assert!(!outbox.may_read(attach_id, &reader_waker));
        change(&mut outbox, attach_id);
        assert_eq!((idle.count(), blocked.count(), reader.count()), (1, 1, 1));
        assert!(outbox.should_abort_write(attach_id, Waker::noop()));
    }
}

#[test]
fn a_blocked_writer_is_woken_when_it_must_abort() {
    for closing in [CloseRequest::Abort, CloseRequest::Now(Close::OUTBOX_FULL)] {
        let mut outbox = reliable_outbox();
        let attach_id = outbox.attach();
        let (wakes, waker) = WakeCounter::new();
        assert!(!outbox.should_abort_write(attach_id, &waker));
        let _ = outbox.close(closing);
        assert_eq!(wakes.count(), 1);
        assert!(outbox.should_abort_write(attach_id, &waker));
    }
}

#[test]
fn a_freed_outbox_stores_nothing_but_still_assigns_ids() {
    let mut outbox = reliable_outbox();
    let attach_id = outbox.attach();
    let before = shared_message("before");
    let after = shared_message("after");
    let _ = outbox.deliver(&before);
    let _ = outbox.reply(ack(1));
    outbox.free();
    for _ in 0..200 {
        let _ = outbox.deliver(&after);
    }
    assert_eq!((outbox.message_count(), outbox.content_bytes()), (0, 0));
    assert!(!outbox.is_over_limits());
    assert_eq!(
        (Arc::strong_count(&before), Arc::strong_count(&after)),
        (1, 1)
    );
    assert_eq!(outbox.ids.last(), 201 + 300, "as if all had been kept");
    assert_eq!(read_until_idle(&mut outbox, attach_id, NOW), ["ack 1"]);
}

#[test]
fn queue_memory_is_released_after_a_burst() {
    let mut outbox = reliable_outbox();
    let attach_id = outbox.attach();
    deliver(&mut outbox, ["m"; 1000]);
    (0..1000).for_each(|n| drop(outbox.reply(ack(n))));
    assert_eq!(read_until_idle(&mut outbox, attach_id, NOW).len(), 2000);
    outbox.sequence_ack(attach_id, u64::MAX);
    assert!(
        outbox.entries.memory_bytes() == 0 && outbox.socket.replies.capacity() <= IDLE_CAPACITY_MAX
    );
}

#[test]
fn members_share_a_burst_until_each_has_acknowledged_all_of_it() {
    let burst = burst_of(["a", "bb", "ccc"]);
    let mut outboxes = [reliable_outbox(), reliable_outbox()];
    for outbox in &mut outboxes {
        let _ = outbox.deliver_burst(&burst);
    }
    let first = Arc::downgrade(&burst.messages()[0]);
    assert_eq!(first.strong_count(), 1, "the outboxes refer to the burst");
    drop(burst);
    let [fast, slow] = &mut outboxes;
    let shared_bytes = slow.usage().bytes;
    fast.acknowledge(3);
    slow.acknowledge(2);
    assert_eq!((slow.message_count(), slow.content_bytes()), (1, 3));
    assert!(
        slow.usage().bytes >= 2 * shared_bytes - 3,
        "the last holder pays for all three messages"
    );
    slow.acknowledge(3);
    assert_eq!(first.strong_count(), 0);
}

#[test]
fn a_publisher_with_its_own_copies_of_a_burst_is_charged_like_any_member() {
    let burst = burst_of(["a", "b"]);
    let mut publisher = reliable_outbox();
    for message in burst.messages() {
        let _ = publisher.deliver(message);
    }
    let mut members = [(); 9].map(|()| reliable_outbox());
    for member in &mut members {
        let _ = member.deliver_burst(&burst);
    }
    drop(burst);
    assert_eq!(publisher.usage().bytes, members[0].usage().bytes);
}

#[test]
fn a_freed_outbox_counts_a_burst_and_keeps_none_of_it() {
    let mut outbox = reliable_outbox();
    outbox.free();
    let burst = burst_of(["a", "b", "c"]);
    assert!(outbox.deliver_burst(&burst).is_none());
    assert_eq!(Arc::strong_count(&burst), 1);
    let counts = outbox.counts();
    assert_eq!((counts.delivered, counts.ended_unacknowledged), (3, 3));
    assert_eq!((outbox.ids.last(), outbox.content_bytes()), (3, 0));
}

fn burst_of<'a>(texts: impl IntoIterator<Item = &'a str>) -> Arc<Burst> {
    let mut burst = Burst::default();
    for text in texts {
        burst.push(shared_message(text));
    }
    burst.share()
}

fn reliable_outbox() -> Outbox {
    outbox(Subprotocol::JsonReliable)
}

pub(super) fn outbox(subprotocol: Subprotocol) -> Outbox {
    let limits = OutboxLimits {
        messages_max: usize::MAX,
        bytes_max: usize::MAX,
    };
    let request_limits = RequestLimits {
        requests_max: usize::MAX,
        request_bytes_max: usize::MAX,
        reply_bytes_max: usize::MAX,
    };
    Outbox::new(subprotocol, limits, request_limits)
}

fn deliver<'a>(outbox: &mut Outbox, payloads: impl IntoIterator<Item = &'a str>) {
    for payload in payloads {
        let _ = outbox.deliver(&shared_message(payload));
    }
}

/// Performs one transmission and returns the summaries of its messages.
fn transmit_once(outbox: &mut Outbox, attach_id: AttachId, budget_bytes: usize) -> Vec<String> {
    let mut out = BytesMut::new();
    outbox.transmit(
        attach_id,
        NOW,
        budget_bytes,
        &mut out,
        &mut Vec::new(),
        Waker::noop(),
    );
    read_frames(&out)
}

fn transmit_bytes(outbox: &mut Outbox, attach_id: AttachId, now: Time) -> BytesMut {
    let mut out = BytesMut::new();
    outbox.transmit(
        attach_id,
        now,
        usize::MAX,
        &mut out,
        &mut Vec::new(),
        Waker::noop(),
    );
    out
}

fn ack(ack_id: u64) -> Downstream {
    Downstream::Ack {
        ack_id,
        error: None,
        position: None,
    }
}

fn connected() -> Downstream {
    Downstream::Connected {
        connection_id: ConnectionId::new("c"),
        user_id: None,
        reconnection_token: None,
        position: None,
        message_bytes_max: None,
        groups: None,
    }
}
