//! Truncates untrusted values and server replies, so that logs and errors have a bounded size.

use std::fmt::{self, Write as _};

/// The maximum number of bytes that are fetched and logged from another client's value.
pub(crate) const VALUE: usize = 256;
/// The maximum number of bytes of text in an error.
const TEXT: usize = 512;

/// Formats a value of `length` bytes. `beginning` must contain the whole value or its first
/// [`VALUE`] bytes.
pub(crate) fn of_value(beginning: &[u8], length: usize) -> String {
    let mut known = beginning.get(..VALUE).unwrap_or(beginning);
    if known.len() < length
        && let Err(error) = std::str::from_utf8(known)
        && error.error_len().is_none()
    {
        // Drop the character that was split by the truncation.
        known = &known[..error.valid_up_to()];
    }
    // Replacement characters can make invalid UTF-8 longer, so the result is truncated again.
    let text = String::from_utf8_lossy(known);
    let shown = truncate(&text, VALUE);
    if known.len() == length && shown.len() == text.len() {
        return text.into_owned();
    }
    format!("{shown}… (the beginning of {length} bytes)")
}

/// Formats up to [`TEXT`] bytes on one line, with control characters replaced by spaces.
pub(crate) fn of_text(text: impl fmt::Display) -> String {
    let mut limited = Limited(String::new());
    if write!(limited, "{text}").is_err() {
        limited.0.push('…');
    }
    limited.0
}

struct Limited(String);

impl fmt::Write for Limited {
    fn write_str(&mut self, text: &str) -> fmt::Result {
        let shown = truncate(text, TEXT - self.0.len());
        self.0.extend(
            shown
                .chars()
                .map(|c| if c.is_ascii_control() { ' ' } else { c }),
        );
        if shown.len() == text.len() {
            Ok(())
        } else {
            Err(fmt::Error)
        }
    }
}

fn truncate(text: &str, max_len: usize) -> &str {
    let mut end = text.len().min(max_len);
    while !text.is_char_boundary(end) {
        end -= 1;
    }
    &text[..end]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn short_input_is_not_truncated() {
        assert_eq!(of_value("上".as_bytes(), 3), "上");
        assert_eq!(of_value(&[b'x'; VALUE], VALUE), "x".repeat(VALUE));
        assert_eq!(of_text("x".repeat(TEXT)), "x".repeat(TEXT));
        assert_eq!(of_value(&[], 0), "");
        assert_eq!(of_text("ERR one\r\n\x1b[2Jtwo"), "ERR one   [2Jtwo");
    }

    #[test]
    fn long_input_is_truncated_at_a_character_boundary() {
        let text = format!("x{}", "上".repeat(200));
        let shown = format!("x{}… (the beginning of 601 bytes)", "上".repeat(85));
        assert_eq!(of_value(text.as_bytes(), 601), shown);
        assert_eq!(of_value(&text.as_bytes()[..VALUE], 601), shown);
        let cut = of_text(format_args!("{text}{text}"));
        assert!(
            cut.len() <= TEXT + '…'.len_utf8() && cut.ends_with('…'),
            "{cut}"
        );
    }

    /// An incomplete character at the end of an untruncated value is shown as invalid UTF-8.
    #[test]
    fn invalid_utf8_is_truncated_too() {
        assert_eq!(of_value(&"上".as_bytes()[..2], 2), "\u{fffd}");
        let shown = of_value(&[0xff; 1000], 1000);
        assert!(
            shown.starts_with('\u{fffd}') && shown.len() <= VALUE + 40,
            "{shown}"
        );
        assert!(
            shown.ends_with("… (the beginning of 1000 bytes)"),
            "{shown}"
        );
    }

    /// The cut leaves three bytes of a four-byte character. Unless they are dropped, they become a
    /// replacement character. That has three bytes too, so the second truncation would not remove it.
    #[test]
    fn split_character_is_omitted() {
        let start = "x".repeat(VALUE - 3);
        let text = format!("{start}🔒");
        assert_eq!(
            of_value(text.as_bytes(), text.len()),
            format!("{start}… (the beginning of 257 bytes)")
        );
    }

    #[test]
    fn limit_applies_to_the_whole_formatted_text() {
        let part = "x".repeat(TEXT - 1);
        assert_eq!(of_text(format_args!("{part}{part}")), format!("{part}x…"));
    }
}
