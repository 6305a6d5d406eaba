//! The grammar of filter expressions: `or` of `and` of `not` of comparisons and parentheses.
//!
//! Invariant: the depth of what is parsed is bounded, so that nobody's expression exhausts a stack. It
//! does not know which fields there are.

use super::{
    FilterError,
    lex::{Spanned, Token, tokens},
};

/// Parentheses and `not` within each other.
const DEPTH_MAX: usize = 100;

/// Regular expressions in one filter.
const PATTERNS_MAX: usize = 16;

/// An expression.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum Expression {
    Or(Vec<Expression>),
    And(Vec<Expression>),
    Not(Box<Expression>),
    Compare(Comparison),
}

/// A selector, an operator, and a value unless it is about emptiness.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Comparison {
    pub(super) path: Vec<String>,
    pub(super) column: usize,
    pub(super) operator: Operator,
    pub(super) value: Option<(String, usize)>,
    /// `!=`, `not in`, `is not empty` and `not matches`.
    pub(super) negated: bool,
}

/// What is asked of a field, not negated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Operator {
    Equal,
    Contains,
    Empty,
    Matches,
}

struct Parser {
    tokens: Vec<Spanned>,
    at: usize,
    end: usize,
    depth: usize,
    patterns: usize,
}

/// Parses a whole expression.
pub(super) fn expression(text: &str) -> Result<Expression, FilterError> {
    let mut parser = Parser {
        tokens: tokens(text)?,
        at: 0,
        end: text.chars().count() + 1,
        depth: 0,
        patterns: 0,
    };
    let expression = parser.or()?;
    match parser.tokens.get(parser.at) {
        None => Ok(expression),
        Some(_) => Err(parser.unexpected("\"and\", \"or\" or the end")),
    }
}

impl Parser {
    fn or(&mut self) -> Result<Expression, FilterError> {
        let mut parts = vec![self.and()?];
        while self.take_word("or") {
            parts.push(self.and()?);
        }
        Ok(one_or(parts, Expression::Or))
    }

    fn and(&mut self) -> Result<Expression, FilterError> {
        let mut parts = vec![self.not()?];
        while self.take_word("and") {
            parts.push(self.not()?);
        }
        Ok(one_or(parts, Expression::And))
    }

    fn not(&mut self) -> Result<Expression, FilterError> {
        if self.peek_word("not") && !self.follows_operator(self.at + 1) {
            self.at += 1;
            return self.nested(|parser| Ok(Expression::Not(Box::new(parser.not()?))));
        }
        if self.take(&Token::Open) {
            let inner = self.nested(Self::or)?;
            return match self.take(&Token::Close) {
                true => Ok(inner),
                false => Err(self.unexpected("\")\"")),
            };
        }
        self.comparison()
    }

    fn nested(
        &mut self,
        parse: impl FnOnce(&mut Self) -> Result<Expression, FilterError>,
    ) -> Result<Expression, FilterError> {
        self.depth += 1;
        if self.depth > DEPTH_MAX {
            return Err(FilterError::Syntax {
                column: self.column(),
                problem: format!("nested more than {DEPTH_MAX} deep"),
            });
        }
        let parsed = parse(self);
        self.depth -= 1;
        parsed
    }

    fn comparison(&mut self) -> Result<Expression, FilterError> {
        let start = self.at;
        // A value first (`"x" in Tags`), if `in` follows one token.
        let negated = self.word_at(start + 1, "not") && self.word_at(start + 2, "in");
        if negated || self.word_at(start + 1, "in") {
            let value = self.value()?;
            self.at = start + if negated { 3 } else { 2 };
            let (path, column) = self.selector()?;
            return Ok(Expression::Compare(Comparison {
                path,
                column,
                operator: Operator::Contains,
                value: Some(value),
                negated,
            }));
        }
        let (path, column) = self.selector()?;
        let (operator, negated) = self.operator()?;
        self.patterns += usize::from(operator == Operator::Matches);
        if self.patterns > PATTERNS_MAX {
            let problem = format!("more than {PATTERNS_MAX} regular expressions");
            return Err(FilterError::Syntax { column, problem });
        }
        let value = match operator {
            Operator::Empty => None,
            Operator::Equal | Operator::Contains | Operator::Matches => Some(self.value()?),
        };
        Ok(Expression::Compare(Comparison {
            path,
            column,
            operator,
            value,
            negated,
        }))
    }

    fn operator(&mut self) -> Result<(Operator, bool), FilterError> {
        if self.take(&Token::Equal) {
            return Ok((Operator::Equal, false));
        }
        if self.take(&Token::NotEqual) {
            return Ok((Operator::Equal, true));
        }
        if self.take_word("is") {
            let negated = self.take_word("not");
            return match self.take_word("empty") {
                true => Ok((Operator::Empty, negated)),
                false => Err(self.unexpected("\"empty\"")),
            };
        }
        let negated = self.take_word("not");
        for (word, operator) in [
            ("contains", Operator::Contains),
            ("matches", Operator::Matches),
        ] {
            if self.take_word(word) {
                return Ok((operator, negated));
            }
        }
        Err(self.unexpected(
            "one of ==, !=, \"in\", \"contains\", \"is empty\", \"matches\" and their negations",
        ))
    }

    fn selector(&mut self) -> Result<(Vec<String>, usize), FilterError> {
        let column = self.column();
        let mut path = vec![self.name()?];
        loop {
            let adjacent = self.tokens.get(self.at).is_some_and(|next| !next.spaced);
            if adjacent && self.take(&Token::Dot) {
                path.push(self.name()?);
            } else if adjacent && self.take(&Token::OpenIndex) {
                let Some(Token::Quoted(key)) = self.token().cloned() else {
                    return Err(self.unexpected("a quoted key"));
                };
                self.at += 1;
                path.push(key);
                if !self.take(&Token::CloseIndex) {
                    return Err(self.unexpected("\"]\""));
                }
            } else {
                return Ok((path, column));
            }
        }
    }

    fn name(&mut self) -> Result<String, FilterError> {
        match self.token() {
            Some(Token::Word(word)) => {
                let word = word.clone();
                self.at += 1;
                Ok(word)
            }
            _ => Err(self.unexpected("a field's name")),
        }
    }

    fn value(&mut self) -> Result<(String, usize), FilterError> {
        let column = self.column();
        match self.token() {
            Some(Token::Word(text) | Token::Quoted(text)) => {
                let mut text = text.clone();
                self.at += 1;
                // A bare value may have points in it, as addresses and domains have.
                while self.take_dot_in_value() {
                    text.push('.');
                    text.push_str(&self.name()?);
                }
                Ok((text, column))
            }
            _ => Err(self.unexpected("a value")),
        }
    }

    fn take_dot_in_value(&mut self) -> bool {
        let bare = self
            .at
            .checked_sub(1)
            .is_some_and(|before| matches!(self.tokens[before].token, Token::Word(_)));
        let adjacent = self.tokens.get(self.at).is_some_and(|next| !next.spaced);
        bare && adjacent && self.take(&Token::Dot)
    }

    fn token(&self) -> Option<&Token> {
        self.tokens.get(self.at).map(|spanned| &spanned.token)
    }

    fn column(&self) -> usize {
        self.tokens
            .get(self.at)
            .map_or(self.end, |spanned| spanned.column)
    }

    fn take(&mut self, token: &Token) -> bool {
        let is = self.token() == Some(token);
        self.at += usize::from(is);
        is
    }

    fn word_at(&self, at: usize, word: &str) -> bool {
        matches!(self.tokens.get(at), Some(Spanned { token: Token::Word(found), .. }) if found.eq_ignore_ascii_case(word))
    }

    fn peek_word(&self, word: &str) -> bool {
        self.word_at(self.at, word)
    }

    fn take_word(&mut self, word: &str) -> bool {
        let is = self.peek_word(word);
        self.at += usize::from(is);
        is
    }

    /// Whether what is at `at` makes the word before it a field's name, not a keyword.
    fn follows_operator(&self, at: usize) -> bool {
        matches!(
            self.tokens.get(at).map(|spanned| &spanned.token),
            Some(Token::Equal | Token::NotEqual)
        ) || self.word_at(at, "is")
    }

    fn unexpected(&self, expected: &str) -> FilterError {
        let found = match self.token() {
            None => "the end".to_owned(),
            Some(Token::Word(word)) => format!("{word:?}"),
            Some(Token::Quoted(text)) => format!("the value {text:?}"),
            Some(Token::Equal) => "\"==\"".to_owned(),
            Some(Token::NotEqual) => "\"!=\"".to_owned(),
            Some(Token::Open) => "\"(\"".to_owned(),
            Some(Token::Close) => "\")\"".to_owned(),
            Some(Token::OpenIndex) => "\"[\"".to_owned(),
            Some(Token::CloseIndex) => "\"]\"".to_owned(),
            Some(Token::Dot) => "\".\"".to_owned(),
        };
        FilterError::Syntax {
            column: self.column(),
            problem: format!("expected {expected}, found {found}"),
        }
    }
}

fn one_or(
    mut parts: Vec<Expression>,
    several: impl FnOnce(Vec<Expression>) -> Expression,
) -> Expression {
    match parts.len() {
        1 => parts.remove(0),
        _ => several(parts),
    }
}
