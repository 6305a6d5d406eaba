//! Finds the commands of a shell script whose failure `set -e` ignores.
//!
//! A check in such a place passes whatever it finds. ShellCheck accepts the most common of them, `a && b`, so this
//! module reads the scripts itself. It splits a script into words and operators, and follows only enough of the grammar
//! to know whether something uses the status of a list.

use std::{iter::Peekable, str::Chars};

const AND_LIST: &str = "`set -e` ignores a failure before `&&`: use `;` or `if`";
const NEGATION: &str = "`set -e` ignores a command after `!`: use `if`, or add `|| exit 1`";
const DECLARATION: &str = "a declaration hides the failure of `$(…)`: assign in a second command";
const PROCESS_SUBSTITUTION: &str = "`<(…)` hides the failure of its command: use a pipe or a file";

/// Returns the line and the description of each place where `script` would continue after a failure.
pub(super) fn ignored_failures(script: &str) -> Vec<(usize, &'static str)> {
    let tokens = Lexer::new(script).tokens();
    let mut problems = Vec::new();
    let mut blocks = Vec::new();
    // The `&&` or `!` of the current list, until something uses the status of the list.
    let mut unchecked = None;
    // The first word of the current command.
    let mut command = None;
    for (index, (line, token)) in tokens.iter().enumerate() {
        let is_condition = blocks.contains(&Block::Condition);
        match token {
            Token::And | Token::Or | Token::Pipe if command == Some("[[") => {}
            Token::Open | Token::Close if command == Some("[[") => {}
            Token::And => {
                if !is_condition {
                    unchecked = Some((*line, AND_LIST));
                }
                command = None;
            }
            Token::Or => {
                unchecked = None;
                command = None;
            }
            Token::Pipe => command = None,
            Token::End => {
                let mut rest = tokens[index..].iter().map(|(_, token)| token);
                let is_result = match (rest.find(|token| **token != Token::End), blocks.last()) {
                    (Some(Token::Word(word)), Some(Block::Function)) => word == "}",
                    (Some(Token::Close), Some(Block::Subshell)) => true,
                    _ => false,
                };
                if let Some(problem) = unchecked.take()
                    && !is_result
                {
                    problems.push(problem);
                }
                command = None;
            }
            Token::Open => {
                blocks.push(Block::Subshell);
                command = None;
            }
            // Without a subshell, the parenthesis ends a pattern of `case`.
            Token::Close => {
                if blocks.pop_if(|block| *block == Block::Subshell).is_some() {
                    unchecked = None;
                }
                command = None;
            }
            Token::Word(word) if word.starts_with("<(") => {
                problems.push((*line, PROCESS_SUBSTITUTION));
            }
            Token::Word(word) => match (command, word.as_str()) {
                (None, "if" | "elif" | "while" | "until") => blocks.push(Block::Condition),
                (None, "then" | "do") => drop(blocks.pop_if(|block| *block == Block::Condition)),
                (None, "case") => {
                    blocks.push(Block::Case);
                    command = Some("case");
                }
                (None, "{") => blocks.push(match &tokens[..index] {
                    [.., (_, Token::Open), (_, Token::Close)] => Block::Function,
                    _ => Block::Group,
                }),
                (None, "}" | "esac") => drop(blocks.pop()),
                (None, "!") if !is_condition => unchecked = Some((*line, NEGATION)),
                (None, "!" | "else") => {}
                (None, word) => command = Some(word),
                (Some("[["), "]]") => command = Some("]]"),
                (Some("local" | "export" | "declare" | "readonly"), word) => {
                    if word.replace("$((", "").contains("$(") {
                        problems.push((*line, DECLARATION));
                    }
                }
                (Some(_), _) => {}
            },
        }
    }
    problems
}

/// A construct that has started and not yet ended.
#[derive(Debug, PartialEq)]
enum Block {
    /// The commands between `if` and `then`, or between `while` and `do`.
    Condition,
    Case,
    /// A body in braces. Its last list decides the status of a call, which `set -e` checks.
    Function,
    /// Other commands in braces. `set -e` does not check the status of their last list.
    Group,
    /// Commands in parentheses. Their last list decides a status that `set -e` checks.
    Subshell,
}

#[derive(Debug, PartialEq)]
enum Token {
    /// A word with its quotes and substitutions.
    Word(String),
    And,
    Or,
    Pipe,
    /// A line break, `;` or `&`.
    End,
    Open,
    Close,
}

struct Lexer<'a> {
    chars: Peekable<Chars<'a>>,
    line: usize,
}

impl<'a> Lexer<'a> {
    fn new(script: &'a str) -> Self {
        Self {
            chars: script.chars().peekable(),
            line: 1,
        }
    }

    /// Returns each token with its line. Leaves out comments and here-documents.
    fn tokens(mut self) -> Vec<(usize, Token)> {
        let mut tokens = Vec::new();
        let mut delimiter: Option<String> = None;
        while let Some(first) = self.next() {
            let line = self.line;
            let token = match first {
                ' ' | '\t' => continue,
                '\\' if self.accept('\n') => continue,
                '#' => {
                    while self.chars.next_if(|next| *next != '\n').is_some() {}
                    continue;
                }
                '\n' => {
                    if let Some(delimiter) = delimiter.take() {
                        self.skip_here_document(&delimiter);
                    }
                    match tokens.last() {
                        Some((_, Token::And | Token::Or | Token::Pipe)) => continue,
                        _ => Token::End,
                    }
                }
                '&' if self.accept('&') => Token::And,
                '|' if self.accept('|') => Token::Or,
                '|' => Token::Pipe,
                ';' => Token::End,
                '&' if self.chars.peek() != Some(&'>') => Token::End,
                '(' if self.chars.peek() != Some(&'(') => Token::Open,
                ')' => Token::Close,
                _ => Token::Word(self.word(first)),
            };
            if let Token::Word(word) = &token
                && let Some(name) = word.strip_prefix("<<")
                && !name.starts_with('<')
            {
                delimiter = Some(name.trim_matches(['-', '\'', '"']).to_owned());
            }
            tokens.push((line, token));
        }
        tokens.push((self.line, Token::End));
        tokens
    }

    fn word(&mut self, first: char) -> String {
        let mut word = String::new();
        self.copy(first, &mut word);
        while let Some(&next) = self.chars.peek() {
            let is_part = match next {
                ' ' | '\t' | '\n' | ';' | '|' | ')' => false,
                '&' => word.ends_with(['<', '>']),
                '(' => word.ends_with(['$', '=', '<', '>']),
                _ => true,
            };
            if !is_part {
                break;
            }
            self.next();
            self.copy(next, &mut word);
        }
        word
    }

    /// Appends `first` to `word`. If it opens a quotation or a substitution, also appends all up to the end of that.
    fn copy(&mut self, first: char, word: &mut String) {
        let last = match first {
            '\'' | '"' => Some(first),
            '(' => Some(')'),
            '{' if word.ends_with('$') => Some('}'),
            _ => None,
        };
        word.push(first);
        if first == '\\' {
            word.extend(self.next());
        }
        while let Some(last) = last
            && let Some(next) = self.next()
        {
            let is_special = match first {
                '\'' => false,
                '"' => next == '\\' || matches!(next, '(' | '{') && word.ends_with('$'),
                _ => true,
            };
            if next == last {
                return word.push(next);
            } else if is_special {
                self.copy(next, word);
            } else {
                word.push(next);
            }
        }
    }

    fn skip_here_document(&mut self, delimiter: &str) {
        let mut line = String::new();
        while let Some(next) = self.next() {
            match next {
                '\n' if line.trim() == delimiter => return,
                '\n' => line.clear(),
                _ => line.push(next),
            }
        }
    }

    fn accept(&mut self, expected: char) -> bool {
        self.chars.peek() == Some(&expected) && self.next().is_some()
    }

    fn next(&mut self) -> Option<char> {
        let next = self.chars.next()?;
        self.line += usize::from(next == '\n');
        Some(next)
    }
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    /// Returns whether Bash reaches the end of `script`.
    fn continues(script: &str) -> bool {
        let mut bash = Command::new("bash");
        bash.args(["-e", "-c", &format!("{script}\ntrue")]);
        bash.output().unwrap().status.success()
    }

    #[test]
    fn a_failure_that_bash_ignores_is_reported() {
        for (script, line, problem) in [
            ("true && false && true", 1, AND_LIST),
            ("true\nfalse &&\n  true", 2, AND_LIST),
            ("{ false && true; }", 1, AND_LIST),
            ("(false && true; true)", 1, AND_LIST),
            ("f() {\n  false && true\n  true\n}\nf", 2, AND_LIST),
            ("for a in 1; do false && true; done", 1, AND_LIST),
            ("if true; then false && true; fi", 1, AND_LIST),
            ("case a in a) false && true ;; esac", 1, AND_LIST),
            ("false || false && true", 1, AND_LIST),
            ("[[ a && ! b ]] 2>&1 && true", 1, AND_LIST),
            (": \"$(: \"'\")\" ${a#\\'} $#\nfalse && true", 2, AND_LIST),
            ("cat <<'END'\nit's\nEND\nfalse && true", 4, AND_LIST),
            ("! true", 1, NEGATION),
            ("if false; then :; else ! true; fi", 1, NEGATION),
            ("f() { local a=1 b=\"$(false)\"; }; f", 1, DECLARATION),
            ("export A=($(false))", 1, DECLARATION),
            ("cat <(false)", 1, PROCESS_SUBSTITUTION),
        ] {
            assert!(continues(script), "{script}");
            assert_eq!(ignored_failures(script), [(line, problem)], "{script}");
        }
    }

    #[test]
    fn a_failure_that_ends_the_script_is_not_reported() {
        for script in [
            "false && true || exit 1",
            "! true ||\n  exit 1",
            "f() { false && true; }; f",
            "f() {\n  { true; }\n  ! true\n}\nf",
            "(false && true)",
            "if ! false && true; then false; fi",
            "until false && true; do false; done",
            "[[ (a && b) && ! c ]]",
            "((1 && 0))",
            ": 'a && b' \"c && d\" \\&\\& # e && f\nfalse",
            "cat <<END\na && b\nEND\nfalse",
            "f() { local a=$((1 + 1)) b; b=$(false && true); }; f",
        ] {
            assert!(!continues(script), "{script}");
            assert_eq!(ignored_failures(script), [], "{script}");
        }
    }
}
