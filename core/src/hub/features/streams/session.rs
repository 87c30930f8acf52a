//! A session's side of its streams: the ends that it remembers, and the responses that its client is owed.
//!
//! The open streams themselves are hub-wide state. The hub validates the client's requests against them.
//!
//! A client must learn of each end, or it would wait forever or publish the stream again. So an end is
//! reported, with a `StreamClosed` message, on every new socket until it is confirmed: a pong has
//! answered a ping that followed the report.

use std::collections::{BTreeMap, VecDeque};

use crate::log::{EndedStream, OpenStream, OpenStreamsById, Time};
use crate::session::{Arrival, AttachId};
use crate::wire::{Downstream, StreamError, StreamId};

/// The maximum number of ended streams that a session remembers. The fold depends on it, so changing it
/// requires a new record version.
pub const ENDED_STREAMS_MAX: usize = 64;

/// The stream state of one session. Only the list of ended streams is part of the fold.
#[derive(Debug, Default)]
pub struct SessionStreams {
    /// The most recently ended streams, oldest first.
    ended: VecDeque<Ended>,
    /// The streams that are open, or whose start is in the session's batch.
    progress: BTreeMap<StreamId, StreamProgress>,
    /// The error ack for a start request that named an open stream and was refused, for example because its
    /// options differ. Such a refusal also ends the open stream. The ack is held here until the batch, with
    /// the record of that end, is resolved.
    pub refusal: Option<Downstream>,
    /// The time of the last ping that was sent to confirm ends.
    pub pinged_at: Time,
    /// The deadline of the hub's timer for this session's streams, if it is set.
    pub deadline: Option<Time>,
}

/// This gateway's view of an open stream.
#[derive(Debug, Default)]
pub struct StreamProgress {
    /// The time from which the idle timeout counts. `None` while this gateway is not responsible for the
    /// session.
    pub active_at: Option<Time>,
    /// True if the client is owed a `StreamAck`.
    pub owes_ack: bool,
    /// True while an end that this gateway decided on is being appended.
    pub is_ending: bool,
    /// Set once a record of the stream could not be stored, or was ignored because its producer was fenced.
    /// The stream then accepts no more requests. If it did, the client could end it normally, and receivers
    /// would take a truncated stream for complete.
    pub failure: Option<StreamError>,
    /// The socket to which `failure` was reported.
    pub reported_to: Option<AttachId>,
    /// The highest number of a part that was refused as out of order, or 0. Until a part with that number has
    /// been accepted, the stream is incomplete, and a request to end it normally ends it with an error.
    pub highest_refused: u64,
    /// The socket of the stream's last request.
    pub socket: Option<AttachId>,
}

#[derive(Debug)]
struct Ended {
    stream: EndedStream,
    report: Report,
    /// The socket of the stream's last request, if that came to this gateway.
    socket: Option<AttachId>,
}

/// The progress of telling the client that a stream has ended.
#[derive(Debug, Clone, Copy)]
enum Report {
    /// The stream ended while another boot held the session, so the client may or may not know.
    Unknown,
    /// This gateway holds the session, and has yet to report the end.
    Due,
    /// The end was reported to `socket` at time `at`, and no pong has confirmed it yet.
    Sent { socket: AttachId, at: Time },
    /// The client knows of the end, or is assumed to.
    ///
    /// `repeats_until` is the arrival time of the confirming pong, if the session had pending requests then.
    /// The client may have sent those requests before it knew of the end. So a start request that arrived by
    /// that time may still be a retry of the ended stream, and not a new stream with the same id.
    Confirmed { repeats_until: Option<Time> },
}

impl Ended {
    /// Returns true if a start request with this stream's id is a retry of the ended stream, rather than the
    /// start of a new one. `start` has the time at which the request arrived, and its socket. It is a retry
    /// if it is not from the socket of the stream's last request, and the client may have sent it before it
    /// learned of the end.
    fn is_repeated_by(&self, start: Arrival) -> bool {
        self.socket != Some(start.socket)
            && match self.report {
                Report::Confirmed { repeats_until } => Some(start.time) <= repeats_until,
                Report::Unknown | Report::Due | Report::Sent { .. } => true,
            }
    }
}

impl SessionStreams {
    /// Restores the ended streams of a checkpoint, oldest first. Returns `None` if there are none.
    pub fn restore(ended: Vec<EndedStream>) -> Option<Box<Self>> {
        let mut streams: Option<Box<Self>> = None;
        for stream in ended {
            streams.get_or_insert_default().apply_end(stream);
        }
        streams
    }

    /// Returns the ended streams, oldest first.
    pub fn to_checkpoint(&self) -> Vec<EndedStream> {
        self.ended
            .iter()
            .map(|ended| ended.stream.clone())
            .collect()
    }

    /// Returns the approximate size in memory, in bytes.
    pub fn memory_bytes(&self) -> usize {
        let text_bytes = self.ended.iter().map(|Ended { stream, .. }| {
            stream.id.as_str().len() + stream.error.as_ref().map_or(0, StreamError::text_bytes)
        });
        self.ended.capacity() * size_of::<Ended>()
            + text_bytes.sum::<usize>()
            + self.progress.len() * size_of::<(StreamId, StreamProgress)>()
    }

    /// Applies the start of a stream: forgets any ended stream with the same id. Otherwise a late report of
    /// that end would make the client close the new stream.
    pub fn apply_start(&mut self, id: &StreamId) {
        self.ended.retain(|ended| ended.stream.id != *id);
    }

    /// Remembers an ended stream. If `ENDED_STREAMS_MAX` are remembered already, forgets the oldest.
    pub fn apply_end(&mut self, stream: EndedStream) {
        if self.ended.len() >= ENDED_STREAMS_MAX {
            self.ended.pop_front();
        }
        self.ended.push_back(Ended {
            stream,
            report: Report::Unknown,
            socket: None,
        });
    }

    /// Returns the ended stream with this id, if it is remembered.
    pub fn ended(&self, id: &StreamId) -> Option<&EndedStream> {
        self.find_ended(id).map(|ended| &ended.stream)
    }

    /// Returns true if a request to start the stream `id`, which arrived at `start`, is a retry of the ended stream
    /// with that id.
    pub fn is_repeated_start(&self, id: &StreamId, start: Arrival) -> bool {
        self.find_ended(id)
            .is_some_and(|ended| ended.is_repeated_by(start))
    }

    fn find_ended(&self, id: &StreamId) -> Option<&Ended> {
        self.ended.iter().find(|ended| ended.stream.id == *id)
    }

    /// Returns this gateway's view of a stream that is open or being started. Creates the view if there is
    /// none.
    pub fn progress(&mut self, id: &StreamId) -> &mut StreamProgress {
        self.progress.entry(id.clone()).or_default()
    }

    /// Removes and returns this gateway's view of a stream, or returns the default if there is none.
    pub fn remove_progress(&mut self, id: &StreamId) -> StreamProgress {
        self.progress.remove(id).unwrap_or_default()
    }

    /// Stops each stream's idle timeout, until the caller sets its `active_at` again.
    pub fn reset_idle_timeouts(&mut self) {
        for progress in self.progress.values_mut() {
            progress.active_at = None;
        }
    }

    /// Call this after `apply_end` if this gateway holds the session. It marks the end of that stream as due
    /// to be reported, or as reported already if the client was sent the stream's `failure`. `progress` is
    /// this gateway's view of the stream before its end.
    pub fn on_ended_here(&mut self, progress: &StreamProgress, now: Time) {
        if let Some(ended) = self.ended.back_mut() {
            ended.socket = progress.socket;
            ended.report = progress
                .reported_to
                .map_or(Report::Due, |socket| Report::Sent { socket, at: now });
        }
    }

    /// Marks the streams that ended before `time`, while another boot held the session, as confirmed, so that
    /// their ends are not reported. This gateway can't know whether the client has learned of such an end,
    /// and assumes so once the end is old.
    pub fn confirm_old_ends(&mut self, time: Time) {
        for ended in &mut self.ended {
            if matches!(ended.report, Report::Unknown) && ended.stream.time < time {
                ended.report = Report::Confirmed {
                    repeats_until: None,
                };
            }
        }
    }

    /// Returns true if a stream has ended, and the client may not have learned of that.
    pub fn has_unconfirmed_end(&self) -> bool {
        self.ended
            .iter()
            .any(|ended| !matches!(ended.report, Report::Confirmed { .. }))
    }

    /// Calls `send` with a `StreamClosed` message for each unconfirmed end that has not been reported to
    /// `socket`, and marks it as reported. Returns the time of the oldest report that waits for a pong, if
    /// any.
    pub fn report_ends(
        &mut self,
        socket: AttachId,
        now: Time,
        mut send: impl FnMut(Downstream),
    ) -> Option<Time> {
        let sent_times = self
            .ended
            .iter_mut()
            .filter_map(|ended| match ended.report {
                Report::Confirmed { .. } => None,
                Report::Sent {
                    socket: sent_to,
                    at,
                } if sent_to == socket => Some(at),
                Report::Unknown | Report::Due | Report::Sent { .. } => {
                    send(stream_closed(&ended.stream.id, ended.stream.error.as_ref()));
                    ended.report = Report::Sent { socket, at: now };
                    Some(now)
                }
            });
        sent_times.min()
    }

    /// Confirms the ends that were reported to `socket` before `time`, which is normally the time of the ping
    /// that a pong has just answered.
    ///
    /// Pass the current time as `repeats_until` if the session has pending requests, and otherwise `None`.
    /// The client may have sent those requests before it knew of the ends, so a start request that arrived by
    /// that time can still count as a retry of an ended stream.
    pub fn confirm_ends(&mut self, socket: AttachId, time: Time, repeats_until: Option<Time>) {
        for ended in &mut self.ended {
            if matches!(ended.report, Report::Sent { socket: sent_to, at } if sent_to == socket && at < time)
            {
                ended.report = Report::Confirmed { repeats_until };
            }
        }
    }

    /// Calls `send` with each response that is due once a batch is resolved: one `StreamAck` for each open
    /// stream that is owed one, and the error ack of a refused request to start a stream that was already
    /// open.
    pub fn finish_batch(&mut self, open: &OpenStreamsById, mut send: impl FnMut(Downstream)) {
        for (id, progress) in &mut self.progress {
            if std::mem::take(&mut progress.owes_ack)
                && progress.failure.is_none()
                && let Some(stream) = open.get(id)
                && stream.is_acknowledged()
            {
                send(stream_ack(stream));
            }
        }
        if let Some(refusal) = self.refusal.take() {
            send(refusal);
        }
    }
}

/// Returns the message that acknowledges all applied parts of a stream.
fn stream_ack(open: &OpenStream) -> Downstream {
    Downstream::StreamAck {
        stream_id: open.stream.id.clone(),
        next_number: open.next_number,
    }
}

/// Returns the message that tells a publisher that its stream has ended or was refused. `error` is `None` for
/// a normal end.
pub fn stream_closed(id: &StreamId, error: Option<&StreamError>) -> Downstream {
    Downstream::StreamClosed {
        stream_id: id.clone(),
        error: error.map(StreamError::to_ack_error),
    }
}
