//! Converts a value to text that a person can edit, and back without a loss.

use meridian_runtime::{escape, escape_lines, unescape};

use crate::protocol::Content;

impl Content {
    /// Returns the text for a value.
    pub fn of(value: &[u8]) -> Self {
        let is_visible = |part: &str| escape_lines(part.as_bytes()) == part;
        match str::from_utf8(value) {
            Ok(text) if text.split('\t').all(is_visible) => Self {
                text: text.to_owned(),
                escaped: false,
            },
            Ok(_) | Err(_) => {
                let lines: Vec<_> = value.split(|byte| *byte == b'\n').map(escape).collect();
                Self {
                    text: lines.join("\n"),
                    escaped: true,
                }
            }
        }
    }

    /// Returns the value.
    pub fn to_bytes(&self) -> Vec<u8> {
        if self.escaped {
            unescape(&self.text)
        } else {
            self.text.clone().into()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_value_survives_an_editor_and_plain_text_stays_plain() {
        for (value, is_escaped) in [
            (&b""[..], false),
            (b"{\n\t\"path\": \"C:\\\\x41\\n\"\n}", false),
            (b"line\r\n\\x41", true),
            (b"\xff\x00\\\n\\", true),
            ("\u{202e}txt.exe".as_bytes(), true),
        ] {
            let content = Content::of(value);
            assert_eq!((&*content.to_bytes(), content.escaped), (value, is_escaped));
            assert!(!content.text.contains(['\r', '\0', '\u{202e}']));
        }
    }
}
