//! The compiled form of a filter, in which each distinct subexpression appears once.
//!
//! [`compile`](super::compile) builds it, and [`run`](super::run) evaluates it for many connections at once.

use std::cmp::Ordering;

use super::expression::Comparison;

/// An index into [`Program::texts`].
pub type TextId = usize;
/// An index into [`Program::numbers`].
pub type NumberId = usize;
/// An index into [`Program::truths`].
pub type TruthId = usize;

/// A compiled filter: a graph of nodes, with one list per type. Within a list, operands precede their users.
#[derive(Debug, Default)]
pub struct Program {
    /// The node for the whole filter.
    pub root: TruthId,
    /// The boolean nodes.
    pub truths: Vec<Truth>,
    /// The string nodes.
    pub texts: Vec<Text>,
    /// The cost of each string node.
    pub text_costs: Vec<TextCost>,
    /// The integer nodes.
    pub numbers: Vec<Number>,
    /// The strings that are compared with literals.
    pub asked: Vec<Asked>,
    /// The distinct group names. Each membership is looked up at most once per connection.
    pub groups: Vec<Box<str>>,
}

/// A node that evaluates to a string or null.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Text {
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
    /// A substring, given by its start and optional length.
    Substring(TextId, NumberId, Option<NumberId>),
    /// A concatenation. Null only if both operands are null.
    Concat(TextId, TextId),
}

/// The cost of a string node, in the unit of `FILTER_VALUES_MAX`.
#[derive(Debug, Clone, Copy)]
pub struct TextCost {
    /// The cost of computing the string, including its operands.
    values: usize,
    /// The string's estimated length, where one connection property counts as 1.
    width: usize,
}

/// A node that evaluates to an integer or null.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Number {
    /// A constant.
    Literal(i64),
    /// The number of groups that the connection is in.
    GroupCount,
    /// The length of a string, or null if the string is null.
    Length(TextId),
    /// The position of the second string in the first, or -1 if it is absent or either is null.
    IndexOf(TextId, TextId),
}

/// A node that evaluates to true or false, never null.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Truth {
    /// A constant.
    Always(bool),
    /// Logical negation.
    Not(TruthId),
    /// Logical `and` of two or more operands, cheapest first.
    All(Vec<TruthId>),
    /// Logical `or` of two or more operands, cheapest first.
    Any(Vec<TruthId>),
    /// True if both operands have the same value.
    Same(TruthId, TruthId),
    /// True if a string equals a literal. Holds an index into [`Program::asked`] and one into its `values`.
    Is(usize, usize),
    /// True if two strings are equal or both null.
    SameText(TextId, TextId),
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
pub struct Asked {
    /// The string being compared.
    pub text: TextId,
    /// The literals. `None` means null.
    pub values: Vec<Option<Box<str>>>,
    /// Indexes into `values`, sorted by [`Asked::order`].
    pub sorted: Vec<usize>,
}

impl Asked {
    /// Orders by length first, so that most comparisons need not read the contents.
    pub fn order(a: Option<&str>, b: Option<&str>) -> Ordering {
        let key = |text: Option<&'_ str>| text.map(str::len);
        key(a).cmp(&key(b)).then_with(|| a.cmp(&b))
    }

    /// Returns the index of `text` in `values`.
    pub fn find(&self, text: Option<&str>) -> Option<usize> {
        let at = self.sorted.binary_search_by(|at| Self::order(self.values[*at].as_deref(), text));
        Some(self.sorted[at.ok()?])
    }
}

/// This many bytes of a literal cost as much as one connection property.
const LITERAL_BYTES_PER_VALUE: usize = 256;

impl Program {
    /// Returns the worst-case cost per connection. See [`FILTER_VALUES_MAX`](super::FILTER_VALUES_MAX).
    pub fn values(&self) -> usize {
        let mut is_needed = vec![false; self.truths.len()];
        is_needed[self.root] = true;
        let mut is_asked = vec![false; self.asked.len()];
        let mut values = 0;
        for id in (0..=self.root).rev() {
            if !is_needed[id] {
                continue;
            }
            match &self.truths[id] {
                Truth::Not(of) => is_needed[*of] = true,
                Truth::All(of) | Truth::Any(of) => of.iter().for_each(|id| is_needed[*id] = true),
                Truth::Same(a, b) => [a, b].into_iter().for_each(|id| is_needed[*id] = true),
                Truth::Is(asked, _) => is_asked[*asked] = true,
                leaf => values += self.values_of(leaf),
            }
        }
        let of_asked = |(asked, _): (&Asked, _)| self.text_values(asked.text).max(1);
        values + self.asked.iter().zip(is_asked).filter(|(_, is)| *is).map(of_asked).sum::<usize>()
    }

    /// Returns the approximate memory use in bytes, excluding the contents of literals.
    pub fn memory_bytes(&self) -> usize {
        /// Overhead per item: most have a small allocation of their own, or an entry in an operand list.
        const BESIDE_ITEM_BYTES: usize = 8;

        fn list<T>(items: &Vec<T>) -> usize {
            items.capacity() * size_of::<T>() + items.len() * BESIDE_ITEM_BYTES
        }

        let Self { root: _, truths, texts, text_costs, numbers, asked, groups } = self;
        let values: usize = asked.iter().map(|asked| list(&asked.values) + list(&asked.sorted)).sum();
        list(truths) + list(texts) + list(text_costs) + list(numbers) + list(asked) + list(groups) + values
    }

    /// Returns the cost per connection of a boolean node, excluding its boolean operands.
    pub fn values_of(&self, truth: &Truth) -> usize {
        match truth {
            Truth::Always(_)
            | Truth::Not(_)
            | Truth::All(_)
            | Truth::Any(_)
            | Truth::Same(..)
            | Truth::InGroup(_) => 0,
            Truth::Is(asked, _) => self.text_values(self.asked[*asked].text),
            Truth::Compare(_, a, b) => 1 + self.number_values(*a) + self.number_values(*b),
            Truth::InGroupNamed(text) => 1 + self.text_values(*text),
            Truth::SameText(a, b)
            | Truth::Contains(a, b)
            | Truth::StartsWith(a, b)
            | Truth::EndsWith(a, b) => self.width(*a) + self.text_values(*a) + self.text_values(*b),
        }
    }

    fn number_values(&self, id: NumberId) -> usize {
        match self.numbers[id] {
            Number::Literal(_) | Number::GroupCount => 0,
            Number::Length(text) => self.width(text) + self.text_values(text),
            Number::IndexOf(a, b) => self.width(a) + self.text_values(a) + self.text_values(b),
        }
    }

    /// Returns the cost of a string node. Its operands must already be in the program.
    pub fn cost_of(&self, text: &Text) -> TextCost {
        let cost = |id: &TextId| self.text_costs[*id];
        let (parts, width) = match text {
            Text::Literal(text) => {
                return TextCost { values: 0, width: text.len() / LITERAL_BYTES_PER_VALUE };
            }
            Text::ConnectionId | Text::UserId | Text::Protocol => return TextCost { values: 0, width: 1 },
            Text::Lower(of) | Text::Upper(of) | Text::Trim(of) => (cost(of).values, cost(of).width),
            Text::Substring(of, start, length) => {
                let length = length.map_or(0, |length| self.number_values(length));
                (cost(of).values + self.number_values(*start) + length, cost(of).width)
            }
            Text::Concat(a, b) => (cost(a).values + cost(b).values, cost(a).width + cost(b).width),
        };
        TextCost { values: parts + width, width }
    }

    /// Returns the cost of one use of a string. Strings are not cached, so every use pays it.
    fn text_values(&self, id: TextId) -> usize {
        self.text_costs[id].values
    }

    fn width(&self, id: TextId) -> usize {
        self.text_costs[id].width
    }
}
