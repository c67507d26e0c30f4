//! Parses one `<placeholder>`: a name, followed by fields, indices and method calls.
//!
//! This small subset of Rust expressions is parsed here instead of by `syn`, so that each token
//! gets a chosen span and errors are phrased in terms of the key.

use proc_macro2::{Delimiter, Ident, Literal, Span, TokenStream, TokenTree};
use quote::{ToTokens, quote_spanned};
use unicode_ident::{is_xid_continue, is_xid_start};

use crate::limits::MAX_KEY_BYTES;
use crate::spans::group;

/// A placeholder such as `order.id()`, `req.lines[0].sku` or `id:08`.
pub(crate) struct Placeholder {
    /// The source text, without the angle brackets and the format spec.
    pub(crate) text: String,
    /// The expression.
    pub(crate) value: TokenStream,
    /// The single-segment names at the start of the expression and of its arguments: parameters,
    /// `self` and constants.
    pub(crate) roots: Vec<String>,
    /// The format spec after the `:`.
    pub(crate) spec: Option<String>,
    pub(crate) steps: Steps,
}

/// The most complex kind of access in a placeholder, including its arguments.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Steps {
    /// Only indices, if anything.
    None,
    Fields,
    /// Method calls.
    Methods,
}

/// Returns the span for a root name.
pub(crate) type SpanOf<'a> = &'a dyn Fn(&str) -> Span;

/// Returns the offset of the `>` that close the placeholder. Quotes are recognized only inside
/// brackets, where arguments appear.
pub(crate) fn end(text: &str) -> Option<usize> {
    let mut chars = text.char_indices();
    let mut depth = 0usize;
    while let Some((at, c)) = chars.next() {
        match c {
            '>' => return Some(at),
            '(' | '[' => depth += 1,
            ')' | ']' => depth = depth.saturating_sub(1),
            '"' | '\'' if depth > 0 => {
                while let Some((_, inner)) = chars.next().filter(|(_, inner)| *inner != c) {
                    if inner == '\\' {
                        chars.next();
                    }
                }
            }
            _ => {}
        }
    }
    None
}

impl Placeholder {
    /// Parses the text between `<` and `>`. An error completes the sentence "the placeholder
    /// `<order.>` ...".
    pub(crate) fn parse(inside: &str, span: Span, span_of: SpanOf<'_>) -> Result<Self, String> {
        if inside.len() > MAX_KEY_BYTES {
            return Err(format!(
                "is longer than {MAX_KEY_BYTES} bytes: pass the value as a parameter instead"
            ));
        }
        let mut parser = PlaceholderParser {
            rest: inside.trim_start(),
            span,
            span_of,
            roots: Vec::new(),
            steps: Steps::None,
            depth: 0,
        };
        if parser.rest.is_empty() || parser.rest.starts_with(':') && !parser.rest.starts_with("::")
        {
            return Err(
                "is empty: write the name of a parameter between the angle brackets".to_owned(),
            );
        }
        let value = parser.place()?;
        let text = inside[..inside.len() - parser.rest.len()].trim().to_owned();
        let spec = match parser.rest.strip_prefix(':') {
            Some(spec) => Some(check_spec(spec)?.to_owned()),
            None if parser.rest.is_empty() => None,
            None => return Err(parser.unexpected()),
        };
        Ok(Self {
            text,
            value,
            roots: parser.roots,
            spec,
            steps: parser.steps,
        })
    }
}

/// Checks a format spec against the grammar of `std::fmt`, excluding widths and precisions taken
/// from arguments.
fn check_spec(spec: &str) -> Result<&str, String> {
    if spec.is_empty() {
        return Err(
            "has an empty format spec: remove the `:`, or add a spec, as in `<id:08>` \
                    (a spec cannot contain `>`, and numbers are right-aligned by default)"
                .to_owned(),
        );
    }
    let mut rest = spec;
    let is_align = |c: char| matches!(c, '<' | '^' | '>');
    let mut chars = rest.chars();
    match (chars.next(), chars.next()) {
        (Some(fill), Some(align)) if is_align(align) => {
            rest = &rest[fill.len_utf8() + align.len_utf8()..];
        }
        (Some(align), _) if is_align(align) => rest = &rest[align.len_utf8()..],
        _ => {}
    }
    if rest.contains('$') || rest.contains(".*") {
        return Err(format!(
            "takes the width or precision of `{spec}` from an argument: use a number, as in `<id:08>`"
        ));
    }
    let is_digit = |c: char| c.is_ascii_digit();
    rest = rest.strip_prefix(['+', '-']).unwrap_or(rest);
    rest = rest
        .strip_prefix('#')
        .unwrap_or(rest)
        .trim_start_matches(is_digit);
    if let Some(precision) = rest.strip_prefix('.') {
        rest = precision.trim_start_matches(is_digit);
        if rest.len() == precision.len() {
            return Err(format!(
                "has the format spec `{spec}`, where digits should follow the `.`"
            ));
        }
    }
    match rest {
        "" | "?" | "x?" | "X?" | "x" | "X" | "o" | "b" | "e" | "E" => Ok(spec),
        "p" => {
            Err("formats an address, which differs between equal values: remove the `p`".to_owned())
        }
        _ => Err(format!(
            "has the invalid format spec `{spec}`: expected a `std::fmt` spec, as in `<id:08>` or `<state:?>`"
        )),
    }
}

pub(crate) const HAS_TYPE_ARGUMENTS: &str = "has type arguments, which are not supported";

const GRAMMAR: &str = "a placeholder is a parameter, `self` or a constant, followed by fields, indices and method calls";

/// The maximum nesting depth of arguments.
const MAX_DEPTH: usize = 16;

/// A recursive descent parser. Each method consumes its input and the whitespace after it.
struct PlaceholderParser<'a> {
    rest: &'a str,
    span: Span,
    span_of: SpanOf<'a>,
    roots: Vec<String>,
    steps: Steps,
    depth: usize,
}

impl<'a> PlaceholderParser<'a> {
    /// Parses a path, followed by fields, indices and method calls.
    fn place(&mut self) -> Result<TokenStream, String> {
        let span = self.span;
        let mut tokens = self.path()?;
        loop {
            if !self.rest.starts_with("..") && self.eat(".") {
                self.steps = self.steps.max(Steps::Fields);
                let member = self.member()?;
                tokens.extend(quote_spanned!(span=> .#member));
            } else if self.eat("[") {
                let index = self.argument()?;
                self.close("]")?;
                tokens.extend([TokenTree::from(group(Delimiter::Bracket, span, index))]);
            } else {
                return Ok(tokens);
            }
        }
    }

    /// Parses names separated by `::`.
    fn path(&mut self) -> Result<TokenStream, String> {
        let span = self.span;
        let mut tokens = TokenStream::new();
        if self.rest.starts_with(|c: char| c.is_ascii_digit()) {
            return Err(
                "starts with a number: write the name of a parameter between the angle brackets"
                    .to_owned(),
            );
        }
        if !self.rest.starts_with("::") {
            let name = self.name()?;
            if name == "true" || name == "false" {
                return Err(IS_A_LITERAL.to_owned());
            }
            if !self.rest.starts_with("::") {
                self.roots.push(name.to_owned());
                return Ok(ident(name, (self.span_of)(name)).into_token_stream());
            }
            tokens.extend([TokenTree::from(ident(name, span))]);
        }
        while self.eat("::") {
            if self.rest.starts_with('<') {
                return Err(HAS_TYPE_ARGUMENTS.to_owned());
            }
            let name = self.name_after("::")?;
            tokens.extend(quote_spanned!(span=> ::#name));
        }
        Ok(tokens)
    }

    /// Parses the field, tuple index or method call after a `.`.
    fn member(&mut self) -> Result<TokenStream, String> {
        let span = self.span;
        if self.rest.starts_with(|c: char| c.is_ascii_digit()) {
            let digits = self.eat_while(is_xid_continue);
            let number = digits
                .parse()
                .map_err(|_| format!("has the invalid tuple index `{digits}`"))?;
            return Ok(self.literal(Literal::u32_unsuffixed(number)));
        }
        let name = self.name_after(".")?;
        if name == "r#await" {
            return Err(
                "uses `.await`, but a key is rendered synchronously: pass the value as a parameter instead"
                    .to_owned(),
            );
        }
        if self.rest.starts_with("::<") {
            return Err(HAS_TYPE_ARGUMENTS.to_owned());
        }
        if self.rest.starts_with("::") {
            return Err(self.unexpected());
        }
        if !self.eat("(") {
            return Ok(name.into_token_stream());
        }
        self.steps = Steps::Methods;
        let mut arguments = TokenStream::new();
        while !self.rest.starts_with(')') {
            arguments.extend(self.argument()?);
            if !self.eat(",") {
                break;
            }
            arguments.extend(quote_spanned!(span=> ,));
        }
        self.close(")")?;
        let arguments = group(Delimiter::Parenthesis, span, arguments);
        Ok(quote_spanned!(span=> #name #arguments))
    }

    /// Parses a literal or a nested place.
    fn argument(&mut self) -> Result<TokenStream, String> {
        let span = self.span;
        self.depth += 1;
        if self.depth > MAX_DEPTH {
            return Err("is nested too deeply: pass the value as a parameter instead".to_owned());
        }
        let is_word = |word: &str| {
            self.rest
                .strip_prefix(word)
                .is_some_and(|rest| !rest.starts_with(is_xid_continue))
        };
        let argument = match self.rest.chars().next() {
            Some(quote @ ('"' | '\'')) => self.quoted(quote)?,
            Some('0'..='9') => self.number()?,
            Some('-') => {
                self.eat("-");
                let number = self.number()?;
                quote_spanned!(span=> -#number)
            }
            Some('&') => {
                self.eat("&");
                let place = self.place()?;
                quote_spanned!(span=> &#place)
            }
            _ if is_word("true") || is_word("false") => {
                Ident::new(self.name()?, span).into_token_stream()
            }
            _ => self.place()?,
        };
        self.depth -= 1;
        Ok(argument)
    }

    fn number(&mut self) -> Result<TokenStream, String> {
        const SUFFIXES: [&str; 13] = [
            "", "u8", "u16", "u32", "u64", "u128", "usize", "i8", "i16", "i32", "i64", "i128",
            "isize",
        ];
        let end = self.rest.find("..").unwrap_or(self.rest.len());
        let end = self.rest[..end]
            .find(|c| c != '.' && !is_xid_continue(c))
            .unwrap_or(end);
        let (text, rest) = self.rest.split_at(end);
        let suffix = text.trim_start_matches(|c: char| c == '_' || c.is_ascii_digit());
        // Checked first, because the compiler would report an invalid literal itself, without a
        // source location.
        let is_number =
            text.starts_with(|c: char| c.is_ascii_digit()) && SUFFIXES.contains(&suffix);
        let Some(Ok(number)) = is_number.then(|| text.parse()) else {
            return Err(format!("has `{text}` where a decimal integer should be"));
        };
        self.rest = rest.trim_start();
        Ok(self.literal(number))
    }

    /// Parses a string or character literal.
    fn quoted(&mut self, quote: char) -> Result<TokenStream, String> {
        let mut text = String::new();
        let mut chars = self.rest[1..].chars();
        loop {
            text.push(match chars.next() {
                None => return Err(format!("has a literal without its closing `{quote}`")),
                Some('\\') => match chars.next() {
                    Some(c @ ('\\' | '"' | '\'')) => c,
                    _ => return Err("has an unsupported escape sequence".to_owned()),
                },
                Some(c) if c == quote => break,
                Some(c) => c,
            });
        }
        self.rest = chars.as_str().trim_start();
        let mut chars = text.chars();
        match (quote, chars.next(), chars.next()) {
            ('"', ..) => Ok(self.literal(Literal::string(&text))),
            (_, Some(only), None) => Ok(self.literal(Literal::character(only))),
            _ => Err(format!("has `'{text}'` where one character should be")),
        }
    }

    fn literal(&self, mut literal: Literal) -> TokenStream {
        literal.set_span(self.span);
        literal.into_token_stream()
    }

    /// Parses an identifier, and strips its `r#`.
    fn name(&mut self) -> Result<&'a str, String> {
        let start = self.rest;
        self.rest = start.strip_prefix("r#").unwrap_or(start);
        let is_raw = self.rest.len() < start.len();
        let name = self.eat_while(is_xid_continue);
        let starts = name.starts_with(|c| c == '_' || is_xid_start(c));
        if !starts || name == "_" || is_raw && is_never_raw(name) {
            self.rest = start;
            return Err(self.unexpected());
        }
        Ok(name)
    }

    /// Parses the identifier after `.` or `::`.
    fn name_after(&mut self, separator: &str) -> Result<Ident, String> {
        let found = self.rest.chars().next().map(String::from);
        match self.name() {
            Ok(name) if !is_never_raw(name) || name == "super" && separator == "::" => {
                Ok(ident(name, self.span))
            }
            Ok(name) => Err(format!(
                "has `{name}` where a name should follow `{separator}`"
            )),
            Err(_) => Err(match found {
                Some(found) => format!("has `{found}` where a name should follow `{separator}`"),
                None => format!("ends where a name should follow `{separator}`"),
            }),
        }
    }

    fn eat(&mut self, token: &str) -> bool {
        let rest = self.rest.strip_prefix(token);
        self.rest = rest.map_or(self.rest, str::trim_start);
        rest.is_some()
    }

    fn eat_while(&mut self, accept: impl Fn(char) -> bool) -> &'a str {
        let end = self.rest.find(|c| !accept(c)).unwrap_or(self.rest.len());
        let (taken, rest) = self.rest.split_at(end);
        self.rest = rest.trim_start();
        taken
    }

    fn close(&mut self, bracket: &str) -> Result<(), String> {
        match self.eat(bracket) {
            true => Ok(()),
            false if self.rest.is_empty() => Err(format!("is missing a `{bracket}`")),
            false => Err(self.unexpected()),
        }
    }

    /// Returns the error message for unexpected input.
    fn unexpected(&self) -> String {
        let text = match self.rest.chars().next() {
            Some('(') => {
                "calls a function, but only methods are supported: if the function returns the whole key, write `key = function(..)`"
            }
            Some('.') if self.rest.starts_with("..") => "contains a range, which is not supported",
            Some('?') => {
                "uses `?`, but rendering a key cannot fail: pass the value as a parameter instead"
            }
            Some('"' | '\'') => IS_A_LITERAL,
            Some('<') => {
                "contains a `<`: close the placeholder first, and write `<<` for a literal `<`"
            }
            Some(_) => return format!("cannot be parsed at `{}`: {GRAMMAR}", self.rest),
            None => return format!("is incomplete: {GRAMMAR}"),
        };
        text.to_owned()
    }
}

const IS_A_LITERAL: &str = "contains a literal: write the text outside the angle brackets";

/// Creates an identifier, which is raw if `name` is a keyword.
fn ident(name: &str, span: Span) -> Ident {
    const KEYWORDS: &str = " abstract as async await become box break const continue do dyn else enum extern false final \
         fn for gen if impl in let loop macro match mod move mut override priv pub ref return static struct trait true try \
         type typeof unsafe unsized use virtual where while yield ";
    if KEYWORDS.contains(&format!(" {name} ")) {
        Ident::new_raw(name, span)
    } else {
        Ident::new(name, span)
    }
}

/// Returns `true` for the keywords that cannot be raw identifiers.
fn is_never_raw(name: &str) -> bool {
    matches!(name, "self" | "Self" | "super" | "crate")
}

#[cfg(test)]
mod tests;
