//! The trace of a run.

use std::fmt;
use std::hash::Hasher;
use std::io::Write;

use xxhash_rust::xxh3::xxh3_64_with_seed;

/// A hash of everything that happens in a run, with optional text output.
#[derive(Default)]
pub struct Trace {
    hash: u64,
    output: Option<Box<dyn Write>>,
}

impl Trace {
    /// A trace that also writes lines.
    pub fn with_output(output: Box<dyn Write>) -> Self {
        Self {
            hash: 0,
            output: Some(output),
        }
    }

    /// Adds numbers to the hash.
    pub fn hash_numbers(&mut self, numbers: [u64; 4]) {
        self.bytes(numbers.map(u64::to_le_bytes).as_flattened());
    }

    /// Adds bytes to the hash.
    pub fn bytes(&mut self, bytes: &[u8]) {
        self.hash = xxh3_64_with_seed(bytes, self.hash);
    }

    /// Writes a line, if the trace has an output.
    pub fn line(&mut self, now_us: u64, text: impl FnOnce() -> String) {
        if let Some(output) = &mut self.output {
            // Ignore errors, such as a closed pipe.
            let _ = writeln!(output, "{:>10.3} ms  {}", now_us as f64 / 1000.0, text());
        }
    }
}

impl Hasher for Trace {
    fn write(&mut self, bytes: &[u8]) {
        self.bytes(bytes);
    }

    fn finish(&self) -> u64 {
        self.hash
    }
}

impl fmt::Debug for Trace {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Trace({:016x})", self.hash)
    }
}
