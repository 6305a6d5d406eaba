//! Reads HCL 1, in which Consul's policies and files are written, and JSON, which is a dialect of it.
//!
//! The library reads HCL 2, which refuses much that real files contain: commas, several items on a line, quoted or
//! repeated keys, and `${`. So the text is first rewritten, token by token, into plain blocks.

use hcl::{Block, Body, Expression};
use serde_json::{Map, Value, json};

const DEPTH_MAX: usize = 16;

/// Returns a block for each `object`, `list`, quoted `text` and unquoted `word`. Its labels are its keys.
pub(crate) fn parse(text: &str) -> Result<Body, String> {
    // The parser's positions would refer to the rewritten text, in which only a string can be wrong.
    hcl::parse(&to_blocks(text)?).map_err(|_| "a string has an invalid escape sequence".to_owned())
}

/// Returns the text of a string or word.
pub(crate) fn value(block: &Block) -> Option<&str> {
    match block.body().attributes().next()?.expr() {
        Expression::String(text) if text == "null" && block.identifier() == "word" => Some(""),
        Expression::String(text) => Some(text),
        _ => None,
    }
}

/// Converts an object. Further labels become nested keys, and a repeated key becomes a list.
pub(crate) fn to_json(object: &Body) -> Value {
    let mut fields = Map::new();
    for block in object.blocks() {
        let key = block.labels().first().map_or("", |key| key.as_str());
        match (fields.get_mut(key), item_to_json(block, 1)) {
            (Some(Value::Array(list)), Value::Array(more)) => list.extend(more),
            (Some(Value::Array(list)), value) => list.push(value),
            (Some(first), value) => *first = json!([first.take(), value]),
            (None, value) => drop(fields.insert(key.to_owned(), value)),
        }
    }
    fields.into()
}

fn item_to_json(block: &Block, skipped_labels: usize) -> Value {
    let inner = match (block.identifier(), value(block)) {
        ("word", Some("")) => Value::Null,
        ("word", Some(word)) => serde_json::from_str(word).unwrap_or_else(|_| word.into()),
        (_, Some(text)) => text.into(),
        ("list", _) => block
            .body()
            .blocks()
            .map(|item| item_to_json(item, 0))
            .collect::<Value>(),
        _ => to_json(block.body()),
    };
    let labels = block.labels().iter().skip(skipped_labels);
    labels.rfold(inner, |inner, key| {
        Value::from_iter([(key.as_str(), inner)])
    })
}

fn to_blocks(text: &str) -> Result<String, String> {
    let mut blocks = String::new();
    let mut labels = String::new();
    let mut closers = Vec::new();
    let mut is_value = false;
    let mut rest = text;
    loop {
        rest =
            rest.trim_start_matches(|c: char| c.is_whitespace() || matches!(c, ',' | '\u{feff}'));
        let error = move |problem: &str| {
            let line = text[..text.len() - rest.len()].matches('\n').count() + 1;
            format!("line {line}: {problem}")
        };
        let Some(first) = rest.chars().next() else {
            let is_complete = closers.is_empty() && labels.is_empty();
            return if is_complete {
                Ok(blocks)
            } else {
                Err(error("the text ends too early"))
            };
        };
        let mut length = 1;
        match first {
            '#' | '/' if first == '#' || rest.starts_with("//") => {
                length = rest.find('\n').unwrap_or(rest.len())
            }
            '/' if rest.starts_with("/*") => {
                length = 4 + rest[2..]
                    .find("*/")
                    .ok_or_else(|| error("unterminated comment"))?
            }
            '{' | '[' if closers.len() == DEPTH_MAX => return Err(error("nested too deeply")),
            '{' | '[' => {
                closers.push(if first == '{' { '}' } else { ']' });
                let kind = if first == '{' { "object" } else { "list" };
                blocks += &format!("{kind}{} {{\n", std::mem::take(&mut labels));
                is_value = false;
            }
            '}' | ']' if closers.pop() == Some(first) && !is_value && labels.is_empty() => {
                blocks += "}\n";
            }
            '=' | ':' if !is_value && !labels.is_empty() => is_value = true,
            _ => {
                let (quoted, used) = literal(rest)
                    .ok_or_else(|| error(&format!("unexpected or unterminated {first:?}")))?;
                let kind = if "\"<".contains(first) {
                    "text"
                } else {
                    "word"
                };
                if std::mem::take(&mut is_value) || closers.last() == Some(&']') {
                    let keys = std::mem::take(&mut labels);
                    blocks += &format!("{kind}{keys} {{ value = {quoted} }}\n");
                } else {
                    labels += &format!(" {quoted}");
                }
                length = used;
            }
        }
        rest = &rest[length..];
    }
}

/// Converts the string, word or heredoc at the start of `text` into a string of HCL 2. Also returns its length.
fn literal(text: &str) -> Option<(String, usize)> {
    if let Some(heredoc) = text.strip_prefix("<<") {
        let (marker, body) = heredoc.split_once('\n')?;
        let mut lines = body.split_inclusive('\n');
        let end = lines.position(|line| line.trim() == marker.trim().trim_start_matches('-'))?;
        let content = Value::from(body.split_inclusive('\n').take(end).collect::<String>());
        let used = body.split_inclusive('\n').take(end + 1).map(str::len);
        let length = text.len() - body.len() + used.sum::<usize>();
        return Some((literal(&content.to_string())?.0, length));
    }
    if !text.starts_with('"') {
        let word = text
            .split(|c: char| !c.is_alphanumeric() && !"_-.".contains(c))
            .next()?;
        return (!word.is_empty()).then(|| (format!("\"{word}\""), word.len()));
    }
    let mut quoted = String::from('"');
    let mut chars = text.char_indices().skip(1);
    loop {
        match chars.next()? {
            (_, '\n') => return None,
            (end, '"') => return Some((quoted + "\"", end + 1)),
            // It would start a template after `$` or `%`.
            (_, '{') => quoted += "\\u007b",
            (_, '\\') => match chars.next()?.1 {
                '/' => quoted.push('/'),
                escaped => quoted.extend(['\\', escaped]),
            },
            (_, other) => quoted.push(other),
        }
    }
}
