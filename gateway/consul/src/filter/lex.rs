//! Splits a filter expression into tokens.

use crate::error::{ApiError, Result, api_error};

#[derive(Clone, Copy, PartialEq)]
pub(super) enum Token {
    /// A keyword, a field name or an unquoted value.
    Word,
    /// A value in double quotes or backticks.
    Quoted,
    Symbol,
    End,
}

pub(super) struct SpannedToken {
    pub(super) token: Token,
    pub(super) text: String,
    /// Counted in characters, from 1.
    pub(super) column: usize,
    /// Distinguishes `a .b` from the selector `a.b`.
    pub(super) follows_space: bool,
}

impl SpannedToken {
    pub(super) fn is(&self, keyword: &str) -> bool {
        self.token != Token::Quoted && self.text.eq_ignore_ascii_case(keyword)
    }
}

pub(super) fn syntax_error(column: usize, problem: &str) -> ApiError {
    api_error!(
        BAD_REQUEST,
        "Failed to parse filter expression at column {column}: {problem}"
    )
}

pub(super) fn tokens(expression: &str) -> Result<Vec<SpannedToken>> {
    let is_word = |c: char| c.is_alphanumeric() || "_-/:*@+".contains(c);
    let mut chars = expression.chars().zip(1..).peekable();
    let mut tokens = Vec::new();
    let mut follows_space = true;
    while let Some((first, column)) = chars.next() {
        let (token, text) = match first {
            _ if first.is_ascii_whitespace() => {
                follows_space = true;
                continue;
            }
            '(' | ')' | '[' | ']' | '.' => (Token::Symbol, first.to_string()),
            '=' | '!' if chars.next_if(|(c, _)| *c == '=').is_some() => {
                (Token::Symbol, format!("{first}="))
            }
            '"' | '`' => (Token::Quoted, quoted(&mut chars, first, column)?),
            _ if is_word(first) => {
                let is_number = first.is_ascii_digit() || first == '-';
                let mut word = first.to_string();
                while let Some((c, _)) =
                    chars.next_if(|&(c, _)| is_word(c) || (is_number && c == '.'))
                {
                    word.push(c);
                }
                (Token::Word, word)
            }
            _ => return Err(syntax_error(column, &format!("unexpected {first:?}"))),
        };
        tokens.push(SpannedToken {
            token,
            text,
            column,
            follows_space,
        });
        follows_space = false;
    }
    let column = expression.chars().count() + 1;
    tokens.push(SpannedToken {
        token: Token::End,
        text: String::new(),
        column,
        follows_space,
    });
    Ok(tokens)
}

fn quoted(
    chars: &mut impl Iterator<Item = (char, usize)>,
    quote: char,
    start: usize,
) -> Result<String> {
    let mut text = String::new();
    while let Some((next, column)) = chars.next() {
        text.push(match next {
            _ if next == quote => return Ok(text),
            '\\' if quote == '"' => {
                unescape(chars).ok_or_else(|| syntax_error(column, "invalid escape sequence"))?
            }
            _ => next,
        });
    }
    Err(syntax_error(start, "unterminated string"))
}

/// Decodes what follows a backslash in a Go string.
fn unescape(chars: &mut impl Iterator<Item = (char, usize)>) -> Option<char> {
    let (letter, _) = chars.next()?;
    let mut hex = |digits: u8| {
        char::from_u32(
            (0..digits).try_fold(0, |code, _| Some(code * 16 + chars.next()?.0.to_digit(16)?))?,
        )
    };
    Some(match letter {
        'a' => '\u{7}',
        'b' => '\u{8}',
        'f' => '\u{c}',
        'n' => '\n',
        'r' => '\r',
        't' => '\t',
        'v' => '\u{b}',
        '\\' | '"' => letter,
        'x' => hex(2)?,
        'u' => hex(4)?,
        'U' => hex(8)?,
        _ => return None,
    })
}
