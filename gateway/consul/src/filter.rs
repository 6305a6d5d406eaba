//! Consul's `filter=` expressions.
//!
//! An expression is checked against the [`Schema`] of an endpoint and then evaluated on the JSON of each
//! result. Evaluation cannot fail.

mod lex;
pub(crate) mod schema;

use regex_lite::Regex;
use serde::Serialize;
use serde_json::Value;

use crate::{
    error::{ApiError, Result, api_error},
    go,
};
use lex::{SpannedToken, Token, syntax_error};
use schema::Schema;

const EXPRESSION_BYTES_MAX: usize = 64 << 10;

/// Limits nested parentheses and `not`, so that no expression can overflow the stack.
const DEPTH_MAX: usize = 100;

const PATTERNS_MAX: usize = 16;

/// Memory of one compiled `matches` pattern with its caches.
const PATTERN_BYTES: usize = 256 << 10;

/// An upper estimate of the memory that a filter takes once it is compiled.
pub(crate) fn memory_estimate(expression: &str) -> usize {
    let patterns = expression.to_ascii_lowercase().matches("matches").count();
    32 * expression.len() + patterns * PATTERN_BYTES
}

/// A compiled expression. The default filter accepts everything.
#[derive(Debug, Default)]
pub(crate) struct Filter(Option<Expression>);

impl Filter {
    /// Compiles an expression. As in Consul, a syntax error has status 400 and an invalid selector 500.
    pub(crate) fn new(text: &str, schema: &'static Schema) -> Result<Self> {
        if text.len() > EXPRESSION_BYTES_MAX {
            return Err(syntax_error(
                EXPRESSION_BYTES_MAX,
                "the expression is too long",
            ));
        }
        let mut parser = Parser {
            tokens: lex::tokens(text)?,
            position: 0,
            patterns: 0,
            schema,
            type_error: None,
        };
        let expression = parser.or(0)?;
        if parser.peek(0).token != Token::End {
            return Err(parser.unexpected("\"and\", \"or\" or the end"));
        }
        parser.type_error.map_or(Ok(Self(Some(expression))), Err)
    }

    pub(crate) fn matches(&self, item: &impl Serialize) -> bool {
        let Some(expression) = &self.0 else {
            return true;
        };
        serde_json::to_value(item).is_ok_and(|item| expression.matches(&item))
    }

    pub(crate) fn matches_json(&self, item: &[u8]) -> bool {
        let Some(expression) = &self.0 else {
            return true;
        };
        serde_json::from_slice(item).is_ok_and(|item| expression.matches(&item))
    }
}

#[derive(Debug)]
enum Expression {
    Or(Vec<Expression>),
    And(Vec<Expression>),
    Not(Box<Expression>),
    Compare(Vec<String>, Comparison),
}

#[derive(Debug)]
struct Comparison {
    predicate: Predicate,
    negated: bool,
    /// The value to test if the object lacks the field.
    default: Value,
}

#[derive(Debug)]
enum Predicate {
    Equal(Value),
    /// Looks for a list element, a map key or a substring.
    Contains(String),
    Empty,
    Matches(Regex),
}

impl Expression {
    fn matches(&self, object: &Value) -> bool {
        match self {
            Self::Or(parts) => parts.iter().any(|part| part.matches(object)),
            Self::And(parts) => parts.iter().all(|part| part.matches(object)),
            Self::Not(inner) => !inner.matches(object),
            Self::Compare(path, comparison) => comparison.matches(path, object),
        }
    }
}

impl Comparison {
    /// Tests the field at `path`. If the path leads through a list, one matching element is enough.
    fn matches(&self, path: &[String], value: &Value) -> bool {
        match (path, value) {
            ([], Value::Null) => self.predicate.passes(&self.default) != self.negated,
            ([], _) => self.predicate.passes(value) != self.negated,
            (_, Value::Array(items)) => items.iter().any(|item| self.matches(path, item)),
            ([field, rest @ ..], _) => self.matches(rest, &value[field]),
        }
    }
}

impl Predicate {
    fn passes(&self, value: &Value) -> bool {
        match (self, value) {
            (Self::Equal(expected), _) => value == expected,
            (Self::Contains(part), Value::String(text)) => text.contains(part),
            (Self::Contains(expected), Value::Array(items)) => {
                items.iter().any(|item| item == expected)
            }
            (Self::Contains(key), _) => value.get(key).is_some(),
            (Self::Empty, Value::Array(items)) => items.is_empty(),
            (Self::Empty, Value::Object(fields)) => fields.is_empty(),
            (Self::Empty, _) => value.is_null() || value == "",
            (Self::Matches(pattern), _) => {
                value.as_str().is_some_and(|text| pattern.is_match(text))
            }
        }
    }
}

#[derive(Clone, Copy, PartialEq)]
enum Operator {
    Equal,
    Contains,
    Empty,
    Matches,
}

impl Operator {
    fn name(self, negated: bool) -> &'static str {
        let names = match self {
            Self::Equal => ["Equal", "Not Equal"],
            Self::Contains => ["In", "Not In"],
            Self::Empty => ["Is Empty", "Is Not Empty"],
            Self::Matches => ["Matches", "Not Matches"],
        };
        names[usize::from(negated)]
    }
}

/// A part of the expression and its column.
type Located<T> = (T, usize);

struct Parser {
    /// Ends with [`Token::End`].
    tokens: Vec<SpannedToken>,
    position: usize,
    patterns: usize,
    schema: &'static Schema,
    /// Reported after parsing, because syntax errors take precedence.
    type_error: Option<ApiError>,
}

impl Parser {
    fn or(&mut self, depth: usize) -> Result<Expression> {
        let mut parts = vec![self.and(depth)?];
        while self.take("or") {
            parts.push(self.and(depth)?);
        }
        Ok(Expression::Or(parts))
    }

    fn and(&mut self, depth: usize) -> Result<Expression> {
        let mut parts = vec![self.unary(depth)?];
        while self.take("and") {
            parts.push(self.unary(depth)?);
        }
        Ok(Expression::And(parts))
    }

    fn unary(&mut self, depth: usize) -> Result<Expression> {
        if depth > DEPTH_MAX {
            return Err(syntax_error(
                self.peek(0).column,
                &format!("nested more than {DEPTH_MAX} deep"),
            ));
        }
        let is_field_name = ["==", "!=", "is"].iter().any(|next| self.peek(1).is(next));
        if !is_field_name && self.take("not") {
            return Ok(Expression::Not(Box::new(self.unary(depth + 1)?)));
        }
        if !self.take("(") {
            return self.comparison();
        }
        let inner = self.or(depth + 1)?;
        self.expect(")")?;
        Ok(inner)
    }

    fn comparison(&mut self) -> Result<Expression> {
        let (selector, operator, value);
        if self.peek(1).is("in") || (self.peek(1).is("not") && self.peek(2).is("in")) {
            value = self.value()?;
            operator = (Operator::Contains, self.take("not"));
            self.expect("in")?;
            selector = self.selector()?;
        } else {
            selector = self.selector()?;
            operator = self.operator()?;
            value = if operator.0 == Operator::Empty {
                Located::default()
            } else {
                self.value()?
            };
        }
        self.patterns += usize::from(operator.0 == Operator::Matches);
        if self.patterns > PATTERNS_MAX {
            return Err(syntax_error(
                selector.1,
                &format!("more than {PATTERNS_MAX} regular expressions"),
            ));
        }
        self.check_types(selector, operator, value)
            .or_else(|(problem, column)| {
                self.type_error.get_or_insert(api_error!(
                    "Failed to create filter: {problem} (at column {column})"
                ));
                Ok(Expression::Or(Vec::new()))
            })
    }

    fn check_types(
        &self,
        (path, column): Located<Vec<String>>,
        (operator, negated): (Operator, bool),
        (value, value_column): Located<String>,
    ) -> Result<Expression, Located<String>> {
        use Schema::{Bool, List, Map, Number, Text};
        let name = path.join(".");
        let Some((field, default)) = self.schema.field(&path) else {
            return Err((format!("Selector {name:?} is not valid"), column));
        };
        let invalid = |expected: &str| (format!("{value:?} is not {expected}"), value_column);
        let predicate = match (operator, field) {
            (Operator::Equal, Text) => Predicate::Equal(value.into()),
            (Operator::Equal, Number) => Predicate::Equal(
                value
                    .parse::<i64>()
                    .map_err(|_| invalid("an integer"))?
                    .into(),
            ),
            (Operator::Equal, Bool) => Predicate::Equal(
                go::parse_bool(&value)
                    .ok_or_else(|| invalid("a boolean"))?
                    .into(),
            ),
            (Operator::Contains, Text | List(Text) | Map(_)) => Predicate::Contains(value),
            (Operator::Empty, Text | List(_) | Map(_)) => Predicate::Empty,
            (Operator::Matches, Text) => {
                let invalid = |error| {
                    (
                        format!("Failed to compile regular expression: {error}"),
                        value_column,
                    )
                };
                Predicate::Matches(go::compile_regex(&value).map_err(invalid)?)
            }
            _ => {
                let operator = operator.name(negated);
                return Err((
                    format!("Invalid match operator {operator:?} for selector {name:?}"),
                    column,
                ));
            }
        };
        Ok(Expression::Compare(
            path,
            Comparison {
                predicate,
                negated,
                default,
            },
        ))
    }

    /// Returns the operator and whether it is negated.
    fn operator(&mut self) -> Result<(Operator, bool)> {
        let negated = self.take("!=");
        if negated || self.take("==") {
            return Ok((Operator::Equal, negated));
        }
        let is = self.take("is");
        let negated = self.take("not");
        if is {
            self.expect("empty").map(|()| (Operator::Empty, negated))
        } else if self.take("contains") {
            Ok((Operator::Contains, negated))
        } else if self.take("matches") {
            Ok((Operator::Matches, negated))
        } else {
            Err(self.unexpected("==, !=, \"in\", \"contains\", \"is empty\" or \"matches\""))
        }
    }

    fn selector(&mut self) -> Result<Located<Vec<String>>> {
        let column = self.peek(0).column;
        let mut path = vec![self.text(Token::Word, "a field name")?];
        while !self.peek(0).follows_space {
            if self.take(".") {
                path.push(self.text(Token::Word, "a field name")?);
            } else if self.take("[") {
                path.push(self.text(Token::Quoted, "a quoted key")?);
                self.expect("]")?;
            } else {
                break;
            }
        }
        Ok((path, column))
    }

    fn value(&mut self) -> Result<Located<String>> {
        let column = self.peek(0).column;
        if self.peek(0).token == Token::Quoted {
            return Ok((self.text(Token::Quoted, "a value")?, column));
        }
        // An unquoted value, such as a domain, may contain dots.
        let mut words = vec![self.text(Token::Word, "a value")?];
        while !self.peek(0).follows_space && self.take(".") {
            words.push(self.text(Token::Word, "a value")?);
        }
        Ok((words.join("."), column))
    }

    fn peek(&self, offset: usize) -> &SpannedToken {
        &self.tokens[(self.position + offset).min(self.tokens.len() - 1)]
    }

    /// Consumes a token of the given kind and returns its text.
    fn text(&mut self, token: Token, description: &str) -> Result<String> {
        if self.peek(0).token != token {
            return Err(self.unexpected(description));
        }
        let text = self.peek(0).text.clone();
        self.position += 1;
        Ok(text)
    }

    /// Consumes a keyword or symbol if it comes next.
    fn take(&mut self, keyword: &str) -> bool {
        let found = self.peek(0).is(keyword);
        self.position += usize::from(found);
        found
    }

    fn expect(&mut self, keyword: &str) -> Result<()> {
        if self.take(keyword) {
            Ok(())
        } else {
            Err(self.unexpected(&format!("{keyword:?}")))
        }
    }

    fn unexpected(&self, expected: &str) -> ApiError {
        let next = self.peek(0);
        let found = if next.token == Token::End {
            "the end"
        } else {
            &format!("{:?}", next.text)
        };
        syntax_error(next.column, &format!("expected {expected}, found {found}"))
    }
}

#[cfg(test)]
mod tests;
