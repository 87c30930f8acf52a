//! Logs and counts the end of each socket, including which side closed it.

use oncewire_core::driver::socket::{GatewayCloseCause, PeerClose, ReadEnd};
use oncewire_protocol::wire::Close;

use super::SocketInfo;
use crate::telemetry::{LabelValue as _, SocketEnd};

/// Logs and counts the end of a socket. `end` is the reason why reading stopped. `gateway_close_cause` is set
/// if the gateway had already started to close the socket, and is then reported instead of `end`.
pub(super) fn report(
    info: &SocketInfo,
    user: Option<&str>,
    end: ReadEnd,
    gateway_close_cause: Option<GatewayCloseCause>,
) {
    let EndReport {
        end,
        closed_by,
        code,
        text,
    } = classify(end, gateway_close_cause.as_ref());
    info.engine.counters().sockets_ended.inc(end);
    let SocketInfo {
        hub,
        connection_id,
        peer,
        ..
    } = info;
    let peer = peer.map(tracing::field::display);
    let reason = end.as_str();
    tracing::debug!(%hub, %connection_id, user, peer, reason, closed_by, code, text, "socket ended");
}

/// The fields of the log line for a socket that has ended.
#[derive(Debug, PartialEq, Eq)]
struct EndReport<'a> {
    /// The reason why the socket ended, which is also the metric label.
    end: SocketEnd,
    /// The side that ended the socket: `gateway`, `client` or `network`.
    closed_by: &'static str,
    /// The code in the close frame of the side that closed first.
    code: Option<u16>,
    /// The reason text of the gateway's close frame. The text of a client's close frame is untrusted and is
    /// not logged.
    text: Option<&'a str>,
}

/// Returns the log fields for a socket's end. The arguments are those of [`report`].
fn classify(end: ReadEnd, gateway_close_cause: Option<&GatewayCloseCause>) -> EndReport<'_> {
    let without_frame = |end, closed_by| EndReport {
        end,
        closed_by,
        code: None,
        text: None,
    };
    let with_frame = |end, close: Close| {
        let code = Some(close.code as u16);
        let text = Some(close.reason);
        EndReport {
            end,
            closed_by: "gateway",
            code,
            text,
        }
    };
    match (gateway_close_cause, end) {
        (Some(GatewayCloseCause::Closed(frame)), _) => {
            // A close frame has a two-byte header, a two-byte code, and then the reason.
            let code = frame
                .get(2..4)
                .and_then(|code| code.try_into().ok())
                .map(u16::from_be_bytes);
            let text = frame
                .get(4..)
                .and_then(|text| std::str::from_utf8(text).ok());
            EndReport {
                end: SocketEnd::ClosedByGateway,
                closed_by: "gateway",
                code,
                text,
            }
        }
        (Some(GatewayCloseCause::Silent), _) => without_frame(SocketEnd::PingTimeout, "gateway"),
        (Some(GatewayCloseCause::Detached), _) => without_frame(SocketEnd::TakenOver, "gateway"),
        (None, ReadEnd::Violation(close)) => with_frame(SocketEnd::ProtocolViolation, close),
        (None, ReadEnd::Aborted) => with_frame(
            SocketEnd::PartialMessageEvicted,
            Close::NO_MEMORY_FOR_MESSAGE,
        ),
        (None, ReadEnd::PeerClosed(PeerClose(code))) => EndReport {
            end: SocketEnd::ClientClosed,
            closed_by: "client",
            code,
            text: None,
        },
        (None, ReadEnd::Lost) => without_frame(SocketEnd::Lost, "network"),
    }
}

#[cfg(test)]
mod tests {
    use oncewire_core::driver::socket::frames;

    use super::*;

    #[test]
    fn the_side_that_closed_first_is_reported_with_its_code() {
        let by_gateway = GatewayCloseCause::Closed(frames::close(&Close::OUTBOX_FULL));
        for end in [ReadEnd::PeerClosed(PeerClose(Some(1008))), ReadEnd::Lost] {
            let actual = classify(end, Some(&by_gateway));
            let code = Some(1008);
            let text = Some(Close::OUTBOX_FULL.reason);
            let expected = EndReport {
                end: SocketEnd::ClosedByGateway,
                closed_by: "gateway",
                code,
                text,
            };
            assert_eq!(actual, expected, "{end:?}");
        }
        let by_client = classify(ReadEnd::PeerClosed(PeerClose(Some(4001))), None);
        assert_eq!(
            (by_client.end, by_client.closed_by, by_client.code),
            (SocketEnd::ClientClosed, "client", Some(4001))
        );
        assert_eq!(classify(ReadEnd::Lost, None).closed_by, "network");
        assert_eq!(
            classify(ReadEnd::Lost, Some(&GatewayCloseCause::Silent)).end,
            SocketEnd::PingTimeout
        );
        assert_eq!(
            classify(ReadEnd::Lost, Some(&GatewayCloseCause::Detached)).end,
            SocketEnd::TakenOver
        );
        let violation = classify(ReadEnd::Violation(Close::BROKEN_FRAMING), None);
        assert_eq!(
            (violation.end, violation.code),
            (SocketEnd::ProtocolViolation, Some(1002))
        );
        let aborted = classify(ReadEnd::Aborted, None);
        assert_eq!(
            (aborted.end, aborted.code),
            (SocketEnd::PartialMessageEvicted, Some(1013))
        );
        let goodbye = GatewayCloseCause::Closed(frames::close(&Close::NORMAL));
        assert_eq!(classify(ReadEnd::Lost, Some(&goodbye)).code, Some(1000));
    }
}
