//! The syntax tree and types of the filter language.

/// The static type of an expression.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Type {
    /// A string or null.
    String,
    /// A number or null.
    Int,
    /// True or false.
    Bool,
    /// The collection of groups that the tested connection (session) is in.
    Groups,
    /// Only null.
    Null,
}

impl Type {
    /// Returns the type's name for error messages.
    pub fn name(self) -> &'static str {
        match self {
            Self::String => "string",
            Self::Int => "int",
            Self::Bool => "bool",
            Self::Groups => "collection",
            Self::Null => "null",
        }
    }
}

/// A type-checked expression.
#[derive(Debug, PartialEq)]
pub enum Expression {
    /// A string literal.
    String(String),
    /// An integer literal.
    Int(i32),
    /// A boolean literal.
    Bool(bool),
    /// The literal `null`.
    Null,
    /// A property of the connection.
    Identifier(Identifier),
    /// A function call.
    Call(Function, Vec<Expression>),
    /// Logical negation.
    Not(Box<Expression>),
    /// A comparison of two values.
    Compare(Comparison, Box<[Expression; 2]>),
    /// True if the value equals an item of the list.
    InList(Box<Expression>, Vec<Expression>),
    /// True if the value names one of the connection's groups.
    InGroups(Box<Expression>),
    /// Logical `and` of two or more operands.
    All(Vec<Expression>),
    /// Logical `or` of two or more operands.
    Any(Vec<Expression>),
}

/// A connection property that a filter can refer to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Identifier {
    /// `connectionId`: a string.
    ConnectionId,
    /// `userId`: a string, or null for an anonymous connection.
    UserId,
    /// `groups`: the names of the groups that the connection is in.
    Groups,
    /// `protocol`: the name of the subprotocol, or null for a raw client.
    Protocol,
}

impl Identifier {
    /// Looks up an identifier by name, ignoring ASCII case.
    pub fn from_name(name: &str) -> Option<Self> {
        let names = [
            ("connectionId", Self::ConnectionId),
            ("userId", Self::UserId),
            ("groups", Self::Groups),
            ("protocol", Self::Protocol),
        ];
        let (_, identifier) = names
            .into_iter()
            .find(|(candidate, _)| name.eq_ignore_ascii_case(candidate))?;
        Some(identifier)
    }

    /// Returns the identifier's type.
    pub fn result_type(self) -> Type {
        if self == Self::Groups {
            Type::Groups
        } else {
            Type::String
        }
    }
}

/// A comparison operator.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Comparison {
    /// Equal; null equals null.
    Equal,
    /// Not equal.
    NotEqual,
    /// Greater; false if either operand is null.
    Greater,
    /// Greater or equal; false if either operand is null.
    GreaterOrEqual,
    /// Less; false if either operand is null.
    Less,
    /// Less or equal; false if either operand is null.
    LessOrEqual,
}

impl Comparison {
    /// Looks up an operator by its keyword, such as `eq`.
    pub fn from_name(name: &str) -> Option<Self> {
        Some(match name {
            "eq" => Self::Equal,
            "ne" => Self::NotEqual,
            "gt" => Self::Greater,
            "ge" => Self::GreaterOrEqual,
            "lt" => Self::Less,
            "le" => Self::LessOrEqual,
            _ => return None,
        })
    }

    /// Returns true if the comparison holds. `None` means null.
    pub fn evaluate(self, left: Option<i64>, right: Option<i64>) -> bool {
        let operands = left.zip(right);
        match self {
            Self::Equal => left == right,
            Self::NotEqual => left != right,
            Self::Greater => operands.is_some_and(|(left, right)| left > right),
            Self::GreaterOrEqual => operands.is_some_and(|(left, right)| left >= right),
            Self::Less => operands.is_some_and(|(left, right)| left < right),
            Self::LessOrEqual => operands.is_some_and(|(left, right)| left <= right),
        }
    }

    /// Returns true for the ordering operators, which accept only numbers.
    pub fn is_ordering(self) -> bool {
        !matches!(self, Self::Equal | Self::NotEqual)
    }
}

/// A built-in function, named as in the filter language.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Function {
    Length,
    ToLower,
    ToUpper,
    Trim,
    Substring,
    IndexOf,
    Concat,
    Contains,
    StartsWith,
    EndsWith,
}

/// The type of a function parameter.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Parameter {
    /// A string.
    String,
    /// A string, or the identifier `groups`.
    StringOrGroups,
    /// A number.
    Int,
}

impl Parameter {
    /// Returns true if the parameter accepts this type. Every parameter accepts null.
    pub fn accepts(self, actual: Type) -> bool {
        match self {
            Self::String => matches!(actual, Type::String | Type::Null),
            Self::StringOrGroups => matches!(actual, Type::String | Type::Groups | Type::Null),
            Self::Int => matches!(actual, Type::Int | Type::Null),
        }
    }

    /// Returns the parameter type's name for error messages.
    pub fn name(self) -> &'static str {
        match self {
            Self::String => "string",
            Self::StringOrGroups => "string or collection",
            Self::Int => "int",
        }
    }
}

impl Function {
    /// Looks up a function by its lowercase name.
    pub fn from_name(name: &str) -> Option<Self> {
        Some(match name {
            "length" => Self::Length,
            "tolower" => Self::ToLower,
            "toupper" => Self::ToUpper,
            "trim" => Self::Trim,
            "substring" => Self::Substring,
            "indexof" => Self::IndexOf,
            "concat" => Self::Concat,
            "contains" => Self::Contains,
            "startswith" => Self::StartsWith,
            "endswith" => Self::EndsWith,
            _ => return None,
        })
    }

    /// Returns the parameter types and the number of required parameters.
    pub fn parameters(self) -> (&'static [Parameter], usize) {
        use Parameter::{Int, String, StringOrGroups};
        match self {
            Self::Length => (&[StringOrGroups], 1),
            Self::ToLower | Self::ToUpper | Self::Trim => (&[String], 1),
            Self::Substring => (&[String, Int, Int], 2),
            Self::IndexOf | Self::Concat | Self::Contains | Self::StartsWith | Self::EndsWith => {
                (&[String, String], 2)
            }
        }
    }

    /// Returns the function's result type.
    pub fn result_type(self) -> Type {
        match self {
            Self::Length | Self::IndexOf => Type::Int,
            Self::ToLower | Self::ToUpper | Self::Trim | Self::Substring | Self::Concat => {
                Type::String
            }
            Self::Contains | Self::StartsWith | Self::EndsWith => Type::Bool,
        }
    }
}
