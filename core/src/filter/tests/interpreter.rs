//! A simple tree-walking interpreter. Tests use it as the reference for compiled filters.
//!
//! The parser has already checked the arguments of functions, so an argument of an unexpected type can only
//! be null. The operands of `eq`, `ne` and `in` may have different types, such as string and integer. They
//! are then unequal, unless both evaluate to null.

use std::borrow::Cow;

use crate::filter::Subject;
use crate::filter::expression::{Comparison, Expression, Function, Identifier};
use crate::filter::text::{
    index_of, saturating_i64, substring, to_lowercase, to_uppercase, utf16_len,
};

#[derive(Debug, PartialEq)]
enum Value<'a> {
    String(Cow<'a, str>),
    Int(i64),
    Bool(bool),
    Null,
    /// The value of the identifier `groups`. It equals no value, not even itself.
    Groups,
}

/// Returns true if the filter selects this connection.
pub fn is_true(expression: &Expression, subject: &impl Subject) -> bool {
    evaluate(expression, subject) == Value::Bool(true)
}

fn evaluate<'a>(expression: &'a Expression, subject: &'a impl Subject) -> Value<'a> {
    let is_true = |expression| is_true(expression, subject);
    match expression {
        Expression::String(text) => Value::String(text.into()),
        Expression::Int(number) => Value::Int(i64::from(*number)),
        Expression::Bool(result) => Value::Bool(*result),
        Expression::Null => Value::Null,
        Expression::Identifier(identifier) => identifier_value(*identifier, subject),
        Expression::Call(function, arguments) => call(*function, arguments, subject),
        Expression::Not(operand) => Value::Bool(!is_true(operand)),
        Expression::Compare(comparison, operands) => {
            let [left, right] = &**operands;
            Value::Bool(compare(
                *comparison,
                &evaluate(left, subject),
                &evaluate(right, subject),
            ))
        }
        Expression::InList(element, items) => {
            let element = evaluate(element, subject);
            Value::Bool(
                items
                    .iter()
                    .any(|item| are_equal(&element, &evaluate(item, subject))),
            )
        }
        Expression::InGroups(element) => match evaluate(element, subject) {
            Value::String(group) => Value::Bool(subject.is_in_group(&group)),
            _ => Value::Bool(false),
        },
        Expression::All(operands) => Value::Bool(operands.iter().all(is_true)),
        Expression::Any(operands) => Value::Bool(operands.iter().any(is_true)),
    }
}

fn identifier_value(identifier: Identifier, subject: &impl Subject) -> Value<'_> {
    let text = match identifier {
        Identifier::ConnectionId => Some(subject.connection_id()),
        Identifier::UserId => subject.user_id(),
        Identifier::Protocol => subject.protocol(),
        Identifier::Groups => return Value::Groups,
    };
    text.map_or(Value::Null, |text| Value::String(text.into()))
}

fn are_equal(left: &Value<'_>, right: &Value<'_>) -> bool {
    !matches!(left, Value::Groups) && left == right
}

fn compare(comparison: Comparison, left: &Value<'_>, right: &Value<'_>) -> bool {
    let numbers = match (left, right) {
        (Value::Int(left), Value::Int(right)) => Some((left, right)),
        _ => None,
    };
    match comparison {
        Comparison::Equal => are_equal(left, right),
        Comparison::NotEqual => !are_equal(left, right),
        Comparison::Greater => numbers.is_some_and(|(left, right)| left > right),
        Comparison::GreaterOrEqual => numbers.is_some_and(|(left, right)| left >= right),
        Comparison::Less => numbers.is_some_and(|(left, right)| left < right),
        Comparison::LessOrEqual => numbers.is_some_and(|(left, right)| left <= right),
    }
}

fn call<'a>(
    function: Function,
    arguments: &'a [Expression],
    subject: &'a impl Subject,
) -> Value<'a> {
    let argument = |index: usize| {
        arguments
            .get(index)
            .map_or(Value::Null, |argument| evaluate(argument, subject))
    };
    let text = |index: usize| match argument(index) {
        Value::String(text) => Some(text),
        _ => None,
    };
    let string_operands = || Some((text(0)?, text(1)?));
    let string = |text: Option<String>| text.map_or(Value::Null, |text| Value::String(text.into()));
    match function {
        Function::Length => match argument(0) {
            Value::String(text) => Value::Int(utf16_len(&text)),
            Value::Groups => Value::Int(saturating_i64(subject.group_count())),
            _ => Value::Null,
        },
        Function::ToLower => string(text(0).map(|text| to_lowercase(&text))),
        Function::ToUpper => string(text(0).map(|text| to_uppercase(&text))),
        Function::Trim => string(text(0).map(|text| text.trim().to_owned())),
        Function::Substring => {
            let number = |index| match argument(index) {
                Value::Int(number) => Some(number),
                _ => None,
            };
            let part = || match arguments.len() {
                0..3 => substring(&text(0)?, number(1)?, None).map(String::from),
                _ => substring(&text(0)?, number(1)?, Some(number(2)?)).map(String::from),
            };
            string(part())
        }
        Function::IndexOf => {
            Value::Int(string_operands().map_or(-1, |(text, part)| index_of(&text, &part)))
        }
        Function::Concat => match (text(0), text(1)) {
            (None, None) => Value::Null,
            (first, second) => {
                let parts = [first.unwrap_or_default(), second.unwrap_or_default()];
                string(Some(parts.concat()))
            }
        },
        Function::Contains => {
            Value::Bool(string_operands().is_some_and(|(text, part)| text.contains(&*part)))
        }
        Function::StartsWith => {
            Value::Bool(string_operands().is_some_and(|(text, part)| text.starts_with(&*part)))
        }
        Function::EndsWith => {
            Value::Bool(string_operands().is_some_and(|(text, part)| text.ends_with(&*part)))
        }
    }
}
