//! Compiles a filter's expression into a program: a graph of string, integer and boolean nodes, each of
//! which is one operation. Constant expressions are evaluated, equal subexpressions are merged, and all
//! comparisons of one string with literals become a single search in a literal set.

use std::collections::{BTreeMap, BTreeSet};

use super::expression::{Comparison, Expression, Function, Identifier};
use super::program::{
    BoolId, BoolNode, LiteralSet, NumberId, NumberNode, Program, TextId, TextNode,
};
use super::text::{index_of, substring, to_lowercase, to_uppercase, utf16_len};

/// Compiles a complete filter.
pub fn compile(filter: &Expression) -> Program {
    let mut compiler = Compiler::default();
    let root = compiler.compile_bool(filter);
    let Compiler { mut program, .. } = compiler;
    program.root = root;
    for LiteralSet {
        literals,
        sorted_indexes,
        ..
    } in &mut program.literal_sets
    {
        *sorted_indexes = (0..literals.len()).collect();
        let literal = |index: &usize| literals[*index].as_deref();
        sorted_indexes.sort_unstable_by(|a, b| LiteralSet::compare(literal(a), literal(b)));
    }
    program
}

/// A compiled subexpression, by type.
#[derive(Clone, Copy)]
enum Value {
    Null,
    Text(TextId),
    Number(NumberId),
    Bool(BoolId),
    /// The identifier `groups`, which stands for the connection's groups.
    Groups,
}

/// The program under construction. The maps look up the index of an item that the program already contains,
/// so that equal items are stored once.
#[derive(Default)]
struct Compiler {
    program: Program,
    texts: BTreeMap<TextNode, TextId>,
    numbers: BTreeMap<NumberNode, NumberId>,
    bool_nodes: BTreeMap<BoolNode, BoolId>,
    /// The estimated cost of evaluating each boolean node and its operands for one connection, in the unit of
    /// `FILTER_COST_MAX`. Used to put the cheapest operand of an `and` or `or` first.
    costs: Vec<usize>,
    /// Maps a string node to the index of the set of literals that it is compared with.
    literal_sets: BTreeMap<TextId, usize>,
    /// Maps the index of a literal set and a value (`None` for null) to the value's index in that set.
    literals: BTreeMap<(usize, Option<Box<str>>), usize>,
    /// Maps a group name to its index in `Program::groups`.
    groups: BTreeMap<Box<str>, usize>,
}

/// Interns `item`: returns its index in `list`, appending it if it is new.
fn intern<T: Clone + Ord>(indexes: &mut BTreeMap<T, usize>, list: &mut Vec<T>, item: T) -> usize {
    *indexes.entry(item).or_insert_with_key(|item| {
        list.push(item.clone());
        list.len() - 1
    })
}

impl Compiler {
    fn compile_expression(&mut self, expression: &Expression) -> Value {
        match expression {
            Expression::String(text) => self.literal(text),
            Expression::Int(number) => self.number(NumberNode::Literal(i64::from(*number))),
            Expression::Null => Value::Null,
            Expression::Identifier(Identifier::ConnectionId) => self.text(TextNode::ConnectionId),
            Expression::Identifier(Identifier::UserId) => self.text(TextNode::UserId),
            Expression::Identifier(Identifier::Protocol) => self.text(TextNode::Protocol),
            Expression::Identifier(Identifier::Groups) => Value::Groups,
            Expression::Call(function, arguments) => self.call(*function, arguments),
            Expression::Bool(result) => Value::Bool(self.constant(*result)),
            Expression::Not(operand) => {
                let operand = self.compile_bool(operand);
                Value::Bool(self.not(operand))
            }
            Expression::Compare(comparison, operands) => {
                let [left, right] = &**operands;
                let left = self.compile_expression(left);
                let right = self.compile_expression(right);
                Value::Bool(self.compare(*comparison, left, right))
            }
            Expression::InList(element, items) => {
                let element = self.compile_expression(element);
                let equal = items.iter().map(|item| {
                    let item = self.compile_expression(item);
                    self.equal(element, item)
                });
                let equal = equal.collect();
                Value::Bool(self.any(equal))
            }
            Expression::InGroups(element) => Value::Bool(match self.compile_expression(element) {
                Value::Text(text) => self.in_group(text),
                _ => self.constant(false),
            }),
            Expression::All(operands) => {
                let operands = operands
                    .iter()
                    .map(|operand| self.compile_bool(operand))
                    .collect();
                Value::Bool(self.all(operands))
            }
            Expression::Any(operands) => {
                let operands = operands
                    .iter()
                    .map(|operand| self.compile_bool(operand))
                    .collect();
                Value::Bool(self.any(operands))
            }
        }
    }

    /// Compiles a boolean expression. An expression of any other type is false.
    fn compile_bool(&mut self, expression: &Expression) -> BoolId {
        match self.compile_expression(expression) {
            Value::Bool(node) => node,
            _ => self.constant(false),
        }
    }

    fn literal(&mut self, text: &str) -> Value {
        self.text(TextNode::Literal(text.into()))
    }

    /// Interns a string node and records its cost.
    fn text(&mut self, text: TextNode) -> Value {
        let cost = self.program.compute_text_cost(&text);
        let id = intern(&mut self.texts, &mut self.program.texts, text);
        if id == self.program.text_costs.len() {
            self.program.text_costs.push(cost);
        }
        Value::Text(id)
    }

    fn number(&mut self, number: NumberNode) -> Value {
        Value::Number(intern(&mut self.numbers, &mut self.program.numbers, number))
    }

    /// Returns the value of a string node if it is a literal.
    fn text_literal(&self, id: TextId) -> Option<&str> {
        match &self.program.texts[id] {
            TextNode::Literal(text) => Some(text),
            _ => None,
        }
    }

    /// Returns the value of an integer node if it is a literal.
    fn number_literal(&self, id: NumberId) -> Option<i64> {
        match self.program.numbers[id] {
            NumberNode::Literal(number) => Some(number),
            _ => None,
        }
    }

    // Boolean nodes.

    /// Interns a boolean node and records its cost.
    fn add(&mut self, node: BoolNode) -> BoolId {
        let own_cost = self.program.bool_cost(&node);
        let operand_cost = match &node {
            BoolNode::Not(operand) => self.costs[*operand],
            BoolNode::All(operands) | BoolNode::Any(operands) => operands
                .iter()
                .fold(0, |sum, id| self.costs[*id].saturating_add(sum)),
            BoolNode::BoolEquals(a, b) => self.costs[*a].saturating_add(self.costs[*b]),
            _ => 0,
        };
        let id = intern(&mut self.bool_nodes, &mut self.program.bool_nodes, node);
        if id == self.costs.len() {
            self.costs.push(own_cost.saturating_add(operand_cost));
        }
        id
    }

    fn constant(&mut self, result: bool) -> BoolId {
        self.add(BoolNode::Constant(result))
    }

    fn as_constant(&self, id: BoolId) -> Option<bool> {
        match self.program.bool_nodes[id] {
            BoolNode::Constant(result) => Some(result),
            _ => None,
        }
    }

    fn not(&mut self, operand: BoolId) -> BoolId {
        match self.program.bool_nodes[operand] {
            BoolNode::Constant(result) => self.constant(!result),
            BoolNode::Not(inner) => inner,
            _ => self.add(BoolNode::Not(operand)),
        }
    }

    fn all(&mut self, operands: Vec<BoolId>) -> BoolId {
        self.chain(operands, true)
    }

    fn any(&mut self, operands: Vec<BoolId>) -> BoolId {
        self.chain(operands, false)
    }

    /// Builds an `and` if `neutral` is true, and an `or` if it is false. `neutral` is thus the value that an
    /// operand can have without affecting the result. Operands that use the same operator are flattened, so
    /// that `a and (b and c)` has three operands, and the cheapest operand comes first.
    fn chain(&mut self, operands: Vec<BoolId>, neutral: bool) -> BoolId {
        let mut flat = BTreeSet::new();
        for operand in operands {
            match &self.program.bool_nodes[operand] {
                BoolNode::Constant(result) if *result == neutral => {}
                BoolNode::Constant(_) => return operand,
                BoolNode::All(inner) if neutral => flat.extend(inner.iter().copied()),
                BoolNode::Any(inner) if !neutral => flat.extend(inner.iter().copied()),
                _ => {
                    flat.insert(operand);
                }
            }
        }
        let mut flat: Vec<BoolId> = flat.into_iter().collect();
        flat.sort_by_key(|id| self.costs[*id]);
        match (&*flat, neutral) {
            ([], _) => self.constant(neutral),
            ([operand], _) => *operand,
            (_, true) => self.add(BoolNode::All(flat)),
            (_, false) => self.add(BoolNode::Any(flat)),
        }
    }

    fn compare(&mut self, comparison: Comparison, left: Value, right: Value) -> BoolId {
        match (comparison, left, right) {
            (Comparison::Equal, ..) => self.equal(left, right),
            (Comparison::NotEqual, ..) => {
                let equal = self.equal(left, right);
                self.not(equal)
            }
            (_, Value::Number(a), Value::Number(b)) => self.compare_numbers(comparison, a, b),
            _ => self.constant(false),
        }
    }

    fn compare_numbers(&mut self, comparison: Comparison, a: NumberId, b: NumberId) -> BoolId {
        match (self.number_literal(a), self.number_literal(b)) {
            (Some(a), Some(b)) => self.constant(comparison.evaluate(Some(a), Some(b))),
            _ => self.add(BoolNode::Compare(comparison, a, b)),
        }
    }

    fn equal(&mut self, left: Value, right: Value) -> BoolId {
        match (left, right) {
            (Value::Null, Value::Null) => self.constant(true),
            (Value::Null, Value::Text(text)) | (Value::Text(text), Value::Null) => {
                self.equals_literal(text, None)
            }
            (Value::Null, Value::Number(number)) | (Value::Number(number), Value::Null) => {
                match self.program.numbers[number] {
                    NumberNode::Length(text) => self.equals_literal(text, None),
                    NumberNode::Literal(_) | NumberNode::GroupCount | NumberNode::IndexOf(..) => {
                        self.constant(false)
                    }
                }
            }
            (Value::Text(a), Value::Text(b)) => self.equal_texts(a, b),
            // A string and a number are equal only if both are null.
            (Value::Text(text), number @ Value::Number(_))
            | (number @ Value::Number(_), Value::Text(text)) => {
                let null_checks = vec![
                    self.equals_literal(text, None),
                    self.equal(number, Value::Null),
                ];
                self.all(null_checks)
            }
            (Value::Number(a), Value::Number(b)) if a == b => self.constant(true),
            (Value::Number(a), Value::Number(b)) => {
                self.compare_numbers(Comparison::Equal, a.min(b), a.max(b))
            }
            (Value::Bool(a), Value::Bool(b)) => match (self.as_constant(a), self.as_constant(b)) {
                _ if a == b => self.constant(true),
                (Some(true), _) => b,
                (_, Some(true)) => a,
                (Some(false), _) => self.not(b),
                (_, Some(false)) => self.not(a),
                (None, None) => self.add(BoolNode::BoolEquals(a.min(b), a.max(b))),
            },
            _ => self.constant(false),
        }
    }

    fn equal_texts(&mut self, a: TextId, b: TextId) -> BoolId {
        match (
            self.text_literal(a).map(Box::from),
            self.text_literal(b).map(Box::from),
        ) {
            _ if a == b => self.constant(true),
            (Some(_), Some(_)) => self.constant(false),
            (Some(value), None) => self.equals_literal(b, Some(value)),
            (None, Some(value)) => self.equals_literal(a, Some(value)),
            (None, None) => self.add(BoolNode::TextEquals(a.min(b), a.max(b))),
        }
    }

    /// Builds the test that `text` equals `value`, where `None` means null.
    fn equals_literal(&mut self, text: TextId, value: Option<Box<str>>) -> BoolId {
        if self.text_literal(text).is_some() {
            // `equal_texts` handles two literals, so `value` is null here, and a literal is never null.
            return self.constant(false);
        }
        let list = &mut self.program.literal_sets;
        let literal_set = *self.literal_sets.entry(text).or_insert_with(|| {
            list.push(LiteralSet {
                text,
                literals: Vec::new(),
                sorted_indexes: Vec::new(),
            });
            list.len() - 1
        });
        let literals = &mut self.program.literal_sets[literal_set].literals;
        let value = *self
            .literals
            .entry((literal_set, value))
            .or_insert_with_key(|(_, value)| {
                literals.push(value.clone());
                literals.len() - 1
            });
        self.add(BoolNode::EqualsLiteral(literal_set, value))
    }

    fn in_group(&mut self, text: TextId) -> BoolId {
        match self.text_literal(text).map(Box::from) {
            Some(name) => {
                let group = intern(&mut self.groups, &mut self.program.groups, name);
                self.add(BoolNode::InGroup(group))
            }
            None => self.add(BoolNode::InGroupNamed(text)),
        }
    }

    // Functions.

    /// Compiles a function call, and evaluates it now if its arguments are literals.
    fn call(&mut self, function: Function, arguments: &[Expression]) -> Value {
        let operands: Vec<Value> = arguments
            .iter()
            .map(|argument| self.compile_expression(argument))
            .collect();
        match (function, &*operands) {
            (Function::Length, [Value::Groups]) => self.number(NumberNode::GroupCount),
            (Function::Length, [Value::Text(text)]) => {
                match self.text_literal(*text).map(utf16_len) {
                    Some(length) => self.number(NumberNode::Literal(length)),
                    None => self.number(NumberNode::Length(*text)),
                }
            }
            (Function::ToLower, [Value::Text(text)]) => {
                self.map_text(*text, to_lowercase, TextNode::Lower)
            }
            (Function::ToUpper, [Value::Text(text)]) => {
                self.map_text(*text, to_uppercase, TextNode::Upper)
            }
            (Function::Trim, [Value::Text(text)]) => {
                self.map_text(*text, |text| text.trim().to_owned(), TextNode::Trim)
            }
            (Function::Substring, [Value::Text(text), Value::Number(start)]) => {
                self.substring(*text, *start, None)
            }
            (
                Function::Substring,
                [
                    Value::Text(text),
                    Value::Number(start),
                    Value::Number(length),
                ],
            ) => self.substring(*text, *start, Some(*length)),
            (Function::Concat, [Value::Text(a), Value::Text(b)]) => {
                match (self.text_literal(*a), self.text_literal(*b)) {
                    (Some(a), Some(b)) => {
                        let joined = [a, b].concat();
                        self.literal(&joined)
                    }
                    _ => self.text(TextNode::Concat(*a, *b)),
                }
            }
            (Function::Concat, [Value::Text(text), _] | [_, Value::Text(text)]) => {
                Value::Text(*text)
            }
            (Function::IndexOf, [Value::Text(a), Value::Text(b)]) => {
                match self.eval_literals(*a, *b, index_of) {
                    Some(index) => self.number(NumberNode::Literal(index)),
                    None => self.number(NumberNode::IndexOf(*a, *b)),
                }
            }
            (Function::IndexOf, _) => self.number(NumberNode::Literal(-1)),
            (Function::Contains, [Value::Text(a), Value::Text(b)]) => {
                let result = self.eval_literals(*a, *b, |text, part| text.contains(part));
                Value::Bool(self.constant_or(result, BoolNode::Contains(*a, *b)))
            }
            (Function::StartsWith, [Value::Text(a), Value::Text(b)]) => {
                let result = self.eval_literals(*a, *b, |text, part| text.starts_with(part));
                Value::Bool(self.constant_or(result, BoolNode::StartsWith(*a, *b)))
            }
            (Function::EndsWith, [Value::Text(a), Value::Text(b)]) => {
                let result = self.eval_literals(*a, *b, |text, part| text.ends_with(part));
                Value::Bool(self.constant_or(result, BoolNode::EndsWith(*a, *b)))
            }
            (Function::Contains | Function::StartsWith | Function::EndsWith, _) => {
                Value::Bool(self.constant(false))
            }
            // In the remaining cases, a null argument makes the result null.
            _ => Value::Null,
        }
    }

    /// Returns the constant `result` if it is known at compile time, and otherwise adds `node`.
    fn constant_or(&mut self, result: Option<bool>, node: BoolNode) -> BoolId {
        match result {
            Some(result) => self.constant(result),
            None => self.add(node),
        }
    }

    /// Calls `evaluate` at compile time if both strings are literals.
    fn eval_literals<T>(
        &self,
        a: TextId,
        b: TextId,
        evaluate: impl Fn(&str, &str) -> T,
    ) -> Option<T> {
        Some(evaluate(self.text_literal(a)?, self.text_literal(b)?))
    }

    /// Applies `transform` at compile time if `text` is a literal, and otherwise adds the node from
    /// `build_node`.
    fn map_text(
        &mut self,
        text: TextId,
        transform: impl Fn(&str) -> String,
        build_node: fn(TextId) -> TextNode,
    ) -> Value {
        match self.text_literal(text).map(transform) {
            Some(literal) => self.literal(&literal),
            None => self.text(build_node(text)),
        }
    }

    fn substring(&mut self, text: TextId, start: NumberId, length: Option<NumberId>) -> Value {
        let constant_length = length.map(|length| self.number_literal(length));
        let constant_result = match (
            self.text_literal(text),
            self.number_literal(start),
            constant_length,
        ) {
            (Some(text), Some(start), None) => Some(substring(text, start, None)),
            (Some(text), Some(start), Some(Some(length))) => {
                Some(substring(text, start, Some(length)))
            }
            _ => None,
        };
        match constant_result {
            Some(Some(literal)) => self.text(TextNode::Literal(literal.into())),
            Some(None) => Value::Null,
            None => self.text(TextNode::Substring(text, start, length)),
        }
    }
}
