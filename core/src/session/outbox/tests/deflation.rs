//! The sharing of deflations between writers. The gateway's tests check the bytes.

use bytes::{Buf, Bytes};

use super::*;
use crate::session::testing::text_message;

fn large_text() -> String {
    "a".repeat(2_000)
}

fn compressing_outbox(message: &Arc<SharedMessage>) -> (Outbox, AttachId) {
    let mut outbox = reliable_outbox();
    let attach_id = outbox.attach();
    outbox.enable_compression(attach_id);
    let _ = outbox.deliver(message);
    (outbox, attach_id)
}

/// Expects that the next message has yet to be deflated. Returns the deflations that the writer takes on.
fn wait_for_deflation(outbox: &mut Outbox, attach_id: AttachId, waker: &Waker) -> Vec<Deflation> {
    let (received, status) = drain(outbox, attach_id, NOW);
    assert_eq!(
        (received.len(), status),
        (0, TransmitStatus::NeedsDeflation)
    );
    let mut deflations = Vec::new();
    outbox.claim_deflations(waker, &mut deflations);
    deflations
}

fn run(deflations: Vec<Deflation>) {
    for deflation in deflations {
        deflation.run(|_, _| Some(Bytes::from(vec![7; 500])));
    }
}

#[test]
fn the_first_writer_deflates_and_the_others_are_woken_when_it_is_done() {
    let message = shared_message(&large_text());
    let (mut first, first_id) = compressing_outbox(&message);
    let (mut second, second_id) = compressing_outbox(&message);
    let (wakes, waker) = WakeCounter::new();
    let deflations = wait_for_deflation(&mut first, first_id, &waker);
    assert_eq!(deflations.len(), 1);
    assert!(wait_for_deflation(&mut second, second_id, &waker).is_empty());

    let mut plain = reliable_outbox();
    let plain_id = plain.attach();
    let _ = plain.deliver(&message);
    assert_eq!(read_until_idle(&mut plain, plain_id, NOW).len(), 1);

    assert_eq!(wakes.count(), 0);
    run(deflations);
    assert_eq!(wakes.count(), 2);
    assert!(transmit_bytes(&mut second, second_id, NOW).len() < 600);
}

#[test]
fn a_writer_is_woken_if_the_deflation_ends_before_it_waits() {
    let message = shared_message(&large_text());
    let (mut first, first_id) = compressing_outbox(&message);
    let (mut second, second_id) = compressing_outbox(&message);
    let deflations = wait_for_deflation(&mut first, first_id, Waker::noop());
    assert!(transmit_bytes(&mut second, second_id, NOW).is_empty());
    run(deflations);
    let (wakes, waker) = WakeCounter::new();
    second.claim_deflations(&waker, &mut Vec::new());
    assert_eq!(wakes.count(), 1);
}

#[test]
fn a_dropped_deflation_lets_the_message_go_out_plain() {
    let (mut outbox, attach_id) = compressing_outbox(&shared_message(&large_text()));
    let (wakes, waker) = WakeCounter::new();
    drop(wait_for_deflation(&mut outbox, attach_id, &waker));
    assert_eq!(wakes.count(), 1);
    let expected = format!("1 {}", large_text());
    assert_eq!(read_until_idle(&mut outbox, attach_id, NOW), [expected]);
}

#[test]
fn neither_a_later_message_nor_a_close_overtakes_one_that_waits() {
    let (mut outbox, attach_id) = compressing_outbox(&shared_message(&large_text()));
    deliver(&mut outbox, ["small"]);
    let _ = outbox.close(CloseRequest::AfterFlush(Close::NORMAL));
    drop(wait_for_deflation(&mut outbox, attach_id, Waker::noop()));
    let (received, status) = drain(&mut outbox, attach_id, NOW);
    assert_eq!(received, [format!("1 {}", large_text()), "2 small".into()]);
    assert_eq!(status, TransmitStatus::Close(Close::NORMAL));
}

#[test]
fn a_writer_looks_ahead_by_at_most_64_kib_and_128_messages() {
    let large = large_text();
    let (mut outbox, attach_id) = compressing_outbox(&shared_message(&large));
    deliver(&mut outbox, [large.as_str(); 40]);
    let deflations = wait_for_deflation(&mut outbox, attach_id, Waker::noop());
    assert_eq!(deflations.len(), 65_536 / large.len());

    let (mut outbox, attach_id) = compressing_outbox(&shared_message(&large));
    deliver(&mut outbox, ["small"; 126]);
    deliver(&mut outbox, [large.as_str(); 2]);
    let deflations = wait_for_deflation(&mut outbox, attach_id, Waker::noop());
    assert_eq!(deflations.len(), 2);
}

#[test]
fn the_deflated_copy_is_charged_until_the_message_is_freed() {
    let budget = Arc::new(MemoryBudget::new(usize::MAX));
    let content = text_message(&large_text());
    let message = SharedMessage::new(MessageRef::default(), content, None, &budget);
    let (mut outbox, attach_id) = compressing_outbox(&message);
    let deflations = wait_for_deflation(&mut outbox, attach_id, Waker::noop());
    let before = budget.used_bytes();
    run(deflations);
    assert!(budget.used_bytes() >= before + 500);
    drop((message, outbox));
    assert_eq!(budget.used_bytes(), 0);
}

#[test]
fn a_replaced_socket_finishes_its_message_in_the_form_in_which_it_began() {
    let (mut outbox, attach_id) = compressing_outbox(&shared_message(&large_text()));
    run(wait_for_deflation(&mut outbox, attach_id, Waker::noop()));
    let mut out = BytesMut::new();
    let mut sent = Vec::new();
    outbox.transmit(attach_id, NOW, 1, &mut out, &mut sent, Waker::noop());
    outbox.attach();
    assert!(!outbox.has_compression());
    let mut rest = outbox
        .rest_of_message(attach_id, &sent[0], out.len() - 1)
        .unwrap();
    assert_eq!(rest.copy_to_bytes(rest.remaining()), out[1..]);
}
