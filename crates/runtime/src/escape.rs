//! Turns bytes from clients into text that is safe in a terminal, a log or a web page.

use std::fmt::Write;

/// Escapes a name, such as a key. Control characters, invisible characters and invalid UTF-8 become `\xNN`, and a
/// backslash is doubled. [`unescape`] reverses this.
pub fn escape(name: &[u8]) -> String {
    let parts = name.split(|byte| *byte == b'\\').map(escape_line);
    parts.collect::<Vec<_>>().join("\\\\")
}

/// Like [`escape`], but keeps backslashes and line breaks. The result is for reading only.
pub fn escape_lines(text: &[u8]) -> String {
    text.split(|byte| *byte == b'\n')
        .map(escape_line)
        .collect::<Vec<_>>()
        .join("\n")
}

/// Reverses [`escape`]. A backslash that starts no escape sequence stands for itself.
pub fn unescape(text: &str) -> Vec<u8> {
    let mut name = Vec::new();
    let mut rest = text.as_bytes();
    let digit = |digit: u8| char::from(digit).to_digit(16).map(|value| value as u8);
    loop {
        let (byte, length) = match *rest {
            [] => return name,
            [b'\\', b'\\', ..] => (b'\\', 2),
            [b'\\', b'x', high, low, ..] => match (digit(high), digit(low)) {
                (Some(high), Some(low)) => (high << 4 | low, 4),
                _ => (b'\\', 1),
            },
            [byte, ..] => (byte, 1),
        };
        name.push(byte);
        rest = &rest[length..];
    }
}

fn escape_line(bytes: &[u8]) -> String {
    let mut text = String::with_capacity(bytes.len());
    let push_hex = |text: &mut String, bytes: &[u8]| {
        bytes
            .iter()
            .for_each(|byte| _ = write!(text, "\\x{byte:02x}"));
    };
    for chunk in bytes.utf8_chunks() {
        for c in chunk.valid().chars() {
            if is_invisible(c) {
                push_hex(&mut text, c.encode_utf8(&mut [0; 4]).as_bytes())
            } else {
                text.push(c)
            }
        }
        push_hex(&mut text, chunk.invalid());
    }
    text
}

/// Whether a character controls a terminal or the direction of writing, or has no width.
fn is_invisible(c: char) -> bool {
    c.is_control()
        || matches!(c, '\u{ad}' | '\u{61c}' | '\u{180e}' | '\u{200b}'..='\u{200f}' | '\u{2028}'..='\u{202e}'
            | '\u{2060}'..='\u{206f}' | '\u{feff}' | '\u{fff9}'..='\u{fffb}' | '\u{e0000}'..='\u{e007f}')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_name_is_printable_and_can_be_recovered() {
        let parts = [
            "\\", "x", "4", "1", "\n", "\x1b[2J", "\u{9b}", "\u{202e}", "é", "\\x41",
        ];
        let mut random = fastrand::Rng::with_seed(1);
        for _ in 0..2000 {
            let mut name = parts
                .map(|_| parts[random.usize(..parts.len())])
                .concat()
                .into_bytes();
            name.insert(random.usize(..name.len()), random.u8(..));
            let text = escape(&name);
            assert!(
                !text.contains(['\n', '\x1b', '\u{9b}', '\u{202e}']),
                "{text:?}"
            );
            assert_eq!(unescape(&text), name);
        }
    }
}
