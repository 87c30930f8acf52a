//! Cuts a JSON object or array into the texts of its values, which `serde_json` checks.
//!
//! `serde_json`'s own `RawValue` does the same, but parses each value twice.

use serde::de::IgnoredAny;

/// The part of a JSON text that has not been read yet. Each method returns `None` at invalid JSON.
pub(super) struct Scanner<'a>(&'a str);

impl<'a> Scanner<'a> {
    /// Calls `read`, which must consume all of `text` except white space.
    pub(super) fn whole(text: &'a str, read: impl FnOnce(&mut Self) -> Option<()>) -> Option<()> {
        let mut scanner = Self(text);
        read(&mut scanner)?;
        scanner.skip_white_space();
        scanner.0.is_empty().then_some(())
    }

    /// Reads an object, and passes the text of each key, with its quotes, and of its value to `visit`. That function
    /// must check that the key is a string.
    pub(super) fn object(
        &mut self,
        mut visit: impl FnMut(&'a str, &'a str) -> Option<()>,
    ) -> Option<()> {
        self.list(b'{', b'}', |scanner| {
            let key = scanner.value()?;
            scanner.punctuation(b':')?;
            visit(key, scanner.value()?)
        })
    }

    /// Reads an array. Each call of `read` must consume one element.
    pub(super) fn array(&mut self, read: impl FnMut(&mut Self) -> Option<()>) -> Option<()> {
        self.list(b'[', b']', read)
    }

    fn list(
        &mut self,
        open: u8,
        close: u8,
        mut read: impl FnMut(&mut Self) -> Option<()>,
    ) -> Option<()> {
        self.punctuation(open)?;
        if self.punctuation(close).is_some() {
            return Some(());
        }
        read(self)?;
        while self.punctuation(b',').is_some() {
            read(self)?;
        }
        self.punctuation(close)
    }

    /// Reads a value of any depth. That is safe, because `serde_json` skips nested values without recursion.
    fn value(&mut self) -> Option<&'a str> {
        self.skip_white_space();
        let mut values = serde_json::Deserializer::from_str(self.0).into_iter::<IgnoredAny>();
        values.next()?.ok()?;
        let (value, rest) = self.0.split_at_checked(values.byte_offset())?;
        self.0 = rest;
        Some(value)
    }

    /// Consumes the ASCII character `expected`, if that comes next.
    fn punctuation(&mut self, expected: u8) -> Option<()> {
        self.skip_white_space();
        match self.0.as_bytes() {
            [first, ..] if *first == expected => self.0 = &self.0[1..],
            _ => return None,
        }
        Some(())
    }

    /// Unlike `trim_ascii_start`, this leaves a form feed, which JSON forbids.
    fn skip_white_space(&mut self) {
        while let [b' ' | b'\t' | b'\n' | b'\r', ..] = self.0.as_bytes() {
            self.0 = &self.0[1..];
        }
    }
}
