//! Fuzzes key rendering. Every value must be recoverable from the key, so different values never
//! produce the same key.

use std::fmt::{self, Debug, Display};
use std::str;

use proc_macro2::Span;

use crate::limits::MAX_KEY_BYTES;
use crate::rendering::{Fault, KeyBuilder, KeyFault};
use crate::template::{Part, Template, Usage};

/// The characters that never appear in an encoded value.
const SEPARATORS: [char; 4] = [':', '/', '{', '}'];

/// A value of a type that is common in keys.
enum Value<'a> {
    Number(i128),
    Letter(char),
    Text(&'a str),
}

impl<'a> Value<'a> {
    fn of(text: &'a str) -> Self {
        let mut letters = text.chars();
        match (text.parse(), letters.next(), letters.next()) {
            (Ok(number), ..) => Self::Number(number),
            (_, Some(letter), None) => Self::Letter(letter),
            _ => Self::Text(text),
        }
    }
}

impl Display for Value<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Number(number) => Display::fmt(number, f),
            Self::Letter(letter) => Display::fmt(letter, f),
            Self::Text(text) => Display::fmt(text, f),
        }
    }
}

impl Debug for Value<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Number(number) => Debug::fmt(number, f),
            Self::Letter(letter) => Debug::fmt(letter, f),
            Self::Text(text) => Debug::fmt(text, f),
        }
    }
}

/// Fuzzes the key renderer. The first line is a template, and the rest is its values, separated by
/// `|`.
pub fn key(data: &[u8]) {
    let Ok(text) = str::from_utf8(data) else {
        return;
    };
    let (template, values) = text.split_once('\n').unwrap_or(("<a>:<b>", text));
    for usage in [Usage::Attribute, Usage::Verbatim] {
        if let Ok(template) =
            Template::parse(template, usage, Span::call_site(), &|_| Span::call_site())
        {
            render(&template, usage == Usage::Verbatim, values);
        }
    }
}

fn render(template: &Template, verbatim: bool, values: &str) {
    let mut key = KeyBuilder::for_template("");
    if verbatim {
        key.verbatim();
    }
    // The literal before each value, and the literal after the last value.
    let mut literals = vec![String::new()];
    let mut rendered = Vec::new();
    let mut is_blank = false;
    let mut values = values.split('|').map(Value::of);
    for part in &template.parts {
        match part {
            Part::Literal(text) | Part::Quoted(text) => {
                key.literal(text);
                literals.last_mut().unwrap().push_str(text);
            }
            Part::Placeholder(placeholder) => {
                let value = values.next().unwrap_or(Value::Number(7));
                if placeholder.spec.as_deref() == Some("?") {
                    key.debug("x", &value);
                    let text = format!("{value:?}");
                    is_blank |= text == "\"\"";
                    rendered.push(text);
                } else {
                    key.value::<1, _>("x", &value);
                    rendered.push(value.to_string());
                }
                literals.push(String::new());
            }
        }
    }

    let (key, fault) = (key.text().to_owned(), key.fault());
    let size = |text: &String| {
        if verbatim {
            text.len()
        } else {
            text.chars().map(encoded_size).sum()
        }
    };
    let whole =
        literals.iter().map(String::len).sum::<usize>() + rendered.iter().map(size).sum::<usize>();
    let is_too_long = whole > MAX_KEY_BYTES;
    is_blank |= rendered.iter().any(|text| text.chars().all(is_invisible));
    match fault {
        None => assert!(!is_too_long && !is_blank, "{key}"),
        Some(Fault::Key(KeyFault::TooLong)) => return assert!(is_too_long, "{key}"),
        Some(Fault::Key(KeyFault::EmptyPlaceholder(_))) => return assert!(is_blank, "{key}"),
        Some(other) => panic!("{other}: {key}"),
    }
    if verbatim {
        rendered.push(String::new());
        let parts = literals
            .iter()
            .zip(&rendered)
            .flat_map(|(literal, value)| [&**literal, value]);
        assert_eq!(key, parts.collect::<String>());
    } else {
        assert_eq!(read(&key, &literals), rendered, "{key}");
    }
}

/// Extracts the values from a key, given the literals around them.
fn read(key: &str, literals: &[String]) -> Vec<String> {
    let [first, following @ ..] = literals else {
        return Vec::new();
    };
    let mut rest = key.strip_prefix(&**first).unwrap();
    let mut values = Vec::new();
    for (index, literal) in following.iter().enumerate() {
        let end = if index + 1 == following.len() {
            rest.len() - literal.len()
        } else {
            rest.find(SEPARATORS).unwrap() - literal.find(SEPARATORS).unwrap()
        };
        values.push(decoded(&rest[..end]));
        rest = rest[end..].strip_prefix(&**literal).unwrap();
    }
    assert_eq!(rest, "");
    values
}

fn decoded(text: &str) -> String {
    let mut parts = text.split('%');
    let mut bytes = parts.next().unwrap_or_default().as_bytes().to_vec();
    for part in parts {
        bytes.push(u8::from_str_radix(&part[..2], 16).unwrap());
        bytes.extend_from_slice(&part.as_bytes()[2..]);
    }
    String::from_utf8(bytes).unwrap()
}

fn is_invisible(c: char) -> bool {
    c.is_whitespace() || c.is_control()
}

fn encoded_size(c: char) -> usize {
    c.len_utf8()
        * if c == '%' || SEPARATORS.contains(&c) || is_invisible(c) {
            3
        } else {
            1
        }
}
