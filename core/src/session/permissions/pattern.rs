//! Matches group names against the wildcard patterns in an access token's roles, such as `room-*` in
//! `webpubsub.sendToGroups.room-*`.
//!
//! Clients choose the names, and matching blocks their hub. So a name is preprocessed into a `NameIndex`
//! only once for all patterns, and [`GroupPattern::cost_steps`] estimates the cost of a match in advance.

use std::collections::BTreeMap;

use crate::wire::limits::{PATTERN_ASTERISKS_MAX, PATTERN_CHARS_MAX};

/// Returns true if any of the patterns matches `name`.
pub(super) fn any_matches(patterns: &[GroupPattern], name: &str) -> bool {
    let mut name_index = None;
    patterns
        .iter()
        .any(|pattern| pattern.matches(name_index.get_or_insert_with(|| NameIndex::new(name))))
}

/// A wildcard pattern for group names.
///
/// `?` matches one character other than a dot, `*` any number of such characters, and `**` any number of
/// characters including dots. A backslash escapes `*`, `?` or another backslash.
#[derive(Debug, PartialEq)]
pub struct GroupPattern {
    tokens: Box<[Token]>,
    /// The number of tokens that match exactly one character.
    fixed_chars: usize,
}

/// One element of a pattern: a literal character, `?`, `*` or `**`.
#[derive(Debug, Clone, Copy, PartialEq)]
enum Token {
    Literal(char),
    AnyCharExceptDot,
    AnyRunExceptDot,
    AnyRun,
}

impl GroupPattern {
    /// Parses a pattern. Returns `None` if it is empty, has an invalid escape, or has too many characters or
    /// asterisks.
    pub fn parse(text: &str) -> Option<Self> {
        if text.is_empty() || text.chars().count() > PATTERN_CHARS_MAX {
            return None;
        }
        let mut tokens = Vec::new();
        let mut asterisks = 0;
        let mut chars = text.chars().peekable();
        while let Some(c) = chars.next() {
            tokens.push(match c {
                '\\' => Token::Literal(chars.next().filter(|escaped| "*?\\".contains(*escaped))?),
                '?' => Token::AnyCharExceptDot,
                '*' => {
                    let mut run = 1;
                    while chars.next_if_eq(&'*').is_some() {
                        run += 1;
                    }
                    asterisks += run;
                    if run == 1 {
                        Token::AnyRunExceptDot
                    } else {
                        Token::AnyRun
                    }
                }
                literal => Token::Literal(literal),
            });
        }
        let is_fixed =
            |token: &&Token| matches!(token, Token::Literal(_) | Token::AnyCharExceptDot);
        let fixed_chars = tokens.iter().filter(is_fixed).count();
        if asterisks > PATTERN_ASTERISKS_MAX {
            return None;
        }
        Some(Self {
            tokens: tokens.into(),
            fixed_chars,
        })
    }

    /// Returns true if the pattern matches `name`.
    ///
    /// Most patterns have no wildcards other than a `*` before a dot, or a final `*` or `**`. Such a pattern
    /// can match in only one way, so one pass over the name decides. At any other wildcard, this falls back
    /// to `matches`, which needs a `NameIndex`.
    pub fn matches_name(&self, name: &str) -> bool {
        let mut chars = name.chars();
        for (index, token) in self.tokens.iter().enumerate() {
            match token {
                Token::Literal(literal) if chars.next() == Some(*literal) => {}
                Token::Literal(_) => return false,
                Token::AnyRun if index + 1 == self.tokens.len() => return true,
                Token::AnyRunExceptDot
                    if matches!(self.tokens.get(index + 1), None | Some(Token::Literal('.'))) =>
                {
                    let rest = chars.as_str();
                    chars = rest[rest.find('.').unwrap_or(rest.len())..].chars();
                }
                _ => return self.matches(&NameIndex::new(name)),
            }
        }
        chars.next().is_none()
    }

    /// Returns true if the pattern certainly matches every name that `other` matches.
    pub fn covers(&self, other: &Self) -> bool {
        // For each number of `other`'s tokens, whether the tokens so far cover exactly that many.
        let mut reached = vec![false; other.tokens.len() + 1];
        reached[0] = true;
        for token in &self.tokens {
            let is_run = matches!(token, Token::AnyRun | Token::AnyRunExceptDot);
            let mut next = vec![false; reached.len()];
            next[0] = is_run && reached[0];
            for (index, taken) in other.tokens.iter().enumerate() {
                let takes = match (token, taken) {
                    (Token::AnyRun, _) => true,
                    (Token::Literal(_), _) => token == taken,
                    (_, Token::Literal('.') | Token::AnyRun) => false,
                    (Token::AnyCharExceptDot, Token::AnyRunExceptDot) => false,
                    _ => true,
                };
                next[index + 1] = if is_run {
                    reached[index + 1] || (takes && next[index])
                } else {
                    takes && reached[index]
                };
            }
            reached = next;
        }
        reached[other.tokens.len()]
    }

    /// Returns true if the pattern can match more than one name.
    pub fn has_wildcard(&self) -> bool {
        self.tokens
            .iter()
            .any(|token| !matches!(token, Token::Literal(_)))
    }

    /// Returns false if the pattern certainly matches no name that ends in `suffix`. Only the pattern's
    /// literal characters after its last wildcard are compared, so true does not prove that such a name
    /// matches.
    pub fn may_match_suffix(&self, suffix: &str) -> bool {
        let mut tokens = self.tokens.iter().rev();
        for wanted in suffix.chars().rev() {
            match tokens.next() {
                Some(Token::Literal(literal)) if *literal == wanted => {}
                Some(Token::Literal(_)) | None => return false,
                Some(_) => return true,
            }
        }
        true
    }

    /// Returns the approximate heap memory of the pattern, in bytes.
    pub(super) fn memory_bytes(&self) -> usize {
        size_of_val(&*self.tokens)
    }

    /// Returns the worst-case cost of matching a name of `name_bytes` bytes, in steps of about 5 nanoseconds.
    pub(super) fn cost_steps(&self, name_bytes: usize) -> usize {
        name_bytes
            .checked_sub(self.fixed_chars)
            .map_or(0, |spare_chars| self.tokens.len() * (5 + spare_chars / 64))
    }

    /// Returns true if the pattern matches the whole name.
    ///
    /// An asterisk, a `*` or `**` token, can consume different numbers of characters. Instead of
    /// backtracking, this tracks all these alternatives at once, in the bit set `alternatives`. Bit `n` is
    /// set if the tokens so far can match the start of the name while their asterisks consume `n` characters
    /// in total.
    ///
    /// Every other token consumes one character. So for a whole match, the asterisks must consume exactly
    /// `spare_chars` characters: the name's length minus `fixed_chars`. The pattern matches if bit
    /// `spare_chars` is set after the last token.
    fn matches(&self, name: &NameIndex) -> bool {
        let Some(spare_chars) = name.char_count.checked_sub(self.fixed_chars) else {
            return false;
        };
        let mut alternatives = vec![0_u64; spare_chars / 64 + 1];
        alternatives[0] = 1;
        let mut consumed = 0;
        for token in &self.tokens {
            let masks = name.match_masks(*token, consumed);
            if matches!(token, Token::AnyRun | Token::AnyRunExceptDot) {
                extend_over_run(&mut alternatives, masks);
                continue;
            }
            let mut survivors = 0;
            for (word, mask) in alternatives.iter_mut().zip(masks) {
                *word &= mask;
                survivors |= *word;
            }
            if survivors == 0 {
                return false;
            }
            consumed += 1;
        }
        alternatives[spare_chars / 64] >> (spare_chars % 64) & 1 == 1
    }
}

/// Updates the `alternatives` of `GroupPattern::matches` for one asterisk. Both arguments are bit sets, in
/// 64-bit words, lowest bit first:
///
/// * Bit `n` of `alternatives` is set if the asterisks so far can have consumed `n` characters in total.
/// * Bit `n` of `masks` is set if this asterisk accepts the name's next character in that case.
///
/// If bit `n` is set in both, the asterisk can consume that character, so bit `n + 1` of `alternatives` is
/// set too, and so on until the asterisk meets a character that it does not accept. One addition computes
/// this, because its carry propagates through a run of one bits.
fn extend_over_run(alternatives: &mut [u64], masks: impl Iterator<Item = u64>) {
    let mut carry = 0;
    for (word, mask) in alternatives.iter_mut().zip(masks) {
        let sum = u128::from(*word & mask) + u128::from(mask) + carry;
        *word |= sum as u64 ^ mask;
        carry = sum >> 64;
    }
}

/// An index of a name: one row of bits per distinct character, set at that character's positions. Row 0 is
/// all zeros and stands for characters that do not occur.
struct NameIndex {
    char_count: usize,
    /// The length of each row, in 64-bit words.
    words_per_row: usize,
    /// The rows, one after another.
    words: Vec<u64>,
    /// The row of each ASCII character.
    ascii_rows: [u16; 128],
    /// The row of each non-ASCII character in the name.
    other_rows: BTreeMap<char, u16>,
}

impl NameIndex {
    fn new(name: &str) -> Self {
        let char_count = name.chars().count();
        // One extra word, because `match_masks` combines each word with the next.
        let words_per_row = char_count / 64 + 2;
        let mut words = vec![0; words_per_row];
        let mut ascii_rows = [0; 128];
        let mut other_rows = BTreeMap::new();
        let mut rows = 0;
        for (position, ch) in name.chars().enumerate() {
            let row = ascii_rows
                .get_mut(ch as usize)
                .unwrap_or_else(|| other_rows.entry(ch).or_default());
            if *row == 0 {
                rows += 1;
                *row = rows;
                words.resize(words.len() + words_per_row, 0);
            }
            words[usize::from(*row) * words_per_row + position / 64] |= 1 << (position % 64);
        }
        Self {
            char_count,
            words_per_row,
            words,
            ascii_rows,
            other_rows,
        }
    }

    /// Returns one bit per character of the name, starting at position `from`, set where `token` matches. The
    /// bits come in 64-bit words, lowest bit first.
    fn match_masks(&self, token: Token, from: usize) -> impl Iterator<Item = u64> {
        let (row, inverted) = match token {
            Token::Literal(ch) => (self.row_of(ch), 0),
            Token::AnyCharExceptDot | Token::AnyRunExceptDot => (self.row_of('.'), u64::MAX),
            Token::AnyRun => (0, u64::MAX),
        };
        let pairs =
            self.words[row * self.words_per_row..][from / 64..self.words_per_row].windows(2);
        pairs.map(move |pair| {
            ((u128::from(pair[1]) << 64 | u128::from(pair[0])) >> (from % 64)) as u64 ^ inverted
        })
    }

    fn row_of(&self, ch: char) -> usize {
        let row = self
            .ascii_rows
            .get(ch as usize)
            .or_else(|| self.other_rows.get(&ch));
        row.copied().map_or(0, usize::from)
    }
}

impl std::fmt::Display for GroupPattern {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        for token in &self.tokens {
            match token {
                Token::Literal(c @ ('*' | '?' | '\\')) => write!(f, "\\{c}")?,
                Token::Literal(c) => write!(f, "{c}")?,
                Token::AnyCharExceptDot => f.write_str("?")?,
                Token::AnyRunExceptDot => f.write_str("*")?,
                Token::AnyRun => f.write_str("**")?,
            }
        }
        Ok(())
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
            let mut next =
                vec![matched[0] && matches!(token, Token::AnyRun | Token::AnyRunExceptDot)];
            for (position, ch) in name.iter().enumerate() {
                next.push(match token {
                    Token::Literal(literal) => matched[position] && ch == literal,
                    Token::AnyCharExceptDot => matched[position] && *ch != '.',
                    Token::AnyRunExceptDot => {
                        matched[position + 1] || (next[position] && *ch != '.')
                    }
                    Token::AnyRun => matched[position + 1] || next[position],
                });
            }
            matched = next;
        }
        matched[name.len()]
    }

    proptest! {
        #[test]
        fn matching_without_an_index_agrees_with_the_reference_matcher(
            text in "[aü.*?]{1,5}",
            names in vec("[aü.]{0,5}", 50),
        ) {
            let Some(pattern) = GroupPattern::parse(&text) else { return Ok(()) };
            for name in names {
                let chars: Vec<char> = name.chars().collect();
                prop_assert_eq!(pattern.matches_name(&name), naively_matches(&pattern.tokens, &chars));
            }
        }

        #[test]
        fn matching_agrees_with_the_reference_matcher(
            parts in vec(select(vec!["a", "b", ".", "?", "\\*", "ü"]), 0..80),
            asterisks in vec((0_usize..80, select(vec!["*", "**"])), 0..3),
            name in "[ab.ü*]{0,90}",
        ) {
            let mut text: Vec<&str> = parts;
            for (position, asterisk) in asterisks {
                text.insert(position.min(text.len()), asterisk);
            }
            let Some(pattern) = GroupPattern::parse(&text.concat()) else { return Ok(()) };
            let chars: Vec<char> = name.chars().collect();
            prop_assert_eq!(pattern.matches(&NameIndex::new(&name)), naively_matches(&pattern.tokens, &chars));
            // A name that matches by construction.
            let matching_name = text.concat().replace("\\*", "\u{1}").replace('*', "b").replace('?', "a").replace('\u{1}', "*");
            prop_assert!(pattern.matches(&NameIndex::new(&matching_name)));
        }

        /// Long runs of one character match in many ways, including across 64-bit word boundaries.
        #[test]
        fn near_matches_agree_with_the_reference_matcher(
            parts in vec((0_usize..70, select(vec!["*", "**", "?", ".", "ü"]), 0_usize..140), 1..4),
            changes in vec((any::<prop::sample::Index>(), select(vec!['.', 'ü', 'a'])), 0..3),
        ) {
            let mut text = String::new();
            let mut name = String::new();
            for (run, token, filled) in parts {
                text += &("a".repeat(run) + token);
                name += &("a".repeat(run) + &token.replace('*', &"a".repeat(filled)));
            }
            let Some(pattern) = GroupPattern::parse(&(text + "a")) else { return Ok(()) };
            let mut chars: Vec<char> = name.chars().chain(['a']).collect();
            for (position, ch) in changes {
                *position.get_mut(&mut chars) = ch;
            }
            let name_index = NameIndex::new(&String::from_iter(&chars));
            prop_assert_eq!(pattern.matches(&name_index), naively_matches(&pattern.tokens, &chars));
        }
    }

    #[test]
    fn patterns_round_trip_through_their_text() {
        for text in [
            "a?c",
            "a*",
            "**",
            "a.**.z",
            r"\*\?\\",
            "*-*",
            "ü**ü*",
            "*****",
            &"a".repeat(PATTERN_CHARS_MAX),
        ] {
            let pattern = GroupPattern::parse(text).unwrap();
            assert_eq!(
                GroupPattern::parse(&pattern.to_string()).unwrap().tokens,
                pattern.tokens,
                "{text}"
            );
        }
    }

    #[test]
    fn invalid_patterns_are_rejected() {
        for pattern in [
            r"a\",
            r"a\b",
            "",
            "******",
            "a*b*c*d*e*f*",
            &"a".repeat(PATTERN_CHARS_MAX + 1),
        ] {
            assert!(GroupPattern::parse(pattern).is_none(), "{pattern}");
        }
        assert!(GroupPattern::parse("*****").is_some());
        assert!(GroupPattern::parse("a*b*c*d*e*").is_some());
        assert!(GroupPattern::parse(&"a".repeat(PATTERN_CHARS_MAX)).is_some());
    }
}
