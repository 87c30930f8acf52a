//! Matches group names against the wildcard patterns in roles.
//!
//! Clients choose the names, and matching blocks their hub. So a name is indexed once for all patterns, and
//! [`Pattern::steps`] estimates the cost of a match in advance.

use std::collections::BTreeMap;

use crate::wire::limits::{PATTERN_ASTERISKS_MAX, PATTERN_CHARS_MAX};

/// Returns true if any of the patterns matches `name`.
pub(super) fn any_matches(patterns: &[Pattern], name: &str) -> bool {
    let mut places = None;
    patterns.iter().any(|pattern| pattern.matches(places.get_or_insert_with(|| Places::of(name))))
}

/// A wildcard pattern for group names.
///
/// `?` matches one character other than a dot, `*` any number of such characters, and `**` any number of
/// characters including dots. A backslash escapes `*`, `?` or another backslash.
#[derive(Debug)]
pub(super) struct Pattern {
    tokens: Box<[Token]>,
    /// The number of tokens that match exactly one character.
    letters: usize,
}

#[derive(Debug, Clone, Copy, PartialEq)]
enum Token {
    Literal(char),
    OneNotDot,
    ManyNotDot,
    Many,
}

impl Pattern {
    /// Parses a pattern. Returns `None` if it is empty, has an invalid escape, or exceeds a limit.
    pub(super) fn parse(text: &str) -> Option<Self> {
        if text.is_empty() || text.chars().count() > PATTERN_CHARS_MAX {
            return None;
        }
        let mut tokens = Vec::new();
        let mut asterisks = 0;
        let mut chars = text.chars().peekable();
        while let Some(c) = chars.next() {
            tokens.push(match c {
                '\\' => Token::Literal(chars.next().filter(|escaped| "*?\\".contains(*escaped))?),
                '?' => Token::OneNotDot,
                '*' => {
                    let mut run = 1;
                    while chars.next_if_eq(&'*').is_some() {
                        run += 1;
                    }
                    asterisks += run;
                    if run == 1 { Token::ManyNotDot } else { Token::Many }
                }
                literal => Token::Literal(literal),
            });
        }
        let letters =
            tokens.iter().filter(|token| matches!(token, Token::Literal(_) | Token::OneNotDot)).count();
        (asterisks <= PATTERN_ASTERISKS_MAX).then(|| Self { tokens: tokens.into(), letters })
    }

    /// Returns the approximate heap memory of the pattern, in bytes.
    pub(super) fn memory_bytes(&self) -> usize {
        size_of_val(&*self.tokens)
    }

    /// Returns the worst-case cost of matching a name of `name_bytes` bytes, in steps of about 5 nanoseconds.
    pub(super) fn steps(&self, name_bytes: usize) -> usize {
        name_bytes.checked_sub(self.letters).map_or(0, |spare| self.tokens.len() * (5 + spare / 64))
    }

    /// Returns true if the pattern matches, tracking all alternatives in parallel as bits.
    ///
    /// Bit `n` of `ways` is set if the tokens so far can match with asterisks consuming `n` characters. At
    /// the end, the asterisks must have consumed exactly the characters that the other tokens leave over.
    fn matches(&self, name: &Places) -> bool {
        let Some(spare) = name.letters.checked_sub(self.letters) else { return false };
        let mut ways = vec![0_u64; spare / 64 + 1];
        ways[0] = 1;
        let mut taken = 0;
        for token in &self.tokens {
            let fitting = name.fitting(*token, taken);
            if matches!(token, Token::Many | Token::ManyNotDot) {
                run_on(&mut ways, fitting);
                continue;
            }
            let mut left = 0;
            for (ways, fits) in ways.iter_mut().zip(fitting) {
                *ways &= fits;
                left |= *ways;
            }
            if left == 0 {
                return false;
            }
            taken += 1;
        }
        ways[spare / 64] >> (spare % 64) & 1 == 1
    }
}

/// Extends each alternative in `ways` over any number of matching characters. One addition does this, because
/// its carry propagates through a run of one bits.
fn run_on(ways: &mut [u64], fitting: impl Iterator<Item = u64>) {
    let mut carry = 0;
    for (ways, fits) in ways.iter_mut().zip(fitting) {
        let sum = u128::from(*ways & fits) + u128::from(fits) + carry;
        *ways |= sum as u64 ^ fits;
        carry = sum >> 64;
    }
}

/// An index of a name: one row of bits per distinct character, set at that character's positions. Row 0 is
/// all zeros and stands for characters that do not occur.
struct Places {
    letters: usize,
    row_words: usize,
    words: Vec<u64>,
    ascii_rows: [u16; 128],
    other_rows: BTreeMap<char, u16>,
}

impl Places {
    fn of(name: &str) -> Self {
        let letters = name.chars().count();
        // One extra word, because words are read in pairs.
        let row_words = letters / 64 + 2;
        let (mut words, mut ascii_rows, mut other_rows) = (vec![0; row_words], [0; 128], BTreeMap::new());
        let mut rows = 0;
        for (at, letter) in name.chars().enumerate() {
            let row =
                ascii_rows.get_mut(letter as usize).unwrap_or_else(|| other_rows.entry(letter).or_default());
            if *row == 0 {
                rows += 1;
                *row = rows;
                words.resize(words.len() + row_words, 0);
            }
            words[usize::from(*row) * row_words + at / 64] |= 1 << (at % 64);
        }
        Self { letters, row_words, words, ascii_rows, other_rows }
    }

    /// Returns one bit per character of the name, starting at position `from`, set where `token` matches.
    fn fitting(&self, token: Token, from: usize) -> impl Iterator<Item = u64> {
        let (row, inverted) = match token {
            Token::Literal(letter) => (self.row_of(letter), 0),
            Token::OneNotDot | Token::ManyNotDot => (self.row_of('.'), u64::MAX),
            Token::Many => (0, u64::MAX),
        };
        let pairs = self.words[row * self.row_words..][from / 64..self.row_words].windows(2);
        pairs.map(move |pair| {
            ((u128::from(pair[1]) << 64 | u128::from(pair[0])) >> (from % 64)) as u64 ^ inverted
        })
    }

    fn row_of(&self, letter: char) -> usize {
        let row = self.ascii_rows.get(letter as usize).or_else(|| self.other_rows.get(&letter));
        row.copied().map_or(0, usize::from)
    }
}

impl std::fmt::Display for Pattern {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.tokens.iter().try_for_each(|token| match token {
            Token::Literal(c @ ('*' | '?' | '\\')) => write!(f, "\\{c}"),
            Token::Literal(c) => write!(f, "{c}"),
            Token::OneNotDot => f.write_str("?"),
            Token::ManyNotDot => f.write_str("*"),
            Token::Many => f.write_str("**"),
        })
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;
    use proptest::sample::select;

    use super::*;

    /// A simple reference matcher that works character by character.
    fn naively_matches(tokens: &[Token], name: &[char]) -> bool {
        // `matched[n]` is true if the tokens so far match the first `n` characters.
        let mut matched: Vec<bool> = (0..=name.len()).map(|length| length == 0).collect();
        for token in tokens {
            let mut next = vec![matched[0] && matches!(token, Token::Many | Token::ManyNotDot)];
            for (at, letter) in name.iter().enumerate() {
                next.push(match token {
                    Token::Literal(literal) => matched[at] && letter == literal,
                    Token::OneNotDot => matched[at] && *letter != '.',
                    Token::ManyNotDot => matched[at + 1] || (next[at] && *letter != '.'),
                    Token::Many => matched[at + 1] || next[at],
                });
            }
            matched = next;
        }
        matched[name.len()]
    }

    proptest! {
        #[test]
        fn ten_patterns_over_a_long_name_stopped_the_hub(
            parts in vec(select(vec!["a", "b", ".", "?", "\\*", "ü"]), 0..80),
            asterisks in vec((0_usize..80, select(vec!["*", "**"])), 0..3),
            name in "[ab.ü*]{0,90}",
        ) {
            let mut text: Vec<&str> = parts;
            for (at, asterisk) in asterisks {
                text.insert(at.min(text.len()), asterisk);
            }
            let Some(pattern) = Pattern::parse(&text.concat()) else { return Ok(()) };
            let letters: Vec<char> = name.chars().collect();
            prop_assert_eq!(pattern.matches(&Places::of(&name)), naively_matches(&pattern.tokens, &letters));
            // A name that matches by construction.
            let fits = text.concat().replace("\\*", "\u{1}").replace('*', "b").replace('?', "a").replace('\u{1}', "*");
            prop_assert!(pattern.matches(&Places::of(&fits)));
        }

        /// Long runs of one character match in many ways, including across 64-bit word boundaries.
        #[test]
        fn names_that_nearly_fit_are_judged_letter_by_letter(
            parts in vec((0_usize..70, select(vec!["*", "**", "?", ".", "ü"]), 0_usize..140), 1..4),
            changes in vec((any::<prop::sample::Index>(), select(vec!['.', 'ü', 'a'])), 0..3),
        ) {
            let (mut text, mut name) = (String::new(), String::new());
            for (run, token, filled) in parts {
                text += &("a".repeat(run) + token);
                name += &("a".repeat(run) + &token.replace('*', &"a".repeat(filled)));
            }
            let Some(pattern) = Pattern::parse(&(text + "a")) else { return Ok(()) };
            let mut letters: Vec<char> = name.chars().chain(['a']).collect();
            for (at, letter) in changes {
                *at.get_mut(&mut letters) = letter;
            }
            let places = Places::of(&String::from_iter(&letters));
            prop_assert_eq!(pattern.matches(&places), naively_matches(&pattern.tokens, &letters));
        }
    }

    #[test]
    fn patterns_read_back_from_their_text() {
        for text in
            ["a?c", "a*", "**", "a.**.z", r"\*\?\\", "*-*", "ü**ü*", "*****", &"a".repeat(PATTERN_CHARS_MAX)]
        {
            let pattern = Pattern::parse(text).unwrap();
            assert_eq!(Pattern::parse(&pattern.to_string()).unwrap().tokens, pattern.tokens, "{text}");
        }
    }

    #[test]
    fn invalid_patterns_grant_nothing() {
        for pattern in [r"a\", r"a\b", "", "******", "a*b*c*d*e*f*", &"a".repeat(PATTERN_CHARS_MAX + 1)] {
            assert!(Pattern::parse(pattern).is_none(), "{pattern}");
        }
        assert!(Pattern::parse("*****").is_some());
        assert!(Pattern::parse("a*b*c*d*e*").is_some());
        assert!(Pattern::parse(&"a".repeat(PATTERN_CHARS_MAX)).is_some());
    }
}
