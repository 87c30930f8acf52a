//! The filter language for selecting connections: OData expressions, evaluated per connection.
//!
//! ```text
//! filter     = or                                       must be a bool
//! or         = and { "or" and }
//! and        = comparison { "and" comparison }
//! comparison = not { ("eq"|"ne"|"gt"|"ge"|"lt"|"le") not }
//! not        = "not" not | in
//! in         = primary [ "in" ( list | "groups" ) ]
//! list       = "(" [ or ] { "," [ or ] } ")"            empty items are ignored
//! primary    = string | int32 | "true" | "false" | "null" | identifier
//!            | function "(" [ or { "," or } ] ")" | "(" or ")"
//! ```
//!
//! The identifiers `connectionId`, `userId`, `groups` and `protocol` are case-insensitive. Keywords and
//! function names are lowercase. Strings use single quotes, and a quote inside a string is doubled. `not`
//! binds tighter than a comparison, so `not userId eq 'a'` negates a string and is refused.
//!
//! Expressions are type-checked during parsing. Errors are reported there, with a position, and evaluation
//! cannot fail. The string functions count UTF-16 code units. Strings are compared character by character,
//! independently of the locale.
//!
//! Records store a filter as text, so the language is part of the record format: the meaning of a filter must
//! not change within a record version.
//!
//! A filter is compiled once and evaluated for 64 connections at a time, so that logical operators and
//! comparisons with literals cost little, however many there are. A string that must be computed for each
//! connection, such as `tolower(userId)`, is expensive, so a new filter may have only a limited number of
//! them (see [`FILTER_COST_MAX`]). A filter read from a record was accepted earlier and is exempt from that
//! limit.
//!
//! Filters access a connection only through the [`Subject`] trait.

mod compile;
mod evaluate;
mod expression;
mod parse;
mod program;
#[cfg(test)]
mod tests;
mod text;

use std::sync::Arc;

pub use evaluate::set_bit_indexes;
use program::{BoolNode, NumberNode, Program, TextNode};

/// The maximum length of a filter, in bytes.
pub const FILTER_BYTES_MAX: usize = 16 * 1024;
/// The maximum cost of a filter per connection.
///
/// The width of a string is its estimated length in units of 256 bytes. `connectionId`, `userId` and
/// `protocol` each have width 1. Each of these operations costs at least one:
///
/// * `concat` costs the width of its result, and `length` that of its input.
/// * `substring` costs 3 times the width of its input. `tolower`, `toupper` and `trim` cost 16 times that.
/// * `contains` and `indexof` cost the width of the first string. Unless the second is a literal, they also
///   cost 16 times the smaller width, where the second counts as at least 1.
/// * `startswith`, `endswith` and a comparison of two non-literal strings cost the smaller width.
/// * A numeric comparison costs one, and a test for a computed group name costs 3.
/// * All comparisons of one string with literals together cost one.
///
/// Logical operators, tests for a literal group name and operations on literals alone are free. An expression
/// that occurs several times is computed and counted once.
pub const FILTER_COST_MAX: usize = 100;
/// The maximum number of connections that [`Filter::select`] evaluates at once.
pub const SUBJECTS_MAX: usize = 64;
/// The maximum nesting depth. Each parenthesis, call, list, `not` and comparison adds a level.
pub const FILTER_DEPTH_MAX: usize = 64;

/// The properties that a filter can test. The filter language, like Azure, calls a session a connection.
pub trait Subject {
    /// Returns the connection id.
    fn connection_id(&self) -> &str;
    /// Returns the user id, or `None` for an anonymous connection.
    fn user_id(&self) -> Option<&str>;
    /// Returns the negotiated subprotocol, or `None` for a raw client.
    fn protocol(&self) -> Option<&str>;
    /// Returns the number of groups that the connection is in.
    fn group_count(&self) -> usize;
    /// Returns true if the connection is in `group`.
    fn is_in_group(&self, group: &str) -> bool;
}

/// A validated, compiled filter. `Debug` shows only its size, because the text may contain user ids.
#[derive(Clone)]
pub struct Filter {
    text: Arc<str>,
    program: Arc<Program>,
}

/// A lookup in one of the hub's indexes. It yields connections that a filter may select. See
/// [`Filter::index_lookups`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum IndexLookup<'f> {
    /// The connection with this id.
    Connection(&'f str),
    /// The connections of this user.
    User(&'f str),
    /// The members of this group.
    Group(&'f str),
}

/// An error from parsing a filter.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("Invalid filter at position {position}: {kind}.")]
pub struct FilterError {
    /// The position of the error in the text, in characters from 0. It is 0 if the filter is too long or too
    /// costly.
    pub position: usize,
    /// The kind of error.
    pub kind: FilterErrorKind,
}

/// The kind of a `FilterError`.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum FilterErrorKind {
    /// The length exceeds [`FILTER_BYTES_MAX`].
    #[error("the filter is longer than {FILTER_BYTES_MAX} bytes")]
    TooLong,
    /// The nesting exceeds [`FILTER_DEPTH_MAX`].
    #[error("expressions are nested deeper than {FILTER_DEPTH_MAX}")]
    TooDeep,
    /// The cost exceeds [`FILTER_COST_MAX`].
    #[error(
        "the functions and comparisons of the filter cost more than {FILTER_COST_MAX} per connection"
    )]
    TooCostly,
    /// A syntax error, with a description of the expected token.
    #[error("{0} is expected")]
    Expected(&'static str),
    /// An operand is followed by a token that is not an operator.
    #[error("an operator or the end is expected")]
    MissingOperator {
        /// The position right after that token, in characters from 0.
        token_end: usize,
    },
    /// An unknown identifier, literal or function.
    #[error("'{0}' is not supported")]
    Unsupported(String),
    /// A number that is not an integer, or does not fit in an `i32`.
    #[error("the number is not a 32-bit integer")]
    NotInt32,
    /// A function with too few or too many arguments.
    #[error("wrong number of arguments for this function")]
    ArgumentCount,
    /// A type mismatch.
    #[error("type '{actual}', expected '{expected}'")]
    TypeMismatch {
        /// The expression's type.
        actual: &'static str,
        /// The type required at this position.
        expected: &'static str,
    },
}

impl Filter {
    /// Parses and compiles a new filter, enforcing all limits.
    ///
    /// # Errors
    /// Fails if the filter is invalid, too long, nested too deeply or too costly.
    pub fn parse(text: &str) -> Result<Self, FilterError> {
        let filter = Self::parse_stored(text)?;
        if filter.cost() > FILTER_COST_MAX {
            return Err(FilterError {
                position: 0,
                kind: FilterErrorKind::TooCostly,
            });
        }
        Ok(filter)
    }

    /// Parses and compiles a filter that was accepted earlier, without the cost limit.
    ///
    /// # Errors
    /// Fails if the filter is invalid, too long or nested too deeply.
    pub fn parse_stored(text: &str) -> Result<Self, FilterError> {
        let program = Arc::new(compile::compile(&parse::parse(text)?));
        Ok(Self {
            text: text.into(),
            program,
        })
    }

    /// Returns the filter's cost per connection. See [`FILTER_COST_MAX`].
    pub fn cost(&self) -> usize {
        self.program.cost()
    }

    /// Returns the approximate memory use of the compiled form, in bytes, excluding the source text.
    pub fn compiled_bytes(&self) -> usize {
        // The program's literals are copied from the text, so the text's length approximates their size.
        self.text.len() + self.program.memory_bytes()
    }

    /// Returns the source text, unchanged.
    pub fn as_str(&self) -> &str {
        &self.text
    }

    /// Returns the distinct group names that the filter tests as literals, such as `a` for `'a' in groups`.
    pub fn groups(&self) -> impl ExactSizeIterator<Item = &str> {
        self.program.groups.iter().map(|name| &**name)
    }

    /// Returns true if the filter's result can depend on a connection's groups.
    pub fn tests_groups(&self) -> bool {
        let Program {
            bool_nodes,
            numbers,
            ..
        } = &*self.program;
        let is_test = |node| matches!(node, &BoolNode::InGroup(_) | &BoolNode::InGroupNamed(_));
        bool_nodes.iter().any(is_test) || numbers.contains(&NumberNode::GroupCount)
    }

    /// Returns the group name at position `index` of those that `Filter::groups` yields.
    pub(crate) fn group(&self, index: usize) -> Option<&str> {
        self.program.groups.get(index).map(|name| &**name)
    }

    /// Evaluates the filter for up to [`SUBJECTS_MAX`] connections. Any further ones are not selected.
    ///
    /// `members` has one bitmask for each name that `Filter::groups` yields, in the same order. Bit `i` is
    /// set if `subjects[i]` is in that group. Returns a bitmask in which bit `i` is set if `subjects[i]` is
    /// selected, and the work done, in steps of a few nanoseconds.
    pub fn select(&self, subjects: &[impl Subject], members: &[u64]) -> (u64, usize) {
        let subjects = &subjects[..subjects.len().min(SUBJECTS_MAX)];
        evaluate::evaluate(&self.program, subjects, members)
    }

    /// Returns true if the filter selects this connection.
    pub fn selects(&self, subject: &impl Subject) -> bool {
        let members: Vec<u64> = self
            .groups()
            .map(|group| u64::from(subject.is_in_group(group)))
            .collect();
        self.select(std::slice::from_ref(subject), &members).0 != 0
    }

    /// Returns index lookups that together contain every connection that the filter can select, or `None` if
    /// all connections must be scanned. The indexes are the hub's, by connection id, user and group. The
    /// connections found must still be tested with the filter.
    pub fn index_lookups(&self) -> Option<Vec<IndexLookup<'_>>> {
        let root = &self.program.bool_nodes[self.program.root];
        match root {
            BoolNode::All(operands) => operands
                .iter()
                .find_map(|operand| self.lookups_for(&self.program.bool_nodes[*operand])),
            other => self.lookups_for(other),
        }
    }

    /// Returns lookups that cover every connection for which `node` is true: one per operand if it is an
    /// `or`, and otherwise a single one. Returns `None` if no index can answer `node`, or one of the operands
    /// of the `or`.
    fn lookups_for<'f>(&'f self, node: &'f BoolNode) -> Option<Vec<IndexLookup<'f>>> {
        match node {
            BoolNode::Any(operands) => operands
                .iter()
                .map(|operand| self.single_lookup(&self.program.bool_nodes[*operand]))
                .collect(),
            other => Some(vec![self.single_lookup(other)?]),
        }
    }

    /// Returns the lookup for `node` if it tests for one literal group, connection id or user id.
    fn single_lookup<'f>(&'f self, node: &'f BoolNode) -> Option<IndexLookup<'f>> {
        match node {
            BoolNode::InGroup(group) => Some(IndexLookup::Group(&self.program.groups[*group])),
            BoolNode::EqualsLiteral(literal_set, value) => {
                let literal_set = &self.program.literal_sets[*literal_set];
                let value = literal_set.literals[*value].as_deref()?;
                match self.program.texts[literal_set.text] {
                    TextNode::ConnectionId => Some(IndexLookup::Connection(value)),
                    TextNode::UserId => Some(IndexLookup::User(value)),
                    _ => None,
                }
            }
            _ => None,
        }
    }
}

impl PartialEq for Filter {
    fn eq(&self, other: &Self) -> bool {
        self.text == other.text
    }
}

impl Eq for Filter {}

impl std::fmt::Debug for Filter {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Filter({} bytes)", self.text.len())
    }
}
