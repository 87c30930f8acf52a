//! Wildcard patterns of roles, and which group names they match. This module does not know what a role allows.
//!
//! A client chooses the names, and its hub waits while they are matched. So a name is read once for all patterns,
//! and [`Pattern::steps`] tells beforehand what a match may cost.

use std::collections::BTreeMap;

use crate::wire::limits::{PATTERN_ASTERISKS_MAX, PATTERN_CHARS_MAX};

/// Whether one of the patterns matches a name.
pub(super) fn any_matches(patterns: &[Pattern], name: &str) -> bool {
    let mut places = None;
    patterns.iter().any(|pattern| pattern.matches(places.get_or_insert_with(|| Places::of(name))))
}

/// A wildcard pattern over group names: `?` one character but a dot, `*` any number of them, `**` dots too, a
/// backslash before `*`, `?` or itself for the literal character.
#[derive(Debug)]
pub(super) struct Pattern {
    tokens: Box<[Token]>,
    /// Tokens that stand for exactly one letter.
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
    /// None if the text is no pattern, or is over a limit.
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

    /// About what it takes in memory, in bytes.
    pub(super) fn memory_bytes(&self) -> usize {
        size_of_val(&*self.tokens)
    }

    /// What matching a name of so many bytes may take, in steps of about 5 nanoseconds.
    pub(super) fn steps(&self, name_bytes: usize) -> usize {
        name_bytes.checked_sub(self.letters).map_or(0, |spare| self.tokens.len() * (5 + spare / 64))
    }

    /// Follows all ways through the name at once. Bit `n` of `ways` says that the tokens so far can match with `n` letters
    /// taken by asterisks. In the end the asterisks must have taken all letters that the other tokens leave.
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

/// Lets each way go on over any number of fitting letters. An addition does that: its carry runs through a row of ones.
fn run_on(ways: &mut [u64], fitting: impl Iterator<Item = u64>) {
    let mut carry = 0;
    for (ways, fits) in ways.iter_mut().zip(fitting) {
        let sum = u128::from(*ways & fits) + u128::from(fits) + carry;
        *ways |= sum as u64 ^ fits;
        carry = sum >> 64;
    }
}

/// Where each letter stands in a name: a row of bits for each letter. Row 0 is empty, for letters that are not there.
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
        // One word more than needed: words are read in pairs.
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

    /// Which letters fit a token, a bit for each, beginning with the letter at `from`.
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

    /// What a pattern means, letter by letter.
    fn naively_matches(tokens: &[Token], name: &[char]) -> bool {
        // Whether the tokens so far match the first so many letters.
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
            // One that fits by its making.
            let fits = text.concat().replace("\\*", "\u{1}").replace('*', "b").replace('?', "a").replace('\u{1}', "*");
            prop_assert!(pattern.matches(&Places::of(&fits)));
        }

        /// Long runs of one letter match in many ways, also across the borders of words.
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
