//! One `<placeholder>` of a key: a name, and from there fields, indices and method calls.
//!
//! That is a small part of what Rust calls an expression. It is read here, so that each token has a span of ours and mistakes
//! are named in the words of the key.

use proc_macro2::{Delimiter, Ident, Literal, Span, TokenStream, TokenTree};
use quote::{ToTokens, quote_spanned};
use unicode_ident::{is_xid_continue, is_xid_start};

use crate::limits::MAX_KEY_BYTES;
use crate::spans::group;

/// A placeholder: `order.id()`, `req.lines[0].sku`, `id:08`.
pub(crate) struct Placeholder {
    /// As it was written, without the angle brackets and the format spec.
    pub(crate) text: String,
    /// The expression.
    pub(crate) value: TokenStream,
    /// The names that it starts at, and those at which its arguments start: parameters, `self`, constants; no paths.
    pub(crate) roots: Vec<String>,
    /// The format spec after the `:`.
    pub(crate) spec: Option<String>,
    pub(crate) steps: Steps,
}

/// What follows the name that a placeholder starts at, or is in its arguments.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Steps {
    /// At most indices.
    None,
    Fields,
    /// Methods, too.
    Methods,
}

/// The span of a name that a placeholder starts at.
pub(crate) type SpanOf<'a> = &'a dyn Fn(&str) -> Span;

/// Where the placeholder at the start of `text` ends. Quotes mean something only between brackets, where an argument can
/// stand.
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
    /// Reads the text between `<` and `>`. The error continues the words "the placeholder `<order.>` ...".
    pub(crate) fn parse(inside: &str, span: Span, span_of: SpanOf<'_>) -> Result<Self, String> {
        if inside.len() > MAX_KEY_BYTES {
            return Err(format!("is longer than {MAX_KEY_BYTES} bytes: bind the value to a parameter first"));
        }
        let mut reader = PlaceholderReader {
            rest: inside.trim_start(),
            span,
            span_of,
            roots: Vec::new(),
            steps: Steps::None,
            depth: 0,
        };
        if reader.rest.is_empty() || reader.rest.starts_with(':') && !reader.rest.starts_with("::") {
            return Err("is empty: write the name of a parameter between the angle brackets".to_owned());
        }
        let value = reader.place()?;
        let text = inside[..inside.len() - reader.rest.len()].trim().to_owned();
        let spec = match reader.rest.strip_prefix(':') {
            Some(spec) => Some(checked(spec)?.to_owned()),
            None if reader.rest.is_empty() => None,
            None => return Err(reader.unexpected()),
        };
        Ok(Self { text, value, roots: reader.roots, spec, steps: reader.steps })
    }
}

/// Checks a format spec against the grammar of `std::fmt`, less what takes its numbers from other arguments.
fn checked(spec: &str) -> Result<&str, String> {
    if spec.is_empty() {
        return Err("has an empty format spec: leave the `:` out, or write for example `<id:08>`; \
                    numbers align to the right without `>`"
            .to_owned());
    }
    let mut rest = spec;
    let is_align = |c: char| matches!(c, '<' | '^' | '>');
    let mut chars = rest.chars();
    match (chars.next(), chars.next()) {
        (Some(fill), Some(align)) if is_align(align) => rest = &rest[fill.len_utf8() + align.len_utf8()..],
        (Some(align), _) if is_align(align) => rest = &rest[align.len_utf8()..],
        _ => {}
    }
    if rest.contains('$') || rest.contains(".*") {
        return Err(format!("takes the numbers of `{spec}` from elsewhere: write them out, as in `<id:08>`"));
    }
    let is_digit = |c: char| c.is_ascii_digit();
    rest = rest.strip_prefix(['+', '-']).unwrap_or(rest);
    rest = rest.strip_prefix('#').unwrap_or(rest).trim_start_matches(is_digit);
    if let Some(precision) = rest.strip_prefix('.') {
        rest = precision.trim_start_matches(is_digit);
        if rest.len() == precision.len() {
            return Err(format!("has the format spec `{spec}`, where digits should follow the `.`"));
        }
    }
    match rest {
        "" | "?" | "x?" | "X?" | "x" | "X" | "o" | "b" | "e" | "E" => Ok(spec),
        "p" => Err("shows an address, which equal values do not share: write `?`, `x`, `X`, `o`, `b`, `e` or `E` for `p`, \
                    or nothing"
            .to_owned()),
        _ => Err(format!(
            "has `{spec}` after its `:`, which is no format spec of Rust: write for example `<id:08>` or `<state:?>`"
        )),
    }
}

const SHAPE: &str =
    "a placeholder is a parameter, `self` or a constant, followed by fields, indices and method calls";

/// How deep arguments may be in arguments.
const MOST_DEPTH: usize = 16;

/// Reads a placeholder from its front. Each method takes what it reads, and the white space after that.
struct PlaceholderReader<'a> {
    rest: &'a str,
    span: Span,
    span_of: SpanOf<'a>,
    roots: Vec<String>,
    steps: Steps,
    depth: usize,
}

impl<'a> PlaceholderReader<'a> {
    /// A parameter, `self` or a constant, followed by fields, indices and method calls.
    fn place(&mut self) -> Result<TokenStream, String> {
        let span = self.span;
        let mut tokens = self.path()?;
        loop {
            if !self.rest.starts_with("..") && self.takes(".") {
                self.steps = self.steps.max(Steps::Fields);
                let member = self.member()?;
                tokens.extend(quote_spanned!(span=> .#member));
            } else if self.takes("[") {
                let index = self.argument()?;
                self.closes("]")?;
                tokens.extend([TokenTree::from(group(Delimiter::Bracket, span, index))]);
            } else {
                return Ok(tokens);
            }
        }
    }

    /// One name, or several with `::` between them.
    fn path(&mut self) -> Result<TokenStream, String> {
        let span = self.span;
        let mut tokens = TokenStream::new();
        if self.rest.starts_with(|c: char| c.is_ascii_digit()) {
            return Err(
                "starts with a number: write the name of a parameter between the angle brackets".to_owned()
            );
        }
        if !self.rest.starts_with("::") {
            let name = self.name()?;
            if name == "true" || name == "false" {
                return Err(HOLDS_A_LITERAL.to_owned());
            }
            if !self.rest.starts_with("::") {
                self.roots.push(name.to_owned());
                return Ok(ident(name, (self.span_of)(name)).into_token_stream());
            }
            tokens.extend([TokenTree::from(ident(name, span))]);
        }
        while self.takes("::") {
            if self.rest.starts_with('<') {
                return Err("has type arguments: write a constant for it and name that".to_owned());
            }
            let name = self.name_after("::")?;
            tokens.extend(quote_spanned!(span=> ::#name));
        }
        Ok(tokens)
    }

    /// What follows a `.`: a field, the number of one, or a method with its arguments.
    fn member(&mut self) -> Result<TokenStream, String> {
        let span = self.span;
        if self.rest.starts_with(|c: char| c.is_ascii_digit()) {
            let digits = self.takes_while(is_xid_continue);
            let number = digits.parse().map_err(|_| format!("has `{digits}` for a field"))?;
            return Ok(self.literal(Literal::u32_unsuffixed(number)));
        }
        let name = self.name_after(".")?;
        if name == "r#await" {
            return Err("awaits: a key is rendered at once; bind the value to a parameter first".to_owned());
        }
        if self.rest.starts_with("::") {
            return Err("has type arguments: a method of a placeholder has none".to_owned());
        }
        if !self.takes("(") {
            return Ok(name.into_token_stream());
        }
        self.steps = Steps::Methods;
        let mut arguments = TokenStream::new();
        while !self.rest.starts_with(')') {
            arguments.extend(self.argument()?);
            if !self.takes(",") {
                break;
            }
            arguments.extend(quote_spanned!(span=> ,));
        }
        self.closes(")")?;
        let arguments = group(Delimiter::Parenthesis, span, arguments);
        Ok(quote_spanned!(span=> #name #arguments))
    }

    /// A literal, or another place.
    fn argument(&mut self) -> Result<TokenStream, String> {
        let span = self.span;
        self.depth += 1;
        if self.depth > MOST_DEPTH {
            return Err("is nested too deeply: bind the value to a parameter first".to_owned());
        }
        let is_word =
            |word: &str| self.rest.strip_prefix(word).is_some_and(|rest| !rest.starts_with(is_xid_continue));
        let argument = match self.rest.chars().next() {
            Some(quote @ ('"' | '\'')) => self.quoted(quote)?,
            Some('0'..='9') => self.number()?,
            Some('-') => {
                self.takes("-");
                let number = self.number()?;
                quote_spanned!(span=> -#number)
            }
            Some('&') => {
                self.takes("&");
                let place = self.place()?;
                quote_spanned!(span=> &#place)
            }
            _ if is_word("true") || is_word("false") => Ident::new(self.name()?, span).into_token_stream(),
            _ => self.place()?,
        };
        self.depth -= 1;
        Ok(argument)
    }

    fn number(&mut self) -> Result<TokenStream, String> {
        const SUFFIXES: [&str; 13] =
            ["", "u8", "u16", "u32", "u64", "u128", "usize", "i8", "i16", "i32", "i64", "i128", "isize"];
        let end = self.rest.find("..").unwrap_or(self.rest.len());
        let end = self.rest[..end].find(|c| c != '.' && !is_xid_continue(c)).unwrap_or(end);
        let (text, rest) = self.rest.split_at(end);
        let suffix = text.trim_start_matches(|c: char| c == '_' || c.is_ascii_digit());
        // Checked before it is parsed, because what is no number the compiler would report too, at no place in the source.
        let is_number = text.starts_with(|c: char| c.is_ascii_digit()) && SUFFIXES.contains(&suffix);
        let Some(Ok(number)) = is_number.then(|| text.parse()) else {
            return Err(format!("has `{text}` where a decimal integer should be"));
        };
        self.rest = rest.trim_start();
        Ok(self.literal(number))
    }

    /// A string or a character.
    fn quoted(&mut self, quote: char) -> Result<TokenStream, String> {
        let mut text = String::new();
        let mut chars = self.rest[1..].chars();
        loop {
            text.push(match chars.next() {
                None => return Err(format!("has a literal without its closing `{quote}`")),
                Some('\\') => match chars.next() {
                    Some(c @ ('\\' | '"' | '\'')) => c,
                    _ => return Err("has an escape in its literal that is not known here".to_owned()),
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

    /// A name without its `r#`.
    fn name(&mut self) -> Result<&'a str, String> {
        let start = self.rest;
        self.rest = start.strip_prefix("r#").unwrap_or(start);
        let is_raw = self.rest.len() < start.len();
        let name = self.takes_while(is_xid_continue);
        let starts = name.starts_with(|c| c == '_' || is_xid_start(c));
        if !starts || name == "_" || is_raw && is_never_raw(name) {
            self.rest = start;
            return Err(self.unexpected());
        }
        Ok(name)
    }

    /// The name of a field, a method, or what is in a module.
    fn name_after(&mut self, separator: &str) -> Result<Ident, String> {
        let found = self.rest.chars().next().map(String::from);
        match self.name() {
            Ok(name) if !is_never_raw(name) || name == "super" && separator == "::" => {
                Ok(ident(name, self.span))
            }
            Ok(name) => Err(format!("has `{name}` where a name should follow `{separator}`")),
            Err(_) => Err(match found {
                Some(found) => format!("has `{found}` where a name should follow `{separator}`"),
                None => format!("ends where a name should follow `{separator}`"),
            }),
        }
    }

    fn takes(&mut self, token: &str) -> bool {
        let rest = self.rest.strip_prefix(token);
        self.rest = rest.map_or(self.rest, str::trim_start);
        rest.is_some()
    }

    fn takes_while(&mut self, accept: impl Fn(char) -> bool) -> &'a str {
        let end = self.rest.find(|c| !accept(c)).unwrap_or(self.rest.len());
        let (taken, rest) = self.rest.split_at(end);
        self.rest = rest.trim_start();
        taken
    }

    fn closes(&mut self, bracket: &str) -> Result<(), String> {
        match self.takes(bracket) {
            true => Ok(()),
            false if self.rest.is_empty() => Err(format!("lacks a `{bracket}`")),
            false => Err(self.unexpected()),
        }
    }

    /// What to say of something that no placeholder has where it was found.
    fn unexpected(&self) -> String {
        let text = match self.rest.chars().next() {
            Some('(') => {
                "calls a function: a placeholder starts at a parameter, `self` or a constant, and may call its methods"
            }
            Some('.') if self.rest.starts_with("..") => "has a range in it: a placeholder names one value",
            Some('?') => "uses `?`: a key cannot fail; bind the value to a parameter of the function first",
            Some('"' | '\'') => HOLDS_A_LITERAL,
            Some('<') => {
                "has a `<` in it: close the placeholder before it, or write `<<` outside of a placeholder for the \
                 character itself"
            }
            Some(_) => return format!("cannot be read at `{}`: {SHAPE}", self.rest),
            None => return format!("ends too early: {SHAPE}"),
        };
        text.to_owned()
    }
}

const HOLDS_A_LITERAL: &str =
    "holds a literal: write it outside of the angle brackets, where it is part of the key";

/// A name, with the `r#` that it needs.
fn ident(name: &str, span: Span) -> Ident {
    const KEYWORDS: &str = " abstract as async await become box break const continue do dyn else enum extern false final \
         fn for gen if impl in let loop macro match mod move mut override priv pub ref return static struct trait true try \
         type typeof unsafe unsized use virtual where while yield ";
    if KEYWORDS.contains(&format!(" {name} ")) { Ident::new_raw(name, span) } else { Ident::new(name, span) }
}

/// Names that cannot have an `r#`.
fn is_never_raw(name: &str) -> bool {
    matches!(name, "self" | "Self" | "super" | "crate")
}

#[cfg(test)]
mod tests;
