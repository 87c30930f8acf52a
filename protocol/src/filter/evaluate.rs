//! Evaluates a *program*, the compiled form of a filter, for up to 64 connections (sessions) at once. A
//! program is a graph of string, integer and boolean *nodes*, each of which is one operation.
//!
//! A boolean node's results form a `u64` with one bit per connection, so `and`, `or` and `not` cost the same
//! for 64 connections as for one. A boolean node is evaluated at most once per connection, and `and` and `or`
//! skip the connections that an earlier operand has decided. String and integer nodes are computed again for
//! each use.

use std::borrow::Cow;

use super::program::{BoolId, BoolNode, NumberId, NumberNode, Program, TextId, TextNode};
use super::text::{contains, index_of, saturating_i64, substring, to_lowercase, to_uppercase, utf16_len};
use super::{SUBJECTS_MAX, Subject};

/// Processing this many bytes of a string counts as one *step*, the unit in which the work of an evaluation
/// is measured.
const BYTES_PER_STEP: usize = 16;

/// The state of one evaluation. Each `u64` is a bitmask in which bit `i` stands for `subjects[i]`.
pub struct Evaluator<'p, S> {
    program: &'p Program,
    /// The connections to evaluate the filter for.
    subjects: &'p [S],
    /// For each name in `Program::groups`, the connections that are members of that group.
    members: &'p [u64],
    /// For each boolean node, the connections for which it has been evaluated.
    evaluated_masks: Vec<u64>,
    /// For each boolean node, the connections for which it evaluated to true.
    true_masks: Vec<u64>,
    /// For each entry of `Program::literal_sets`, the connections whose string has been looked up in that
    /// set. A *literal set* holds all literals that one string, such as the user id, is compared with.
    searched_masks: Vec<u64>,
    /// For each literal of each set, the connections whose string equals it.
    match_masks: Vec<Vec<u64>>,
    /// The work done so far. A step takes a few nanoseconds.
    steps: usize,
}

impl<'p, S: Subject> Evaluator<'p, S> {
    /// Prepares an evaluation. Connections beyond [`SUBJECTS_MAX`] are ignored.
    pub fn new(program: &'p Program, subjects: &'p [S], members: &'p [u64]) -> Self {
        let node_count = program.bool_nodes.len();
        Self {
            program,
            subjects,
            members,
            evaluated_masks: vec![0; node_count],
            true_masks: vec![0; node_count],
            searched_masks: vec![0; program.literal_sets.len()],
            match_masks: program.literal_sets.iter().map(|set| vec![0; set.literals.len()]).collect(),
            steps: 0,
        }
    }

    /// Returns the bitmask of selected connections and the number of steps taken.
    pub fn run(mut self) -> (u64, usize) {
        let all_mask = match self.subjects.len() {
            SUBJECTS_MAX.. => u64::MAX,
            count => (1 << count) - 1,
        };
        let selected_mask = self.evaluate(self.program.root, all_mask);
        // Setup costs one step per boolean node and one per connection.
        (selected_mask, self.steps + self.evaluated_masks.len() + self.subjects.len())
    }

    /// Returns the connections in `mask` for which node `id` is true, and caches the result.
    fn evaluate(&mut self, id: BoolId, mask: u64) -> u64 {
        let unevaluated_mask = mask & !self.evaluated_masks[id];
        if unevaluated_mask != 0 {
            self.steps += 1;
            let result = self.evaluate_uncached(id, unevaluated_mask);
            self.true_masks[id] |= result & unevaluated_mask;
            self.evaluated_masks[id] |= unevaluated_mask;
        }
        self.true_masks[id] & mask
    }

    fn evaluate_uncached(&mut self, id: BoolId, mask: u64) -> u64 {
        let program = self.program;
        match &program.bool_nodes[id] {
            BoolNode::Constant(true) => mask,
            BoolNode::Constant(false) => 0,
            BoolNode::Not(operand) => mask & !self.evaluate(*operand, mask),
            BoolNode::All(operands) => {
                let mut true_mask = mask;
                for operand in operands {
                    if true_mask == 0 {
                        break;
                    }
                    true_mask = self.evaluate(*operand, true_mask);
                }
                true_mask
            }
            BoolNode::Any(operands) => {
                let mut true_mask = 0;
                for operand in operands {
                    if true_mask == mask {
                        break;
                    }
                    true_mask |= self.evaluate(*operand, mask & !true_mask);
                }
                true_mask
            }
            BoolNode::BoolEquals(a, b) => mask & !(self.evaluate(*a, mask) ^ self.evaluate(*b, mask)),
            BoolNode::EqualsLiteral(literal_set, literal) => {
                self.equals_literal(*literal_set, *literal, mask)
            }
            BoolNode::InGroup(group) => self.members.get(*group).copied().unwrap_or_default() & mask,
            leaf => {
                let mut result = 0;
                for index in set_bit_indexes(mask) {
                    result |= u64::from(self.evaluate_leaf(leaf, index)) << index;
                }
                result
            }
        }
    }

    /// Returns the connections in `mask` whose string equals the literal at index `literal` of the set at
    /// index `literal_set`. Each connection's string is looked up in the set only once, which gives the
    /// result for all of its literals.
    fn equals_literal(&mut self, literal_set: usize, literal: usize, mask: u64) -> u64 {
        let set = &self.program.literal_sets[literal_set];
        for index in set_bit_indexes(mask & !self.searched_masks[literal_set]) {
            let text = self.text(set.text, index);
            // Every search counts as four steps, enough for the ten comparisons of a set of a thousand
            // literals.
            self.steps += 4;
            if let Some(literal) = set.find(text.as_deref()) {
                self.match_masks[literal_set][literal] |= 1 << index;
            }
        }
        self.searched_masks[literal_set] |= mask;
        self.match_masks[literal_set][literal] & mask
    }

    /// Evaluates a node without boolean operands for the connection at `index`. Returns false for the kinds
    /// of node that `evaluate_uncached` handles for all connections at once.
    fn evaluate_leaf(&mut self, leaf: &BoolNode, index: usize) -> bool {
        self.steps += 1;
        match leaf {
            BoolNode::TextEquals(a, b) => self.text(*a, index) == self.text(*b, index),
            BoolNode::Compare(comparison, a, b) => {
                let (a, b) = (self.number(*a, index), self.number(*b, index));
                comparison.evaluate(a, b)
            }
            BoolNode::InGroupNamed(text) => {
                self.steps += 2;
                let subject = &self.subjects[index];
                self.text(*text, index).is_some_and(|name| subject.is_in_group(&name))
            }
            BoolNode::Contains(a, b) => self.test_strings(*a, *b, index, contains),
            BoolNode::StartsWith(a, b) => {
                self.test_strings(*a, *b, index, |text, part| text.starts_with(part))
            }
            BoolNode::EndsWith(a, b) => self.test_strings(*a, *b, index, |text, part| text.ends_with(part)),
            BoolNode::Constant(_)
            | BoolNode::Not(_)
            | BoolNode::All(_)
            | BoolNode::Any(_)
            | BoolNode::BoolEquals(..)
            | BoolNode::EqualsLiteral(..)
            | BoolNode::InGroup(_) => false,
        }
    }

    /// Applies `predicate` to two strings of the connection at `index`. Returns false if either is null.
    fn test_strings(
        &mut self,
        a: TextId,
        b: TextId,
        index: usize,
        predicate: impl Fn(&str, &str) -> bool,
    ) -> bool {
        let Some((a, b)) = self.text(a, index).zip(self.text(b, index)) else { return false };
        self.steps += 1 + a.len() / BYTES_PER_STEP;
        predicate(&a, &b)
    }

    /// Evaluates a string node for the connection at `index`. `None` means null.
    fn text(&mut self, id: TextId, index: usize) -> Option<Cow<'p, str>> {
        let subject = &self.subjects[index];
        let text: Cow<'p, str> = match &self.program.texts[id] {
            TextNode::Literal(text) => return Some(Cow::Borrowed(text)),
            TextNode::ConnectionId => return Some(subject.connection_id().into()),
            TextNode::UserId => return subject.user_id().map(Cow::from),
            TextNode::Protocol => return subject.protocol().map(Cow::from),
            TextNode::Lower(operand) => to_lowercase(&self.text(*operand, index)?).into(),
            TextNode::Upper(operand) => to_uppercase(&self.text(*operand, index)?).into(),
            TextNode::Trim(operand) => match self.text(*operand, index)? {
                Cow::Borrowed(text) => text.trim().into(),
                Cow::Owned(text) => text.trim().to_owned().into(),
            },
            TextNode::Substring(operand, start, length) => {
                let text = self.text(*operand, index)?;
                let start = self.number(*start, index)?;
                let length = match length {
                    Some(length) => Some(self.number(*length, index)?),
                    None => None,
                };
                self.steps += text.len() / BYTES_PER_STEP;
                substring(&text, start, length)?.into()
            }
            TextNode::Concat(a, b) => match (self.text(*a, index), self.text(*b, index)) {
                (None, None) => return None,
                (first, second) => [first.unwrap_or_default(), second.unwrap_or_default()].concat().into(),
            },
        };
        self.steps += 2 + text.len() / BYTES_PER_STEP;
        Some(text)
    }

    /// Evaluates an integer node for the connection at `index`. `None` means null.
    fn number(&mut self, id: NumberId, index: usize) -> Option<i64> {
        match self.program.numbers[id] {
            NumberNode::Literal(number) => Some(number),
            NumberNode::GroupCount => Some(saturating_i64(self.subjects[index].group_count())),
            NumberNode::Length(text) => {
                let text = self.text(text, index)?;
                self.steps += text.len() / BYTES_PER_STEP;
                Some(utf16_len(&text))
            }
            NumberNode::IndexOf(a, b) => {
                let Some((a, b)) = self.text(a, index).zip(self.text(b, index)) else { return Some(-1) };
                self.steps += 1 + a.len() / BYTES_PER_STEP;
                Some(index_of(&a, &b))
            }
        }
    }
}

/// Returns the indexes of the set bits, lowest first.
pub fn set_bit_indexes(mut word: u64) -> impl Iterator<Item = usize> {
    std::iter::from_fn(move || {
        let index = word.trailing_zeros();
        // Clear the lowest set bit.
        word &= word.checked_sub(1)?;
        Some(index as usize)
    })
}
