//! Words of a filter expression.
//!
//! Owns how text falls into tokens. Invariant: every token knows its column, and no input makes it
//! panic. It knows no operator's meaning.

use super::FilterError;

/// One token.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Token {
    /// A bare word: keyword, selector part or value.
    Word(String),
    /// A value in quotes or backticks.
    Quoted(String),
    Equal,
    NotEqual,
    Open,
    Close,
    OpenIndex,
    CloseIndex,
    Dot,
}

/// A token and where it begins, in characters from 1.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Spanned {
    pub(super) token: Token,
    pub(super) column: usize,
    /// Whether blank space is before it: `a .b` is no selector.
    pub(super) spaced: bool,
}

struct Lexer<'a> {
    rest: std::iter::Peekable<std::str::Chars<'a>>,
    column: usize,
}

/// Splits an expression into tokens.
pub(super) fn tokens(text: &str) -> Result<Vec<Spanned>, FilterError> {
    let mut lexer = Lexer {
        rest: text.chars().peekable(),
        column: 1,
    };
    let mut tokens = Vec::new();
    loop {
        let spaced = lexer.skip_blank() || tokens.is_empty();
        let column = lexer.column;
        let Some(token) = lexer.token()? else {
            return Ok(tokens);
        };
        tokens.push(Spanned {
            token,
            column,
            spaced,
        });
    }
}

impl Lexer<'_> {
    fn next(&mut self) -> Option<char> {
        let next = self.rest.next()?;
        self.column += 1;
        Some(next)
    }

    fn skip_blank(&mut self) -> bool {
        let before = self.column;
        while self.rest.next_if(|c| c.is_ascii_whitespace()).is_some() {
            self.column += 1;
        }
        self.column != before
    }

    fn token(&mut self) -> Result<Option<Token>, FilterError> {
        let column = self.column;
        let Some(first) = self.next() else {
            return Ok(None);
        };
        let token = match first {
            '(' => Token::Open,
            ')' => Token::Close,
            '[' => Token::OpenIndex,
            ']' => Token::CloseIndex,
            '.' => Token::Dot,
            '=' if self.rest.peek() == Some(&'=') => self.second(Token::Equal),
            '!' if self.rest.peek() == Some(&'=') => self.second(Token::NotEqual),
            '"' => Token::Quoted(self.quoted(column)?),
            '`' => Token::Quoted(self.raw(column)?),
            first if is_word(first) => Token::Word(self.word(first)),
            other => {
                return Err(FilterError::Syntax {
                    column,
                    problem: format!("unexpected {other:?}"),
                });
            }
        };
        Ok(Some(token))
    }

    fn second(&mut self, token: Token) -> Token {
        self.next();
        token
    }

    /// A bare word; a number may have a point in it.
    fn word(&mut self, first: char) -> String {
        let mut word = String::from(first);
        let number = first.is_ascii_digit() || first == '-';
        while let Some(&next) = self.rest.peek() {
            if !(is_word(next) || number && next == '.') {
                break;
            }
            word.push(next);
            self.next();
        }
        word
    }

    fn raw(&mut self, column: usize) -> Result<String, FilterError> {
        let mut text = String::new();
        loop {
            match self.next() {
                Some('`') => return Ok(text),
                Some(other) => text.push(other),
                None => return Err(unterminated(column, "backtick")),
            }
        }
    }

    fn quoted(&mut self, column: usize) -> Result<String, FilterError> {
        let mut text = String::new();
        loop {
            let at = self.column;
            match self.next() {
                Some('"') => return Ok(text),
                Some('\\') => text.push(self.escaped(at)?),
                Some(other) => text.push(other),
                None => return Err(unterminated(column, "quote")),
            }
        }
    }

    /// What a backslash in quotes stands for, as in Go's strings.
    fn escaped(&mut self, column: usize) -> Result<char, FilterError> {
        let invalid = |what: &str| FilterError::Syntax {
            column,
            problem: format!("invalid escape sequence {what}"),
        };
        let escaped = self.next().ok_or_else(|| invalid("at the end"))?;
        Ok(match escaped {
            'a' => '\u{7}',
            'b' => '\u{8}',
            'f' => '\u{c}',
            'n' => '\n',
            'r' => '\r',
            't' => '\t',
            'v' => '\u{b}',
            '\\' | '"' => escaped,
            'x' => self.code(2).ok_or_else(|| invalid("\\x"))?,
            'u' => self.code(4).ok_or_else(|| invalid("\\u"))?,
            'U' => self.code(8).ok_or_else(|| invalid("\\U"))?,
            other => return Err(invalid(&format!("\\{other}"))),
        })
    }

    fn code(&mut self, digits: usize) -> Option<char> {
        let mut code = 0u32;
        for _ in 0..digits {
            code = code.checked_mul(16)? + self.next()?.to_digit(16)?;
        }
        char::from_u32(code)
    }
}

fn unterminated(column: usize, what: &str) -> FilterError {
    FilterError::Syntax {
        column,
        problem: format!("the {what} that begins here is not closed"),
    }
}

fn is_word(c: char) -> bool {
    c.is_alphanumeric() || matches!(c, '_' | '-' | '/' | ':' | '*' | '@' | '+')
}
