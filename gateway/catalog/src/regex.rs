//! Compiles regular expressions in the syntax of Go's package `regexp/syntax`.
//!
//! Rust's syntax refuses some of Go's expressions (`[\w-.]`, `a{,2}`, `\Q.\E`) and reads others differently (`[a&&b]`,
//! `\<`). So an expression is rewritten first: every character becomes an explicit class, and all flags are resolved.

use std::sync::LazyLock;

use regex_lite::{Regex, RegexBuilder};
use regex_syntax::hir::{self, ClassUnicode as Class, ClassUnicodeRange, HirKind};

const SOURCE_BYTES_MAX: usize = 1024;
const COMPILED_BYTES_MAX: usize = 32 << 10;

/// Limits capture groups, because matching needs memory proportional to groups times NFA states.
const GROUPS_MAX: usize = 32;

/// Limits the ranges that are read from Unicode's tables, plus the characters whose case is folded.
const TABLE_READS_MAX: usize = 20_000;

/// Go's limit for the numbers in `{n,m}`.
const REPEAT_MAX: u32 = 1000;

/// The characters that can have another case.
static CASED: LazyLock<Class> =
    LazyLock::new(|| table(r"\p{Cased}").expect("Unicode has this property"));

type Result<T = ()> = std::result::Result<T, String>;

/// Compiles a client's regular expression within fixed limits. Groups have numbers, but no names.
pub fn compile_regex(source: &str) -> Result<Regex> {
    if source.len() > SOURCE_BYTES_MAX {
        return Err(format!(
            "the expression is longer than {SOURCE_BYTES_MAX} bytes"
        ));
    }
    let translator = Translator {
        rest: source,
        ..Translator::default()
    };
    let translated = translator
        .run()
        .map_err(|problem| format!("error parsing regexp: {problem}: `{source}`"))?;
    let regex = RegexBuilder::new(&translated)
        .size_limit(COMPILED_BYTES_MAX)
        .build()
        .map_err(|error| error.to_string())?;
    if regex.captures_len() > GROUPS_MAX + 1 {
        return Err(format!("the expression has more than {GROUPS_MAX} groups"));
    }
    Ok(regex)
}

#[derive(Clone, Copy, Default)]
struct Flags {
    ignores_case: bool,
    is_multi_line: bool,
    dot_matches_newline: bool,
    is_ungreedy: bool,
}

#[derive(Default)]
struct Translator<'a> {
    rest: &'a str,
    output: String,
    flags: Flags,
    /// For each open group, the flags that apply after it.
    groups: Vec<Flags>,
    /// Whether the output ends with something that can be repeated.
    has_operand: bool,
    table_reads: usize,
}

impl Translator<'_> {
    fn run(mut self) -> Result<String> {
        while !self.rest.is_empty() {
            match self.repetition()? {
                Some(operator) => self.repeat(&operator)?,
                None => self.token()?,
            }
        }
        if !self.groups.is_empty() {
            return Err("missing closing )".into());
        }
        Ok(self.output)
    }

    fn take(&mut self, prefix: &str) -> bool {
        let rest = self.rest.strip_prefix(prefix);
        self.rest = rest.unwrap_or(self.rest);
        rest.is_some()
    }

    fn next(&mut self) -> Result<char> {
        let next = self.rest.chars().next().ok_or("unexpected end")?;
        self.rest = &self.rest[next.len_utf8()..];
        Ok(next)
    }

    /// Reads a repetition operator. A brace that starts none is an ordinary character.
    fn repetition(&mut self) -> Result<Option<String>> {
        for (operator, counts) in [("*", "{0,}"), ("+", "{1,}"), ("?", "{0,1}")] {
            if self.take(operator) {
                return Ok(Some(counts.to_owned()));
            }
        }
        let braces = self
            .rest
            .strip_prefix('{')
            .and_then(|rest| rest.split_once('}'));
        let Some((counts, rest)) = braces else {
            return Ok(None);
        };
        let (min, max) = counts.split_once(',').unwrap_or((counts, ""));
        let max = if max.is_empty() { min } else { max };
        let Some((min, max)) = count(min).zip(count(max)) else {
            return Ok(None);
        };
        if min > max || max > REPEAT_MAX {
            return Err("invalid repeat count".into());
        }
        self.rest = rest;
        Ok(Some(format!("{{{counts}}}")))
    }

    fn repeat(&mut self, operator: &str) -> Result {
        if !self.has_operand {
            return Err("missing argument to repetition operator".into());
        }
        self.output += operator;
        if self.take("?") != self.flags.is_ungreedy {
            self.output.push('?');
        }
        match self.repetition()? {
            Some(_) => Err("invalid nested repetition operator".into()),
            None => Ok(()),
        }
    }

    fn token(&mut self) -> Result {
        for assertion in [r"\A", r"\z", r"\b", r"\B"] {
            if self.take(assertion) {
                self.push_operand(&format!("(?:{assertion})"));
                return Ok(());
            }
        }
        if self.take(r"\Q") {
            let (quoted, rest) = self.rest.split_once(r"\E").unwrap_or((self.rest, ""));
            self.rest = rest;
            return quoted
                .chars()
                .try_for_each(|character| self.push_literal(character.into()));
        }
        if let Some(class) = self.escaped_class()? {
            self.push_class(&class);
            return Ok(());
        }
        match self.next()? {
            '(' => self.open_group()?,
            ')' => {
                self.flags = self.groups.pop().ok_or("unexpected )")?;
                self.push_operand(")");
            }
            '|' => {
                self.output.push('|');
                self.has_operand = false;
            }
            '^' if self.flags.is_multi_line => self.push_operand("(?m:^)"),
            '$' if self.flags.is_multi_line => self.push_operand("(?m:$)"),
            '.' if self.flags.dot_matches_newline => self.push_operand("(?s:.)"),
            same @ ('^' | '$' | '.') => self.push_operand(&same.to_string()),
            '[' => {
                let class = self.bracketed_class()?;
                self.push_class(&class);
            }
            '\\' => {
                let code = self.escaped_character()?;
                self.push_literal(code)?;
            }
            other => self.push_literal(other.into())?,
        }
        Ok(())
    }

    fn open_group(&mut self) -> Result {
        let outer = self.flags;
        let mut opening = "(";
        if self.take("?P<") || self.take("?<") {
            let (name, rest) = self.rest.split_once('>').unwrap_or_default();
            if !meridian_runtime::address::is_word(name, "_") {
                return Err("invalid named capture".into());
            }
            self.rest = rest;
        } else if self.take("?") {
            if self.read_flags()? == ')' {
                return Ok(());
            }
            opening = "(?:";
        }
        self.groups.push(outer);
        self.output += opening;
        self.has_operand = false;
        Ok(())
    }

    /// Applies flags such as `i-s`. Returns the `:` or `)` after them.
    fn read_flags(&mut self) -> Result<char> {
        let mut value = true;
        loop {
            match self.next()? {
                'i' => self.flags.ignores_case = value,
                'm' => self.flags.is_multi_line = value,
                's' => self.flags.dot_matches_newline = value,
                'U' => self.flags.is_ungreedy = value,
                '-' if value && !self.rest.starts_with([':', ')']) => value = false,
                end @ (':' | ')') => return Ok(end),
                _ => return Err("invalid or unsupported Perl syntax".into()),
            }
        }
    }

    /// Reads a class after its `[`. Classes do not nest, and have no operators.
    fn bracketed_class(&mut self) -> Result<Class> {
        let is_negated = self.take("^");
        let mut class = self.class_item()?;
        while !self.take("]") {
            class.union(&self.class_item()?);
        }
        if is_negated {
            class.negate();
        }
        Ok(class)
    }

    fn class_item(&mut self) -> Result<Class> {
        const INVALID: &str = "invalid character class range";
        let named = self
            .rest
            .strip_prefix("[:")
            .and_then(|rest| rest.split_once(":]"));
        if let Some((name, rest)) = named {
            self.rest = rest;
            let positive = name.strip_prefix('^').unwrap_or(name);
            regex_syntax::ast::ClassAsciiKind::from_name(positive).ok_or(INVALID)?;
            let class = table(&format!("[[:{positive}:]]")).ok_or(INVALID)?;
            return self.apply_flags(class, positive != name);
        }
        if let Some(class) = self.escaped_class()? {
            return Ok(class);
        }
        let first = self.class_character()?;
        let is_range = !self.rest.starts_with("-]") && self.take("-");
        let last = if is_range {
            self.class_character()?
        } else {
            first
        };
        if last < first {
            return Err(INVALID.into());
        }
        self.apply_flags(range(first, last), false)
    }

    fn class_character(&mut self) -> Result<u32> {
        match self.next().map_err(|_| "missing closing ]")? {
            '\\' => self.escaped_character(),
            other => Ok(other.into()),
        }
    }

    /// Reads a class such as `\d` or `\p{Greek}`, if one follows. The capital letters negate.
    fn escaped_class(&mut self) -> Result<Option<Class>> {
        let [b'\\', letter, ..] = *self.rest.as_bytes() else {
            return Ok(None);
        };
        if !b"dDsSwWpP".contains(&letter) {
            return Ok(None);
        }
        self.rest = &self.rest[2..];
        let mut is_negated = letter.is_ascii_uppercase();
        let class = match letter.to_ascii_lowercase() {
            b'd' => table("[0-9]"),
            b's' => table(r"[\t\n\f\r ]"),
            b'w' => table("[0-9A-Za-z_]"),
            _ if self.take("{") => {
                is_negated ^= self.take("^");
                let (name, rest) = self.rest.split_once('}').unwrap_or_default();
                self.rest = rest;
                unicode_table(name)
            }
            _ => unicode_table(&self.next()?.to_string()),
        };
        let class = class.ok_or("invalid character class range")?;
        self.apply_flags(class, is_negated).map(Some)
    }

    /// Reads a code point after its backslash.
    fn escaped_character(&mut self) -> Result<u32> {
        let is_octal = |byte: &u8| (b'0'..=b'7').contains(byte);
        let octal = self.rest.bytes().take(3).take_while(is_octal).count();
        // One digit other than zero would be a backreference.
        let code = if octal > 1 || self.rest.starts_with('0') {
            self.number(octal, 8)
        } else if self.take("x{") {
            let digits = self.rest.find('}').unwrap_or(0);
            match self.number(digits, 16) {
                Some(number) if self.take("}") => Some(number),
                Some(_) | None => None,
            }
        } else {
            match self.next()? {
                'x' => self.number(2, 16),
                'a' => Some(0x07),
                't' => Some(0x09),
                'n' => Some(0x0a),
                'v' => Some(0x0b),
                'f' => Some(0x0c),
                'r' => Some(0x0d),
                other if other.is_ascii() && !other.is_ascii_alphanumeric() => Some(other.into()),
                _ => None,
            }
        };
        let code = code.filter(|code| *code <= char::MAX.into());
        code.ok_or_else(|| "invalid escape sequence".into())
    }

    fn number(&mut self, length: usize, radix: u32) -> Option<u32> {
        let (digits, rest) = self.rest.split_at_checked(length)?;
        self.rest = rest;
        if digits.starts_with('+') {
            return None;
        }
        u32::from_str_radix(digits, radix).ok()
    }

    /// Adds the other cases if the flags say so. Negation comes after that.
    fn apply_flags(&mut self, mut class: Class, is_negated: bool) -> Result<Class> {
        self.table_reads += class.ranges().len();
        if self.flags.ignores_case {
            // Folding visits every character of a range.
            let mut cased = class.clone();
            cased.intersect(&CASED);
            self.table_reads += cased.iter().map(ClassUnicodeRange::len).sum::<usize>();
            cased.case_fold_simple();
            class.union(&cased);
        }
        if self.table_reads > TABLE_READS_MAX {
            return Err("expression too large".into());
        }
        if is_negated {
            class.negate();
        }
        Ok(class)
    }

    fn push_literal(&mut self, code: u32) -> Result {
        let class = self.apply_flags(range(code, code), false)?;
        self.push_class(&class);
        Ok(())
    }

    fn push_class(&mut self, class: &Class) {
        let escape = |character: char| regex_lite::escape(&character.to_string());
        let text = match class.ranges() {
            // Matches nothing.
            [] => r"(?:\b\B)".to_owned(),
            [only] if only.start() == only.end() => escape(only.start()),
            ranges => {
                let ranges = ranges
                    .iter()
                    .map(|range| format!("{}-{}", escape(range.start()), escape(range.end())));
                format!("[{}]", ranges.collect::<String>())
            }
        };
        self.push_operand(&text);
    }

    fn push_operand(&mut self, text: &str) {
        self.output += text;
        self.has_operand = true;
    }
}

/// Parses a number of `{n,m}`. It has neither a sign nor leading zeros.
fn count(text: &str) -> Option<u32> {
    let is_number = !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
    if is_number && (text == "0" || !text.starts_with('0')) {
        Some(text.parse().unwrap_or(u32::MAX))
    } else {
        None
    }
}

/// Returns the characters between two code points. Surrogates are left out, because no text contains them.
fn range(first: u32, last: u32) -> Class {
    let first = char::from_u32(first).unwrap_or('\u{e000}');
    let last = char::from_u32(last).unwrap_or('\u{d7ff}');
    Class::new((first <= last).then(|| ClassUnicodeRange::new(first, last)))
}

/// Returns a general category or a script.
fn unicode_table(name: &str) -> Option<Class> {
    if !meridian_runtime::address::is_word(name, "_- ") {
        return None;
    }
    table(&format!(r"\p{{gc={name}}}")).or_else(|| table(&format!(r"\p{{sc={name}}}")))
}

/// Returns the characters of a class in Rust's syntax.
fn table(class: &str) -> Option<Class> {
    match regex_syntax::parse(class).ok()?.into_kind() {
        HirKind::Class(hir::Class::Unicode(class)) => Some(class),
        HirKind::Literal(only) => {
            let only = str::from_utf8(&only.0).ok()?.chars().next()?;
            Some(range(only.into(), only.into()))
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn expressions_match_what_they_match_in_go() {
        for (source, text, expected) in [
            (r"[\w-.]+", "/a-b.c/", "a-b.c"),
            (r"[a-c-e]+", "d-ea", "-ea"),
            (r"[[a]+", "x[a]", "[a"),
            (r"[]a]+", "[a]", "a]"),
            (r"[a&&b~~]+", "-a&~b", "a&~b"),
            (r"[+--]+", "a+,-.", "+,-"),
            (r"[^[:^alpha:]b]+", "1acb", "ac"),
            (r"{a}b{,2}c{01}", "{a}b{,2}c{01}", "{a}b{,2}c{01}"),
            (r"\Q.*\E+", "a.**", ".**"),
            (r"\<a\>\_", "<a>_", "<a>_"),
            (r"\101\x42\x{43}\0", "ABC\0", "ABC\0"),
            (r"\s+", "\x0b \t", " \t"),
            (r"\pL+\p{^Greek}", "1éλ2", "éλ2"),
            (r"(?i)é(?-i:a)\W", "ÉA Éa!", "Éa!"),
            (r"(?U)a+b+?", "aabb", "aabb"),
            (r"(?P<1>a)(?<1>b)", "ab", "ab"),
            (r"(?ms)^b.$", "a\nb\n", "b\n"),
            (r"\b{start}", "a{start}", "{start}"),
        ] {
            let found = compile_regex(source).unwrap().find(text);
            assert_eq!(
                found.map(|found| found.as_str()),
                Some(expected),
                "{source}"
            );
        }
    }

    #[test]
    fn expressions_that_go_refuses_are_refused() {
        let sources = r"a** a{2}{3} a{1001} a{2,1} * (?x)a (?=a) (?i-) \1 \u0041 \Z [a-\d] [b-a] [[:name:]] [] \p{x} ( ) \";
        for source in sources.split(' ') {
            assert!(compile_regex(source).is_err(), "{source}");
        }
    }

    #[test]
    fn large_classes_count_towards_a_limit() {
        for source in [r"\pL".repeat(300), r"\0-\x{10ffff}".repeat(70)] {
            let error = compile_regex(&format!("(?i)[{source}]")).unwrap_err();
            assert!(error.contains("too large"), "{error}");
        }
    }

    proptest! {
        #[test]
        fn random_expressions_never_panic(source in r"[\[\]\\(){}?*|^:<>,éaipxPQE017-]{0,16}") {
            let _ = compile_regex(&source);
        }
    }
}
