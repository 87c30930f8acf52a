//! Evaluates a program, the compiled form of a filter, for up to 64 connections (sessions) at once. A
//! program is a graph of string, integer and boolean nodes, each of which is one operation.
//!
//! A boolean node's results form a `u64` with one bit per connection, so `and`, `or` and `not` cost the same
//! for 64 connections as for one. Every node is evaluated at most once per connection, and `and` and `or`
//! skip the connections that an earlier operand has decided.

use std::borrow::Cow;
use std::cell::OnceCell;

use memchr::memmem::Finder;

use super::program::{
    BoolId, BoolNode, NumberId, NumberNode, PROPERTY_BYTES, Program, TextId, TextNode,
};
use super::text::{
    find, saturating_i64, substring, to_lowercase, to_uppercase, utf16_index, utf16_len,
};
use super::{SUBJECTS_MAX, Subject};

/// Processing this many bytes of a string counts as one step, the unit in which the work of an evaluation
/// is measured.
const BYTES_PER_STEP: usize = 16;

/// Connections are evaluated together until their user ids reach this size, which bounds the memory of the
/// cached strings.
pub const USER_ID_BYTES_AT_ONCE: usize = SUBJECTS_MAX * PROPERTY_BYTES;

/// Returns the bitmask of selected connections and the number of steps taken. There must be at most
/// [`SUBJECTS_MAX`] connections.
pub fn evaluate(program: &Program, subjects: &[impl Subject], members: &[u64]) -> (u64, usize) {
    let mut selected_mask = 0;
    let mut steps = subjects.len();
    let mut mask = 0;
    let mut bytes = 0;
    for (index, subject) in subjects.iter().enumerate() {
        mask |= 1 << index;
        bytes += subject.user_id().map_or(0, str::len);
        if bytes >= USER_ID_BYTES_AT_ONCE || index + 1 == subjects.len() {
            let cache = Cache::new(program);
            let mut evaluator = Evaluator::new(program, subjects, members, &cache);
            selected_mask |= evaluator.evaluate(program.root, mask);
            steps += evaluator.steps;
            mask = 0;
            bytes = 0;
        }
    }
    (selected_mask, steps)
}

/// The strings and integers computed so far, by node. It is not part of the [`Evaluator`], so that a
/// substring can borrow from a cached string.
struct Cache<'p> {
    texts: Vec<Column<Option<Cow<'p, str>>>>,
    numbers: Vec<Column<Option<i64>>>,
    /// For each string literal that is searched for, its searcher.
    finders: Vec<OnceCell<Box<Finder<'p>>>>,
}

impl Cache<'_> {
    fn new(program: &Program) -> Self {
        fn cells<T>(count: usize) -> Vec<OnceCell<T>> {
            std::iter::repeat_with(OnceCell::new).take(count).collect()
        }
        let text_count = program.texts.len();
        Self {
            texts: cells(text_count),
            numbers: cells(program.numbers.len()),
            finders: cells(text_count),
        }
    }
}

/// The value of one node for each connection. It is allocated on first use, because most nodes are literals.
type Column<T> = OnceCell<Box<[OnceCell<T>]>>;

/// Returns the cell for the connection at `index`.
fn cell<T>(column: &Column<T>, index: usize) -> &OnceCell<T> {
    &column.get_or_init(|| (0..SUBJECTS_MAX).map(|_| OnceCell::new()).collect())[index]
}

/// The state of one evaluation. Each `u64` is a bitmask in which bit `i` stands for `subjects[i]`.
struct Evaluator<'p, S> {
    program: &'p Program,
    /// The connections to evaluate the filter for.
    subjects: &'p [S],
    /// For each name in `Program::groups`, the connections that are members of that group.
    members: &'p [u64],
    cache: &'p Cache<'p>,
    /// For each boolean node, the connections for which it has been evaluated.
    evaluated_masks: Vec<u64>,
    /// For each boolean node, the connections for which it evaluated to true.
    true_masks: Vec<u64>,
    /// For each entry of `Program::literal_sets`, the connections whose string has been looked up in that
    /// set. A literal set holds all literals that one string, such as the user id, is compared with.
    searched_masks: Vec<u64>,
    /// For each literal of each set, the connections whose string equals it.
    match_masks: Vec<Vec<u64>>,
    /// The work done so far. A step takes a few nanoseconds.
    steps: usize,
}

impl<'p, S: Subject> Evaluator<'p, S> {
    fn new(
        program: &'p Program,
        subjects: &'p [S],
        members: &'p [u64],
        cache: &'p Cache<'p>,
    ) -> Self {
        let node_count = program.bool_nodes.len();
        Self {
            program,
            subjects,
            members,
            cache,
            evaluated_masks: vec![0; node_count],
            true_masks: vec![0; node_count],
            searched_masks: vec![0; program.literal_sets.len()],
            match_masks: program
                .literal_sets
                .iter()
                .map(|set| vec![0; set.literals.len()])
                .collect(),
            // Setup costs one step per boolean node.
            steps: node_count,
        }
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
            BoolNode::BoolEquals(a, b) => {
                mask & !(self.evaluate(*a, mask) ^ self.evaluate(*b, mask))
            }
            BoolNode::EqualsLiteral(literal_set, literal) => {
                self.equals_literal(*literal_set, *literal, mask)
            }
            BoolNode::InGroup(group) => {
                self.members.get(*group).copied().unwrap_or_default() & mask
            }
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
            if let Some(literal) = set.find(text) {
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
                let a = self.number(*a, index);
                let b = self.number(*b, index);
                comparison.evaluate(a, b)
            }
            BoolNode::InGroupNamed(text) => {
                self.steps += 2;
                let subject = &self.subjects[index];
                self.text(*text, index)
                    .is_some_and(|name| subject.is_in_group(name))
            }
            BoolNode::Contains(a, b) => self.find(*a, *b, index).is_some(),
            BoolNode::StartsWith(a, b) => {
                self.test_strings(*a, *b, index, |text, part| text.starts_with(part))
            }
            BoolNode::EndsWith(a, b) => {
                self.test_strings(*a, *b, index, |text, part| text.ends_with(part))
            }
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
        let a = self.text(a, index);
        let b = self.text(b, index);
        let (Some(a), Some(b)) = (a, b) else {
            return false;
        };
        self.steps += 1 + a.len() / BYTES_PER_STEP;
        predicate(a, b)
    }

    /// Searches the string `a` for `b`. Returns the offset in bytes, or `None` if `b` is absent or either is
    /// null. Runs in linear time for any input.
    fn find(&mut self, a: TextId, b: TextId, index: usize) -> Option<usize> {
        let text = self.text(a, index)?.as_bytes();
        let part = self.text(b, index)?.as_bytes();
        self.steps += 1 + text.len() / BYTES_PER_STEP;
        match self.program.texts[b] {
            TextNode::Literal(_) => self.cache.finders[b]
                .get_or_init(|| Box::new(Finder::new(part)))
                .find(text),
            _ => find(text, part),
        }
    }

    /// Evaluates a string node for the connection at `index`. `None` means null.
    #[inline]
    fn text(&mut self, id: TextId, index: usize) -> Option<&'p str> {
        let subject = &self.subjects[index];
        match &self.program.texts[id] {
            TextNode::Literal(text) => Some(text),
            TextNode::ConnectionId => Some(subject.connection_id()),
            TextNode::UserId => subject.user_id(),
            TextNode::Protocol => subject.protocol(),
            call => cell(&self.cache.texts[id], index)
                .get_or_init(|| self.call(call, index))
                .as_deref(),
        }
    }

    /// Evaluates a string function. Returns `None` for the kinds of node that `text` handles itself.
    fn call(&mut self, call: &TextNode, index: usize) -> Option<Cow<'p, str>> {
        self.steps += 2;
        Some(match *call {
            TextNode::Lower(operand) => to_lowercase(self.read(operand, index)?).into(),
            TextNode::Upper(operand) => to_uppercase(self.read(operand, index)?).into(),
            TextNode::Trim(operand) => self.read(operand, index)?.trim().into(),
            TextNode::Substring(operand, start, length) => {
                let length = match length {
                    Some(length) => Some(self.number(length, index)?),
                    None => None,
                };
                substring(
                    self.read(operand, index)?,
                    self.number(start, index)?,
                    length,
                )?
            }
            TextNode::Concat(a, b) => match (self.read(a, index), self.read(b, index)) {
                (Some(first), Some(second)) => [first, second].concat().into(),
                (first, second) => first.or(second)?.into(),
            },
            TextNode::Literal(_)
            | TextNode::ConnectionId
            | TextNode::UserId
            | TextNode::Protocol => {
                return None;
            }
        })
    }

    /// Like `text`, and counts the steps for one pass over the string.
    fn read(&mut self, id: TextId, index: usize) -> Option<&'p str> {
        let text = self.text(id, index)?;
        self.steps += text.len() / BYTES_PER_STEP;
        Some(text)
    }

    /// Evaluates an integer node for the connection at `index`. `None` means null.
    fn number(&mut self, id: NumberId, index: usize) -> Option<i64> {
        let column = &self.cache.numbers[id];
        match self.program.numbers[id] {
            NumberNode::Literal(number) => Some(number),
            NumberNode::GroupCount => Some(saturating_i64(self.subjects[index].group_count())),
            NumberNode::Length(text) => {
                *cell(column, index).get_or_init(|| self.read(text, index).map(utf16_len))
            }
            NumberNode::IndexOf(a, b) => *cell(column, index).get_or_init(|| {
                Some(utf16_index(
                    self.text(a, index).unwrap_or_default(),
                    self.find(a, b, index),
                ))
            }),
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
