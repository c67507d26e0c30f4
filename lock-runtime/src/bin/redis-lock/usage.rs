//! Parses the arguments, and keeps passwords out of the parser's error messages.

use std::env::args_os;
use std::ffi::OsString;

use clap::{Error, Parser};

/// Like [`Parser::parse`]. An error quotes the offending argument, which may be a misplaced
/// connection URL, so it is produced again from masked arguments.
pub(crate) fn parse<T: Parser>() -> T {
    T::try_parse().unwrap_or_else(|error| {
        // The first argument is the command's own path, whose name the usage line shows.
        let arguments = args_os().take(1).chain(args_os().skip(1).map(mask));
        let masked = T::try_parse_from(arguments).err();
        // An error that has only a kind quotes nothing.
        masked.unwrap_or_else(|| Error::new(error.kind())).exit()
    })
}

/// Removes everything except a leading flag and a URL scheme from an argument that may contain a
/// password.
fn mask(argument: OsString) -> OsString {
    let text = argument.to_string_lossy();
    let has_option = text.contains('=') && text.to_lowercase().contains("pass");
    if !text.contains("://") && !text.contains('@') && !has_option {
        return argument;
    }
    let is_name = |name: &str| {
        name.chars()
            .all(|c| c.is_ascii_alphanumeric() || "+-".contains(c))
    };
    let flag = text
        .find(['=', ' '])
        .filter(|end| text.starts_with('-') && is_name(&text[..*end]));
    let dashes = text.len() - text.trim_start_matches('-').len();
    let (flag, value) = text.split_at(flag.map_or(dashes, |end| end + 1));
    match value.split_once("://") {
        Some((scheme, _)) if is_name(scheme) => format!("{flag}{scheme}://…").into(),
        _ => format!("{flag}…").into(),
    }
}
