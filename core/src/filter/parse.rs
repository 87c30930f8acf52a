//! Parses a filter into a type-checked expression.
//!
//! This is a recursive descent parser with one function per grammar rule, using winnow for the tokens. The
//! grammar is in the parent module's documentation. Each rule returns the expression with its type and byte
//! offset, so that its caller can report type errors.

use winnow::Parser;
use winnow::ascii::digit1;
use winnow::combinator::{delimited, opt, preceded};
use winnow::error::ParserError;
use winnow::stream::{LocatingSlice, Location, Stateful, Stream};
use winnow::token::{take_till, take_while};

use super::expression::{Comparison, Expression, Function, Identifier, Type};
use super::{FILTER_BYTES_MAX, FILTER_DEPTH_MAX, FilterError, FilterErrorKind};

/// The parser input. Its state is the current nesting depth.
type Input<'s> = Stateful<LocatingSlice<&'s str>, usize>;

/// A parse error and its byte offset. Rules use lookahead instead of backtracking, so every error is final.
#[derive(Debug)]
struct ParseError {
    offset: usize,
    kind: FilterErrorKind,
}

type ParseResult<T> = Result<T, ParseError>;

/// An expression with its type, and the byte offset in the filter's text at which it starts.
struct TypedExpression {
    expression: Expression,
    result_type: Type,
    offset: usize,
}

impl ParserError<Input<'_>> for ParseError {
    type Inner = Self;

    fn from_input(input: &Input<'_>) -> Self {
        error_at(
            input.current_token_start(),
            FilterErrorKind::Expected("a different token"),
        )
    }

    fn into_inner(self) -> Result<Self, Self> {
        Ok(self)
    }
}

/// Parses a complete filter. The positions in an error count characters, not bytes.
pub fn parse(text: &str) -> Result<Expression, FilterError> {
    let to_filter_error = |ParseError { offset, mut kind }: ParseError| {
        let position_of = |offset: usize| {
            text.get(..offset)
                .map_or(0, |prefix: &str| prefix.chars().count())
        };
        if let FilterErrorKind::MissingOperator { token_end } = &mut kind {
            *token_end = position_of(*token_end);
        }
        FilterError {
            position: position_of(offset),
            kind,
        }
    };
    if text.len() > FILTER_BYTES_MAX {
        return Err(to_filter_error(error_at(0, FilterErrorKind::TooLong)));
    }
    let mut input = Stateful {
        input: LocatingSlice::new(text),
        state: 0,
    };
    complete_filter(&mut input).map_err(to_filter_error)
}

/// Parses the whole input, which must be one boolean expression.
fn complete_filter(input: &mut Input<'_>) -> ParseResult<Expression> {
    let filter = or_expression(input)?;
    if peek(input).is_some() {
        return Err(missing_operator_error(input));
    }
    Ok(filter.expect_type(Type::Bool)?.expression)
}

fn or_expression(input: &mut Input<'_>) -> ParseResult<TypedExpression> {
    chain(input, "or", and_expression, Expression::Any)
}

fn and_expression(input: &mut Input<'_>) -> ParseResult<TypedExpression> {
    chain(input, "and", comparison_expression, Expression::All)
}

/// Parses boolean operands joined by `operator` into a flat list, so that a long chain adds no depth.
/// `operand` parses one operand, and `combine` builds the expression from the list. If no `operator` follows
/// the first operand, returns that operand, whatever its type.
fn chain(
    input: &mut Input<'_>,
    operator: &str,
    operand: fn(&mut Input<'_>) -> ParseResult<TypedExpression>,
    combine: fn(Vec<Expression>) -> Expression,
) -> ParseResult<TypedExpression> {
    let first = operand(input)?;
    if next_word(input) != operator {
        return Ok(first);
    }
    let offset = first.offset;
    let mut operands = vec![first.expect_type(Type::Bool)?.expression];
    while next_word(input) == operator {
        word(input)?;
        operands.push(operand(input)?.expect_type(Type::Bool)?.expression);
    }
    Ok(TypedExpression::boolean(combine(operands), offset))
}

fn comparison_expression(input: &mut Input<'_>) -> ParseResult<TypedExpression> {
    let depth = input.state;
    let mut left = not_expression(input)?;
    while let Some(comparison) = Comparison::from_name(next_word(input)) {
        word(input)?;
        // `a eq b eq c` parses as `(a eq b) eq c`, so each comparison adds a nesting level.
        increase_depth(input)?;
        let mut right = not_expression(input)?;
        if comparison.is_ordering() {
            left = left.expect_type(Type::Int)?;
            right = right.expect_type(Type::Int)?;
        }
        let offset = left.offset;
        let operands = Box::new([left.expression, right.expression]);
        left = TypedExpression::boolean(Expression::Compare(comparison, operands), offset);
    }
    input.state = depth;
    Ok(left)
}

fn not_expression(input: &mut Input<'_>) -> ParseResult<TypedExpression> {
    let offset = position(input)?;
    if next_word(input) != "not" {
        return in_expression(input);
    }
    word(input)?;
    let operand = nested(input, not_expression)?.expect_type(Type::Bool)?;
    Ok(TypedExpression::boolean(
        Expression::Not(Box::new(operand.expression)),
        offset,
    ))
}

fn in_expression(input: &mut Input<'_>) -> ParseResult<TypedExpression> {
    let left = primary(input)?;
    if next_word(input) != "in" {
        return Ok(left);
    }
    word(input)?;
    let offset = left.offset;
    let element = Box::new(left.expression);
    let right_offset = position(input)?;
    let expression = match (consume(input, '('), Identifier::from_name(next_word(input))) {
        (true, _) => Expression::InList(element, nested(input, items)?),
        (false, Some(Identifier::Groups)) => {
            word(input)?;
            Expression::InGroups(element)
        }
        (false, _) => {
            return Err(error_at(
                right_offset,
                FilterErrorKind::Expected("a list or 'groups'"),
            ));
        }
    };
    Ok(TypedExpression::boolean(expression, offset))
}

/// Parses the items of a list and its closing parenthesis.
fn items(input: &mut Input<'_>) -> ParseResult<Vec<Expression>> {
    let mut items = Vec::new();
    loop {
        match peek(input) {
            Some(')') => {
                consume(input, ')');
                return Ok(items);
            }
            Some(',') => {
                consume(input, ',');
            }
            _ => {
                items.push(or_expression(input)?.expression);
                if !matches!(peek(input), Some(',' | ')')) {
                    return Err(error_here(input, FilterErrorKind::Expected("',' or ')'")));
                }
            }
        }
    }
}

/// Parses an operand without an operator: a literal, an identifier, a call or an expression in parentheses.
fn primary(input: &mut Input<'_>) -> ParseResult<TypedExpression> {
    let offset = position(input)?;
    let (expression, result_type) = match peek(input) {
        Some('\'') => (Expression::String(string(input)?), Type::String),
        Some('-' | '0'..='9') => (Expression::Int(int(input)?), Type::Int),
        Some('(') => {
            consume(input, '(');
            let inner = nested(input, or_expression)?;
            expect_closing_paren(input)?;
            return Ok(TypedExpression { offset, ..inner });
        }
        Some(c) if is_word_char(c) => word_expression(input, offset)?,
        Some(c) => {
            return Err(error_at(
                offset,
                FilterErrorKind::Unsupported(c.to_string()),
            ));
        }
        None => return Err(error_at(offset, FilterErrorKind::Expected("an expression"))),
    };
    Ok(TypedExpression {
        expression,
        result_type,
        offset,
    })
}

/// Parses an expression that starts with a word: a literal, an identifier or a call. `offset` is the byte
/// offset of that word.
fn word_expression(input: &mut Input<'_>, offset: usize) -> ParseResult<(Expression, Type)> {
    let name = word(input)?;
    if let Some(function) = Function::from_name(name)
        && next_char(input) == Some('(')
    {
        consume(input, '(');
        let arguments = nested(input, |input| arguments(input, function, offset))?;
        return Ok((
            Expression::Call(function, arguments),
            function.result_type(),
        ));
    }
    Ok(match name {
        "true" => (Expression::Bool(true), Type::Bool),
        "false" => (Expression::Bool(false), Type::Bool),
        "null" => (Expression::Null, Type::Null),
        name => match Identifier::from_name(name) {
            Some(identifier) => (Expression::Identifier(identifier), identifier.result_type()),
            // The name is unknown. If a word other than an operator follows it, as in `foo bar`, report the
            // missing operator and not the unknown name. This matches Azure, which checks the syntax before
            // the names.
            None if is_operand_word(next_word(input)) => return Err(missing_operator_error(input)),
            None => {
                return Err(error_at(
                    offset,
                    FilterErrorKind::Unsupported(truncate_name(name)),
                ));
            }
        },
    })
}

/// Parses and type-checks the arguments of the call at `offset`, and its closing parenthesis.
fn arguments(
    input: &mut Input<'_>,
    function: Function,
    offset: usize,
) -> ParseResult<Vec<Expression>> {
    let (parameters, required_count) = function.parameters();
    let mut arguments = Vec::new();
    while peek(input) != Some(')') {
        if !arguments.is_empty() && !consume(input, ',') {
            return Err(error_here(input, FilterErrorKind::Expected("',' or ')'")));
        }
        let Some(parameter) = parameters.get(arguments.len()) else {
            return Err(error_at(offset, FilterErrorKind::ArgumentCount));
        };
        let argument = or_expression(input)?;
        if !parameter.accepts(argument.result_type) {
            let kind = FilterErrorKind::TypeMismatch {
                actual: argument.result_type.name(),
                expected: parameter.name(),
            };
            return Err(error_at(argument.offset, kind));
        }
        arguments.push(argument.expression);
    }
    expect_closing_paren(input)?;
    if arguments.len() < required_count {
        return Err(error_at(offset, FilterErrorKind::ArgumentCount));
    }
    Ok(arguments)
}

impl TypedExpression {
    fn boolean(expression: Expression, offset: usize) -> Self {
        Self {
            expression,
            result_type: Type::Bool,
            offset,
        }
    }

    /// Fails unless the expression has the `expected` type. `null` is accepted as an integer.
    fn expect_type(self, expected: Type) -> ParseResult<Self> {
        let is_null_number = expected == Type::Int && self.result_type == Type::Null;
        if self.result_type == expected || is_null_number {
            return Ok(self);
        }
        let kind = FilterErrorKind::TypeMismatch {
            actual: self.result_type.name(),
            expected: expected.name(),
        };
        Err(error_at(self.offset, kind))
    }
}

/// Runs `rule` one nesting level deeper.
fn nested<'s, T>(
    input: &mut Input<'s>,
    rule: impl FnOnce(&mut Input<'s>) -> ParseResult<T>,
) -> ParseResult<T> {
    increase_depth(input)?;
    let parsed = rule(input)?;
    input.state -= 1;
    Ok(parsed)
}

/// Adds one to the nesting depth, or fails if it is already `FILTER_DEPTH_MAX`.
fn increase_depth(input: &mut Input<'_>) -> ParseResult<()> {
    if input.state == FILTER_DEPTH_MAX {
        return Err(error_here(input, FilterErrorKind::TooDeep));
    }
    input.state += 1;
    Ok(())
}

// The functions below read tokens. All except `next_char` skip leading whitespace.

/// Consumes a string literal in single quotes, and returns its value.
fn string(input: &mut Input<'_>) -> ParseResult<String> {
    let offset = position(input)?;
    let mut text = String::new();
    loop {
        let piece = delimited('\'', take_till(0.., '\''), '\'').parse_next(input);
        text.push_str(piece.map_err(|_: ParseError| unclosed_string_error(offset))?);
        // A doubled quote is an escaped quote.
        if next_char(input) != Some('\'') {
            return Ok(text);
        }
        text.push('\'');
    }
}

fn unclosed_string_error(offset: usize) -> ParseError {
    error_at(offset, FilterErrorKind::Expected("a closing quote"))
}

fn int(input: &mut Input<'_>) -> ParseResult<i32> {
    let offset = position(input)?;
    let number: ParseResult<&str> = (opt('-'), digit1).take().parse_next(input);
    let number = number.map_err(|_| error_at(offset, FilterErrorKind::Expected("a number")))?;
    let following_char = next_char(input);
    if following_char.is_some_and(|c| is_word_char(c) || c == '.') {
        return Err(error_at(offset, FilterErrorKind::NotInt32));
    }
    number
        .parse()
        .map_err(|_| error_at(offset, FilterErrorKind::NotInt32))
}

/// Returns the next word without consuming it, or an empty string if there is none or a quote directly
/// follows it.
fn next_word<'s>(input: &mut Input<'s>) -> &'s str {
    let start = input.checkpoint();
    let word = word(input).unwrap_or("");
    input.reset(&start);
    word
}

/// Consumes a keyword, identifier or function name.
fn word<'s>(input: &mut Input<'s>) -> ParseResult<&'s str> {
    let offset = position(input)?;
    let word = take_while::<_, _, ParseError>(1.., is_word_char).parse_next(input);
    let word = word.map_err(|_| error_at(offset, FilterErrorKind::Expected("a word")))?;
    match next_char(input) {
        // OData's prefixed literals, such as `duration'P1D'`, are not supported.
        Some('\'') => Err(error_at(
            offset,
            FilterErrorKind::Unsupported(format!("{}'", truncate_name(word))),
        )),
        _ => Ok(word),
    }
}

fn expect_closing_paren(input: &mut Input<'_>) -> ParseResult<()> {
    if consume(input, ')') {
        Ok(())
    } else {
        Err(error_here(input, FilterErrorKind::Expected("')'")))
    }
}

/// Consumes `symbol` if it is the next token. Returns true if it was.
fn consume(input: &mut Input<'_>, symbol: char) -> bool {
    let result: ParseResult<Option<char>> =
        opt(preceded(skip_whitespace, symbol)).parse_next(input);
    matches!(result, Ok(Some(_)))
}

/// Skips whitespace and returns the next character without consuming it.
fn peek(input: &mut Input<'_>) -> Option<char> {
    let _ = skip_whitespace(input);
    next_char(input)
}

/// Returns the next character, even if it is whitespace, without consuming it.
fn next_char(input: &Input<'_>) -> Option<char> {
    input.peek_token()
}

fn skip_whitespace(input: &mut Input<'_>) -> ParseResult<()> {
    take_while(0.., char::is_whitespace)
        .void()
        .parse_next(input)
}

/// Skips whitespace and returns the byte offset of the next token.
fn position(input: &mut Input<'_>) -> ParseResult<usize> {
    skip_whitespace(input)?;
    Ok(input.current_token_start())
}

fn is_word_char(c: char) -> bool {
    c.is_ascii_alphanumeric() || c == '_'
}

/// Returns true if `word` is neither empty nor a binary operator.
fn is_operand_word(word: &str) -> bool {
    !matches!(word, "" | "and" | "or" | "in") && Comparison::from_name(word).is_none()
}

/// Returns the error for a token that stands where an operator should be, and consumes that token. The
/// error's `token_end` is a byte offset, which `parse` converts to a number of characters.
fn missing_operator_error(input: &mut Input<'_>) -> ParseError {
    let first_char = peek(input);
    let offset = input.current_token_start();
    // The token only has to be skipped, so it does not matter if it is invalid itself.
    if first_char == Some('\'') {
        let _ = string(input);
    } else if first_char.is_some_and(is_word_char) {
        let _ = word(input);
    } else {
        input.next_token();
    }
    error_at(
        offset,
        FilterErrorKind::MissingOperator {
            token_end: input.current_token_start(),
        },
    )
}

/// Truncates a name for an error message, because names have no length limit of their own.
fn truncate_name(name: &str) -> String {
    const NAME_CHARS_MAX: usize = 32;
    name.chars().take(NAME_CHARS_MAX).collect()
}

/// Returns an error at the start of the next token.
fn error_here(input: &mut Input<'_>, kind: FilterErrorKind) -> ParseError {
    let _ = skip_whitespace(input);
    error_at(input.current_token_start(), kind)
}

fn error_at(offset: usize, kind: FilterErrorKind) -> ParseError {
    ParseError { offset, kind }
}
