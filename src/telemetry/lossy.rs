//! A non-blocking log writer. A dedicated thread writes the lines to standard error, so a stalled reader
//! blocks no other thread. Lines that don't fit in the buffer are dropped and counted.

use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};

use super::episode;

/// The size limit of the log's buffer, in bytes. The writer thread may hold the same amount again.
pub const LOG_BYTES_MAX: usize = 1024 * 1024;
/// The interval at which an idle writer thread checks for log throttle episodes that have ended.
const TICK: Duration = Duration::from_secs(1);

/// A bounded buffer of log lines that drops lines instead of blocking. Clones share the buffer.
#[derive(Clone, Default)]
pub(super) struct Lossy(Arc<Shared>);

#[derive(Default)]
struct Shared {
    waiting: Mutex<Waiting>,
    /// Notified when a line is pushed.
    filled: Condvar,
    /// Notified when a write has finished.
    drained: Condvar,
}

#[derive(Default)]
struct Waiting {
    lines: Vec<u8>,
    /// True while the thread is writing lines that it took from the buffer.
    is_writing: bool,
    /// The number of lines that did not fit. `told` counts those already reported in a warning.
    dropped: u64,
    told: u64,
    /// The number of lines lost to write errors.
    refused: u64,
}

impl Lossy {
    /// Buffers a line, or drops it if the buffer is full.
    fn push(&self, line: &[u8]) {
        let mut waiting = self.0.waiting.lock();
        if waiting.lines.len() + line.len() > LOG_BYTES_MAX {
            waiting.dropped += 1;
        } else {
            waiting.lines.extend_from_slice(line);
        }
        drop(waiting);
        self.0.filled.notify_one();
    }

    /// Returns the number of lines that were dropped or failed to be written.
    pub(super) fn dropped_lines(&self) -> u64 {
        let waiting = self.0.waiting.lock();
        waiting.dropped + waiting.refused
    }

    /// Waits up to `limit` for all buffered lines to be written. Returns false on timeout.
    pub(super) fn flush(&self, limit: Duration) -> bool {
        let deadline = Instant::now() + limit;
        let mut waiting = self.0.waiting.lock();
        while waiting.is_writing || !waiting.lines.is_empty() {
            if self.0.drained.wait_until(&mut waiting, deadline).timed_out() {
                return !waiting.is_writing && waiting.lines.is_empty();
            }
        }
        true
    }

    /// Runs the writer thread. Never returns.
    pub(super) fn run(&self, mut out: impl io::Write) {
        let mut lines = Vec::new();
        loop {
            self.write_next(&mut lines, &mut out);
            episode::tell_ends(Instant::now());
        }
    }

    /// Writes the buffered lines, waiting up to `TICK` for some to arrive. `lines` is a reusable buffer that
    /// is empty before and after the call.
    fn write_next(&self, lines: &mut Vec<u8>, out: &mut impl io::Write) {
        let mut waiting = self.0.waiting.lock();
        if waiting.lines.is_empty() {
            self.0.filled.wait_for(&mut waiting, TICK);
        }
        if waiting.lines.is_empty() {
            return;
        }
        std::mem::swap(&mut waiting.lines, lines);
        waiting.is_writing = true;
        let dropped = waiting.dropped - waiting.told;
        waiting.told = waiting.dropped;
        drop(waiting);
        let written = out.write_all(lines).and_then(|()| out.flush());
        if written.is_ok() && dropped > 0 {
            // Warn after the write, because the dropped lines came after those just written.
            tracing::warn!(lines = dropped, "log lines were dropped: standard error is not read fast enough");
        }
        let mut waiting = self.0.waiting.lock();
        if written.is_err() {
            waiting.refused += lines.iter().filter(|byte| **byte == b'\n').count() as u64;
        }
        lines.clear();
        waiting.is_writing = false;
        drop(waiting);
        self.0.drained.notify_all();
    }
}

/// Each call to `write` must pass exactly one line.
impl io::Write for Lossy {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        self.push(line);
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
    struct Reader {
        begun: Sender<()>,
        goes_on: Receiver<()>,
        taken: Arc<Mutex<Vec<u8>>>,
    }

    impl io::Write for Reader {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            self.begun.send(()).unwrap();
            self.goes_on.recv().map_err(|_| io::ErrorKind::BrokenPipe)?;
            self.taken.lock().extend_from_slice(bytes);
            Ok(bytes.len())
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    #[test]
    fn a_reader_that_stops_holds_nobody_up_and_what_does_not_fit_is_counted() {
        let mut log = Lossy::default();
        let (begun, begins) = channel();
        let (go_on, goes_on) = channel();
        let taken = Arc::<Mutex<Vec<u8>>>::default();
        let reader = Reader { begun, goes_on, taken: Arc::clone(&taken) };
        log.write_all(b"first\n").unwrap();
        let writer = log.clone();
        std::thread::spawn(move || writer.run(reader));
        begins.recv().unwrap();
        let line = [&[b'x'; 1023][..], b"\n"].concat();
        for _ in 0..LOG_BYTES_MAX / line.len() {
            log.write_all(&line).unwrap();
        }
        assert_eq!(log.dropped_lines(), 0, "exactly what may wait");
        log.write_all(b"\n").unwrap();
        log.write_all(&line).unwrap();
        assert_eq!(log.dropped_lines(), 2);
        assert!(!log.flush(Duration::ZERO));
        go_on.send(()).unwrap();
        begins.recv().unwrap();
        go_on.send(()).unwrap();
        assert!(log.flush(Duration::from_secs(60)));
        assert_eq!(taken.lock().len(), b"first\n".len() + LOG_BYTES_MAX);
        log.write_all(b"again\n").unwrap();
        begins.recv().unwrap();
        go_on.send(()).unwrap();
        assert!(log.flush(Duration::from_secs(60)));
        assert!(taken.lock().ends_with(b"again\n"));
        // Simulate a reader that has exited.
        drop(go_on);
        log.write_all(b"to nobody\n").unwrap();
        assert!(log.flush(Duration::from_secs(60)));
        assert_eq!(log.dropped_lines(), 3);
    }
}
