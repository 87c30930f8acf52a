//! A non-blocking log writer. A dedicated thread writes the lines to standard error, so no other thread
//! blocks if standard error is not being read. Lines that don't fit in the buffer are dropped and counted.
//!
//! `tracing_appender::non_blocking` would fail the tests below: it limits lines instead of bytes, does not count the lines
//! that a failed write loses, and can be flushed only once.

use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};
use tracing::{Level, Metadata};
use tracing_subscriber::fmt::MakeWriter;

use super::{FLUSH_TIMEOUT, log_throttle};

/// The size limit of the buffer of log lines, in bytes. The lines that the writer thread has taken from the
/// buffer and is writing can use as much memory again.
pub const LOG_BYTES_MAX: usize = 1024 * 1024;
/// The interval at which an idle writer thread checks whether a throttled warning has stopped recurring, in
/// order to log its summary.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// A bounded buffer of log lines that drops lines instead of blocking. Clones share the buffer.
#[derive(Clone, Default)]
pub(super) struct LossyWriter(Arc<Shared>);

#[derive(Default)]
struct Shared {
    buffer: Mutex<Buffer>,
    /// Notified when a line is pushed.
    on_push: Condvar,
    /// Notified when a write has finished.
    on_write_done: Condvar,
}

#[derive(Default)]
struct Buffer {
    lines: Vec<u8>,
    /// True while the thread is writing lines that it took from the buffer.
    is_writing: bool,
    /// The number of lines that did not fit in the buffer, since the process started.
    dropped: u64,
    /// The number of dropped lines already reported in a warning.
    dropped_reported: u64,
    /// The number of lines lost to write errors.
    write_failed: u64,
}

impl LossyWriter {
    /// Buffers a line, or drops and counts it if it does not fit in the buffer.
    fn push(&self, line: &[u8]) {
        let mut buffer = self.0.buffer.lock();
        if buffer.lines.len() + line.len() > LOG_BYTES_MAX {
            buffer.dropped += 1;
        } else {
            buffer.lines.extend_from_slice(line);
        }
        drop(buffer);
        self.0.on_push.notify_one();
    }

    /// Returns the number of lines that were dropped or could not be written.
    pub(super) fn dropped_lines(&self) -> u64 {
        let buffer = self.0.buffer.lock();
        buffer.dropped + buffer.write_failed
    }

    /// Waits up to `timeout` for all buffered lines to be written. Returns false on timeout.
    pub(super) fn flush(&self, timeout: Duration) -> bool {
        let deadline = Instant::now() + timeout;
        let mut buffer = self.0.buffer.lock();
        while buffer.is_writing || !buffer.lines.is_empty() {
            if self
                .0
                .on_write_done
                .wait_until(&mut buffer, deadline)
                .timed_out()
            {
                return !buffer.is_writing && buffer.lines.is_empty();
            }
        }
        true
    }

    /// Runs the writer thread, which also logs the summaries of throttled warnings. Never returns.
    pub(super) fn run(&self, mut out: impl io::Write) {
        let mut lines = Vec::new();
        loop {
            self.write_next(&mut lines, &mut out);
            log_throttle::log_ended_episodes(Instant::now());
        }
    }

    /// Writes the buffered lines, waiting up to `POLL_INTERVAL` for some to arrive. If the write succeeds,
    /// warns about the lines that were dropped since the previous write began. If it fails, counts the lines
    /// of this write as lost. `lines` is a reusable buffer that is empty before and after the call.
    fn write_next(&self, lines: &mut Vec<u8>, out: &mut impl io::Write) {
        let mut buffer = self.0.buffer.lock();
        if buffer.lines.is_empty() {
            self.0.on_push.wait_for(&mut buffer, POLL_INTERVAL);
        }
        if buffer.lines.is_empty() {
            return;
        }
        std::mem::swap(&mut buffer.lines, lines);
        buffer.is_writing = true;
        let dropped = buffer.dropped - buffer.dropped_reported;
        buffer.dropped_reported = buffer.dropped;
        drop(buffer);
        let result = out.write_all(lines).and_then(|()| out.flush());
        if result.is_ok() && dropped > 0 {
            // Warn after the write, because the dropped lines came after those just written.
            tracing::warn!(
                lines = dropped,
                "log lines were dropped: standard error is not read fast enough"
            );
        }
        let mut buffer = self.0.buffer.lock();
        if result.is_err() {
            buffer.write_failed += lines.iter().filter(|byte| **byte == b'\n').count() as u64;
        }
        lines.clear();
        buffer.is_writing = false;
        drop(buffer);
        self.0.on_write_done.notify_all();
    }
}

impl<'a> MakeWriter<'a> for LossyWriter {
    type Writer = LineWriter<'a>;

    fn make_writer(&'a self) -> LineWriter<'a> {
        LineWriter {
            log: self,
            waits: false,
        }
    }

    fn make_writer_for(&'a self, event: &Metadata<'_>) -> LineWriter<'a> {
        // Tests look for errors in the log of a debug build, which they may kill right after its response.
        let waits = cfg!(debug_assertions) && *event.level() == Level::ERROR;
        LineWriter { log: self, waits }
    }
}

/// Adds one event to the buffer. Each call to `write` must pass exactly one line.
pub(super) struct LineWriter<'a> {
    log: &'a LossyWriter,
    /// True if `write` waits up to `FLUSH_TIMEOUT` for the line to be written.
    waits: bool,
}

impl io::Write for LineWriter<'_> {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        self.log.push(line);
        if self.waits {
            self.log.flush(FLUSH_TIMEOUT);
        }
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;
    use std::sync::mpsc::{Receiver, Sender, channel};

    use super::*;

    /// A fake standard error that blocks each write until the test releases it.
    struct BlockingStderr {
        write_started_tx: Sender<()>,
        release_rx: Receiver<()>,
        output: Arc<Mutex<Vec<u8>>>,
    }

    impl io::Write for BlockingStderr {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            self.write_started_tx.send(()).unwrap();
            self.release_rx
                .recv()
                .map_err(|_| io::ErrorKind::BrokenPipe)?;
            self.output.lock().extend_from_slice(bytes);
            Ok(bytes.len())
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    #[test]
    fn a_stalled_reader_does_not_block_logging_and_dropped_lines_are_counted() {
        let log = LossyWriter::default();
        let (write_started_tx, write_started_rx) = channel();
        let (release_tx, release_rx) = channel();
        let output = Arc::<Mutex<Vec<u8>>>::default();
        let stderr = BlockingStderr {
            write_started_tx,
            release_rx,
            output: Arc::clone(&output),
        };
        log.make_writer().write_all(b"first\n").unwrap();
        let writer = log.clone();
        std::thread::spawn(move || writer.run(stderr));
        write_started_rx.recv().unwrap();
        let line = [&[b'x'; 1023][..], b"\n"].concat();
        for _ in 0..LOG_BYTES_MAX / line.len() {
            log.make_writer().write_all(&line).unwrap();
        }
        assert_eq!(log.dropped_lines(), 0, "the buffer is exactly full");
        log.make_writer().write_all(b"\n").unwrap();
        log.make_writer().write_all(&line).unwrap();
        assert_eq!(log.dropped_lines(), 2);
        assert!(!log.flush(Duration::ZERO));
        release_tx.send(()).unwrap();
        write_started_rx.recv().unwrap();
        release_tx.send(()).unwrap();
        assert!(log.flush(Duration::from_secs(60)));
        assert_eq!(output.lock().len(), b"first\n".len() + LOG_BYTES_MAX);
        log.make_writer().write_all(b"again\n").unwrap();
        write_started_rx.recv().unwrap();
        release_tx.send(()).unwrap();
        assert!(log.flush(Duration::from_secs(60)));
        assert!(output.lock().ends_with(b"again\n"));
        // Simulate a reader that has exited.
        drop(release_tx);
        log.make_writer().write_all(b"to nobody\n").unwrap();
        assert!(log.flush(Duration::from_secs(60)));
        assert_eq!(log.dropped_lines(), 3);
    }

    #[cfg(debug_assertions)]
    #[test]
    fn a_debug_build_waits_for_an_error_to_be_written() {
        let log = LossyWriter::default();
        let writer = log.clone();
        std::thread::spawn(move || {
            std::thread::sleep(FLUSH_TIMEOUT / 10);
            writer.run(io::sink());
        });
        let subscriber = tracing_subscriber::fmt().with_writer(log.clone()).finish();
        let started_at = Instant::now();
        tracing::subscriber::with_default(subscriber, || tracing::error!("broken"));
        let is_written = log.flush(Duration::ZERO);
        // On a stalled machine, the wait may have timed out.
        assert!(is_written || started_at.elapsed() >= FLUSH_TIMEOUT);
    }
}
