//! Makes text from clients and other nodes safe to display.

use serde::de::DeserializeOwned;
use serde_json::Value;

const TEXT_CHARS_MAX: usize = 600;

/// Replaces the characters that control a terminal or the direction of writing, including line breaks.
pub fn printable_line(text: &str) -> String {
    let is_unsafe = |c: char| {
        c.is_control()
            || matches!(c, '\u{200b}'..='\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
    };
    text.replace(is_unsafe, " ")
}

/// Like [`printable_line`], but keeps line breaks.
pub fn printable_lines(text: &str) -> String {
    text.split('\n')
        .map(printable_line)
        .collect::<Vec<_>>()
        .join("\n")
}

/// Parses JSON and makes every string in it safe to display.
pub fn parse_printable<T: DeserializeOwned>(json: &str) -> serde_json::Result<T> {
    fn clean(value: &mut Value) {
        match value {
            Value::String(text) => *text = printable_truncated(text),
            Value::Array(items) => items.iter_mut().for_each(clean),
            Value::Object(fields) => fields.values_mut().for_each(clean),
            _ => {}
        }
    }
    let mut value = serde_json::from_str(json)?;
    clean(&mut value);
    serde_json::from_value(value)
}

/// Shortens text and makes it safe to display.
pub fn printable_truncated(text: &str) -> String {
    printable_line(&text.chars().take(TEXT_CHARS_MAX).collect::<String>())
}
