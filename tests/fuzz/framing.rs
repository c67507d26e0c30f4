//! Fuzzes the code that cuts the bytes from a server into values.

use redis::{Parser, Value};

use crate::resp_decoder::Decoder;

/// Fuzzes the decoder. Its values must be those that the `redis` crate reads from the same bytes,
/// and must not depend on how the bytes are split into reads. Only an error that is not UTF-8 may
/// differ, because that crate rejects it.
///
/// A line feed in the input stands for the protocol's line break.
pub fn decoder(data: &[u8]) {
    let lines: Vec<_> = data.split(|byte| *byte == b'\n').collect();
    let bytes = lines.join(&b"\r\n"[..]);
    let (values, has_failed) = decode(&bytes, bytes.len().max(1));
    // Compared as text, because a value can be NaN.
    let whole = format!("{:?}", (&values, has_failed));
    for size in [1, 7] {
        assert_eq!(format!("{:?}", decode(&bytes, size)), whole);
    }
    let mut parser = Parser::new();
    let mut input = &bytes[..];
    for value in values {
        match parser.parse_value(&mut input) {
            Ok(expected) => assert_eq!(format!("{value:?}"), format!("{expected:?}")),
            Err(error) => {
                assert!(error.to_string().contains("utf-8"), "{error}");
                let is_cut = |line: &&[u8]| line.starts_with(b"-") && str::from_utf8(line).is_err();
                assert!(lines.iter().any(is_cut), "{value:?}");
                return;
            }
        }
    }
}

/// Returns the values in `bytes`, read `size` bytes at a time, and whether an error follows them.
fn decode(bytes: &[u8], size: usize) -> (Vec<Value>, bool) {
    let mut decoder = Decoder::default();
    let mut values = Vec::new();
    for chunk in bytes.chunks(size) {
        decoder.extend(chunk);
        loop {
            match decoder.next() {
                Ok(Some(value)) => values.push(value),
                Ok(None) => break,
                Err(_) => return (values, true),
            }
        }
    }
    (values, false)
}
