//! The compiled form of a filter, in which each distinct subexpression appears once.
//!
//! [`compile`](super::compile) builds it, and [`evaluate`](super::evaluate) evaluates it for many connections
//! at once.

use std::cmp::Ordering;

use super::expression::Comparison;

/// An index into [`Program::texts`].
pub type TextId = usize;
/// An index into [`Program::numbers`].
pub type NumberId = usize;
/// An index into [`Program::bool_nodes`].
pub type BoolId = usize;

/// A compiled filter: a graph of nodes, with one list per type. Within a list, a node comes after its
/// operands.
#[derive(Debug, Default)]
pub struct Program {
    /// The node for the whole filter.
    pub root: BoolId,
    /// The boolean nodes.
    pub bool_nodes: Vec<BoolNode>,
    /// The string nodes.
    pub texts: Vec<TextNode>,
    /// The cost of each string node.
    pub text_costs: Vec<TextCost>,
    /// The integer nodes.
    pub numbers: Vec<NumberNode>,
    /// One set for each string node that is compared with literals.
    pub literal_sets: Vec<LiteralSet>,
    /// The distinct group names that the filter tests as literals. `BoolNode::InGroup` refers to them by
    /// index.
    pub groups: Vec<Box<str>>,
}

/// A node that evaluates to a string or null.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum TextNode {
    /// A constant.
    Literal(Box<str>),
    /// The connection's id.
    ConnectionId,
    /// The connection's user id.
    UserId,
    /// The connection's subprotocol.
    Protocol,
    /// The operand in lowercase.
    Lower(TextId),
    /// The operand in uppercase.
    Upper(TextId),
    /// The operand without leading and trailing whitespace.
    Trim(TextId),
    /// A substring, given by its start and optional length in UTF-16 code units. Null if an operand is null
    /// or the range is out of bounds.
    Substring(TextId, NumberId, Option<NumberId>),
    /// A concatenation. Null only if both operands are null.
    Concat(TextId, TextId),
}

/// The cost of a string node for one connection, in the unit of [`FILTER_COST_MAX`](super::FILTER_COST_MAX).
#[derive(Debug, Clone, Copy)]
pub struct TextCost {
    /// The cost of the node's own operation.
    own: usize,
    /// The cost of computing the string, including its operands.
    total: usize,
    /// The string's estimated length in bytes.
    width: usize,
}

/// A node that evaluates to an integer or null.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum NumberNode {
    /// A constant.
    Literal(i64),
    /// The number of groups that the connection is in.
    GroupCount,
    /// The length of a string in UTF-16 code units, or null if the string is null.
    Length(TextId),
    /// The index of the second string in the first, in UTF-16 code units, or -1 if it is absent or either is
    /// null.
    IndexOf(TextId, TextId),
}

/// A node that evaluates to true or false, never null.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum BoolNode {
    /// A constant.
    Constant(bool),
    /// Logical negation.
    Not(BoolId),
    /// Logical `and` of two or more operands, cheapest first.
    All(Vec<BoolId>),
    /// Logical `or` of two or more operands, cheapest first.
    Any(Vec<BoolId>),
    /// True if both operands have the same value.
    BoolEquals(BoolId, BoolId),
    /// True if a string equals a literal. Holds the index of a set in [`Program::literal_sets`], and the
    /// index of the literal in that set.
    EqualsLiteral(usize, usize),
    /// True if two strings are equal or both null.
    TextEquals(TextId, TextId),
    /// A comparison of two numbers.
    Compare(Comparison, NumberId, NumberId),
    /// True if the connection is in the group at this index of [`Program::groups`].
    InGroup(usize),
    /// True if the connection is in the group with this computed name.
    InGroupNamed(TextId),
    /// True if the first string contains the second. False if either is null.
    Contains(TextId, TextId),
    /// True if the first string starts with the second. False if either is null.
    StartsWith(TextId, TextId),
    /// True if the first string ends with the second. False if either is null.
    EndsWith(TextId, TextId),
}

/// A string and all literals that it is compared with. One binary search decides all these comparisons.
#[derive(Debug)]
pub struct LiteralSet {
    /// The string being compared.
    pub text: TextId,
    /// The literals. `None` means null.
    pub literals: Vec<Option<Box<str>>>,
    /// Indexes into `literals`, in the order that [`LiteralSet::compare`] gives those literals.
    pub sorted_indexes: Vec<usize>,
}

impl LiteralSet {
    /// Compares two literals. Orders by length first, so that most comparisons need not read the contents.
    pub fn compare(a: Option<&str>, b: Option<&str>) -> Ordering {
        let key = |text: Option<&'_ str>| text.map(str::len);
        key(a).cmp(&key(b)).then_with(|| a.cmp(&b))
    }

    /// Returns the index in `literals` of the literal that equals `text`, if there is one. A `text` of `None`
    /// means null.
    pub fn find(&self, text: Option<&str>) -> Option<usize> {
        let compare = |index: &usize| Self::compare(self.literals[*index].as_deref(), text);
        let position = self.sorted_indexes.binary_search_by(compare).ok()?;
        Some(self.sorted_indexes[position])
    }
}

/// The assumed length of a connection property, such as the user id. One pass over this many bytes costs one.
pub const PROPERTY_BYTES: usize = 256;
/// An operation that handles one character at a time costs as much as this many passes.
const CHARACTER_WEIGHT: usize = 16;
/// Counting code units up to the bounds of a substring costs as much as this many passes.
const SUBSTRING_WEIGHT: usize = 3;
/// The cost of looking up a computed name in a connection's groups.
const GROUP_LOOKUP_COST: usize = 3;

/// Returns the cost of an operation that passes over `bytes` bytes. No operation is free.
fn pass_cost(bytes: usize) -> usize {
    (bytes / PROPERTY_BYTES).max(1)
}

impl Program {
    /// Returns the worst-case cost per connection. See [`FILTER_COST_MAX`](super::FILTER_COST_MAX).
    pub fn cost(&self) -> usize {
        let texts = self.text_costs.iter().map(|cost| cost.own);
        let numbers = self.numbers.iter().map(|node| self.own_number_cost(node));
        let bools = self.bool_nodes.iter().map(|node| self.own_bool_cost(node));
        texts.chain(numbers).chain(bools).sum::<usize>() + self.literal_sets.len()
    }

    /// Returns the approximate memory use in bytes, excluding the contents of literals.
    pub fn memory_bytes(&self) -> usize {
        /// Overhead per item: most have a small allocation of their own, or an entry in an operand list.
        const ITEM_OVERHEAD_BYTES: usize = 8;

        fn list_bytes<T>(items: &Vec<T>) -> usize {
            items.capacity() * size_of::<T>() + items.len() * ITEM_OVERHEAD_BYTES
        }

        let Self {
            root: _,
            bool_nodes,
            texts,
            text_costs,
            numbers,
            literal_sets,
            groups,
        } = self;
        let set_bytes =
            |set: &LiteralSet| list_bytes(&set.literals) + list_bytes(&set.sorted_indexes);
        list_bytes(bool_nodes)
            + list_bytes(texts)
            + list_bytes(text_costs)
            + list_bytes(numbers)
            + list_bytes(literal_sets)
            + list_bytes(groups)
            + literal_sets.iter().map(set_bytes).sum::<usize>()
    }

    /// Returns the cost per connection of a boolean node, including the strings and integers that it needs.
    pub fn bool_cost(&self, node: &BoolNode) -> usize {
        let operand_cost = match *node {
            BoolNode::EqualsLiteral(literal_set, _) => {
                self.text_cost(self.literal_sets[literal_set].text)
            }
            BoolNode::Compare(_, a, b) => self.number_cost(a) + self.number_cost(b),
            BoolNode::InGroupNamed(text) => self.text_cost(text),
            BoolNode::TextEquals(a, b)
            | BoolNode::Contains(a, b)
            | BoolNode::StartsWith(a, b)
            | BoolNode::EndsWith(a, b) => self.text_cost(a) + self.text_cost(b),
            _ => 0,
        };
        self.own_bool_cost(node) + operand_cost
    }

    fn own_bool_cost(&self, node: &BoolNode) -> usize {
        match *node {
            BoolNode::Constant(_)
            | BoolNode::Not(_)
            | BoolNode::All(_)
            | BoolNode::Any(_)
            | BoolNode::BoolEquals(..)
            | BoolNode::EqualsLiteral(..)
            | BoolNode::InGroup(_) => 0,
            BoolNode::Compare(..) => 1,
            BoolNode::InGroupNamed(_) => GROUP_LOOKUP_COST,
            BoolNode::Contains(a, b) => self.search_cost(a, b),
            BoolNode::TextEquals(a, b) | BoolNode::StartsWith(a, b) | BoolNode::EndsWith(a, b) => {
                pass_cost(self.width(a).min(self.width(b)))
            }
        }
    }

    /// Returns the cost of searching the string `a` for `b`. Only the search for a literal is prepared once
    /// for all connections.
    fn search_cost(&self, a: TextId, b: TextId) -> usize {
        let slow_bytes = match self.texts[b] {
            TextNode::Literal(_) => 0,
            _ => self.width(a).min(self.width(b).max(PROPERTY_BYTES)),
        };
        pass_cost(self.width(a) + CHARACTER_WEIGHT * slow_bytes)
    }

    /// Returns the cost of an integer node, including its operands.
    fn number_cost(&self, id: NumberId) -> usize {
        let operand_cost = match self.numbers[id] {
            NumberNode::Literal(_) | NumberNode::GroupCount => 0,
            NumberNode::Length(text) => self.text_cost(text),
            NumberNode::IndexOf(a, b) => self.text_cost(a) + self.text_cost(b),
        };
        self.own_number_cost(&self.numbers[id]) + operand_cost
    }

    fn own_number_cost(&self, node: &NumberNode) -> usize {
        match *node {
            NumberNode::Literal(_) | NumberNode::GroupCount => 0,
            NumberNode::Length(text) => pass_cost(self.width(text)),
            NumberNode::IndexOf(a, b) => self.search_cost(a, b),
        }
    }

    /// Returns the cost of a string node. Its operands must already be in the program.
    pub fn compute_text_cost(&self, text: &TextNode) -> TextCost {
        let (own, operand_cost, width) = match *text {
            TextNode::Literal(ref text) => (0, 0, text.len()),
            TextNode::ConnectionId | TextNode::UserId | TextNode::Protocol => {
                (0, 0, PROPERTY_BYTES)
            }
            TextNode::Lower(a) | TextNode::Upper(a) | TextNode::Trim(a) => (
                pass_cost(CHARACTER_WEIGHT * self.width(a)),
                self.text_cost(a),
                self.width(a),
            ),
            TextNode::Substring(a, start, length) => {
                let number_cost =
                    self.number_cost(start) + length.map_or(0, |id| self.number_cost(id));
                let width = match length.map(|id| self.numbers[id]) {
                    // A UTF-16 code unit takes at most three bytes.
                    Some(NumberNode::Literal(units @ 0..)) => {
                        self.width(a).min((units as usize).saturating_mul(3))
                    }
                    _ => self.width(a),
                };
                (
                    pass_cost(SUBSTRING_WEIGHT * self.width(a)),
                    self.text_cost(a) + number_cost,
                    width,
                )
            }
            TextNode::Concat(a, b) => {
                let width = self.width(a) + self.width(b);
                (
                    pass_cost(width),
                    self.text_cost(a) + self.text_cost(b),
                    width,
                )
            }
        };
        TextCost {
            own,
            total: own + operand_cost,
            width,
        }
    }

    /// Returns the cost of a string node, including its operands.
    fn text_cost(&self, id: TextId) -> usize {
        self.text_costs[id].total
    }

    /// Returns a string's estimated length in bytes.
    fn width(&self, id: TextId) -> usize {
        self.text_costs[id].width
    }
}
