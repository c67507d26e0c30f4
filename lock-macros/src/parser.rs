//! Parses the value of one option.

use std::fmt::Display;

use proc_macro2::{Span, TokenStream, TokenTree};
use quote::ToTokens;
use syn::ext::IdentExt;
use syn::parse::{Parse, ParseStream};
use syn::token::Brace;
use syn::{Block, Expr, ExprLit, Ident, Lit, LitStr, Pat, Path, Stmt, Token};

use crate::duration::{self, DurationValue};
use crate::errors::Errors;
use crate::mentions::macro_name;
use crate::spans::peel;

/// An option that may be absent.
pub(crate) struct Opt<T> {
    /// The name as written, or `None` if the option is absent.
    pub(crate) name: Option<Ident>,
    /// The position among the options.
    pub(crate) order: usize,
    /// `None` if the option is absent, or if its value was reported as invalid.
    value: Option<T>,
}

impl<T> Default for Opt<T> {
    fn default() -> Self {
        Self {
            name: None,
            order: 0,
            value: None,
        }
    }
}

impl<T> Opt<T> {
    /// Returns the value, if the option is present and valid.
    pub(crate) fn value(&self) -> Option<&T> {
        self.value.as_ref()
    }

    pub(crate) fn is_given(&self) -> bool {
        self.name.is_some()
    }

    /// Returns the span of the name.
    pub(crate) fn span(&self) -> Span {
        self.name.as_ref().map_or_else(Span::call_site, Ident::span)
    }

    /// Returns the name that was written second, if both options are present.
    pub(crate) fn later<'a, U>(&'a self, other: &'a Opt<U>) -> Option<&'a Ident> {
        let one = self.name.as_ref()?;
        let two = other.name.as_ref()?;
        Some(if self.order > other.order { one } else { two })
    }
}

/// An option that can appear several times.
pub(crate) struct Repeated<T>(Vec<Opt<T>>);

impl<T> Default for Repeated<T> {
    fn default() -> Self {
        Self(Vec::new())
    }
}

impl<T> Repeated<T> {
    /// Returns all occurrences, in source order.
    pub(crate) fn all(&self) -> &[Opt<T>] {
        &self.0
    }

    pub(crate) fn is_given(&self) -> bool {
        !self.0.is_empty()
    }

    /// Returns the first valid value.
    pub(crate) fn value(&self) -> Option<&T> {
        self.0.iter().find_map(Opt::value)
    }
}

/// The field of `Options` that stores an option.
pub(crate) trait Slot {
    type Value;

    /// Stores `given`, or returns it if it is a duplicate.
    fn put(&mut self, given: Opt<Self::Value>) -> Result<(), Opt<Self::Value>>;
}

impl<T> Slot for Opt<T> {
    type Value = T;

    fn put(&mut self, given: Self) -> Result<(), Self> {
        if self.is_given() {
            return Err(given);
        }
        *self = given;
        Ok(())
    }
}

impl<T> Slot for Repeated<T> {
    type Value = T;

    fn put(&mut self, given: Opt<T>) -> Result<(), Opt<T>> {
        self.0.push(given);
        Ok(())
    }
}

/// The advice for a list of keys.
pub(crate) const SEVERAL_KEYS: &str = "repeat the option `key`, as in `key = \"order:<id>\", key = \"stock:<sku>\"`, or \
     use `for`, as in `key = \"stock:<sku>\", for sku in skus`";

/// The value of a `key` option.
pub(crate) enum KeySource {
    /// A string literal with placeholders.
    Template(LitStr),
    /// Any other expression, which is a `Key` or a `&'static str`.
    Expr(Box<Expr>),
}

impl KeySource {
    /// Returns the text that identifies the key in events, metrics and errors.
    pub(crate) fn label(&self) -> String {
        match self {
            Self::Template(template) => template.value(),
            Self::Expr(value) => value.to_token_stream().to_string(),
        }
    }
}

/// Returns `true` if a string literal in `tokens` has angle brackets that nothing fills in, around
/// any text without braces that starts with a letter or `_`.
fn has_word_in_angle_brackets(tokens: TokenStream) -> bool {
    let tokens: Vec<TokenTree> = tokens.into_iter().collect();
    tokens.iter().enumerate().any(|(at, token)| match token {
        TokenTree::Literal(literal) => literal.to_string().split('<').skip(1).any(|rest| {
            let name = rest.split_once('>').map_or_default(|(name, _)| name);
            name.starts_with(|c: char| c.is_alphabetic() || c == '_') && !name.contains(['{', '}'])
        }),
        TokenTree::Group(group) => {
            !accepts_placeholders(&tokens[..at]) && has_word_in_angle_brackets(group.stream())
        }
        _ => false,
    })
}

/// Returns `true` if `tokens` end in a macro that may be `lock_key!` under any name.
fn accepts_placeholders(tokens: &[TokenTree]) -> bool {
    const OTHERS: [&str; 3] = ["concat", "format", "format_args"];
    macro_name(tokens).is_some_and(|name| !OTHERS.iter().any(|other| name == other))
}

/// Returns `true` if `input` starts with text such as `order:<id>`, which is not an expression.
fn is_unquoted_template(input: ParseStream<'_>) -> bool {
    let after_expression = input.fork();
    if after_expression.parse::<Expr>().is_ok() {
        return after_expression.peek(Token![:]) && !input.peek(LitStr);
    }
    let rest = input.fork();
    while !rest.is_empty() && !rest.peek(Token![,]) {
        if rest.peek(Token![<]) {
            return true;
        }
        skip_one(&rest);
    }
    false
}

/// `for PAT in EXPR`
pub(crate) struct ForClause {
    pub(crate) pat: Pat,
    pub(crate) items: Expr,
}

impl ForClause {
    /// Generates the loop with `code` as its body.
    pub(crate) fn around(&self, code: TokenStream) -> TokenStream {
        let mixed = Span::mixed_site();
        // `syn` adds the parentheses that `for day in (Days { first, last })` needs.
        let repeated = syn::ExprForLoop {
            attrs: Vec::new(),
            label: None,
            for_token: Token![for](mixed),
            pat: Box::new(self.pat.clone()),
            in_token: Token![in](mixed),
            expr: Box::new(self.items.clone()),
            body: Block {
                brace_token: Brace(mixed),
                stmts: vec![Stmt::Expr(Expr::Verbatim(code), None)],
            },
        };
        repeated.into_token_stream()
    }
}

/// The state of parsing one option.
pub(crate) struct OptionParser<'a, 'b> {
    pub(crate) name: &'static str,
    /// An example, for error messages.
    pub(crate) usage: &'static str,
    pub(crate) input: ParseStream<'a>,
    pub(crate) errors: &'b mut Errors,
    /// The name as written.
    pub(crate) ident: Ident,
    /// The position among the options.
    pub(crate) order: usize,
}

impl OptionParser<'_, '_> {
    /// Parses the value and stores it in `option`. A duplicate is reported at its name.
    pub(crate) fn store<S: Slot>(
        self,
        option: &mut S,
        parse: impl FnOnce(&Self) -> syn::Result<S::Value>,
    ) -> syn::Result<()> {
        let (value, error) = match parse(&self) {
            Ok(value) => (Some(value), None),
            Err(error) => (None, Some(error)),
        };
        let Self {
            name,
            ident,
            order,
            errors,
            ..
        } = self;
        if let Err(second) = option.put(Opt {
            name: Some(ident),
            order,
            value,
        }) {
            errors.at(second.span(), format!("duplicate option `{name}`"));
        }
        error.map_or(Ok(()), Err)
    }

    fn error<T>(&self, message: impl Display) -> syn::Result<T> {
        Err(syn::Error::new(self.ident.span(), message))
    }

    fn is_at_end(&self) -> bool {
        self.input.is_empty() || self.input.peek(Token![,])
    }

    /// Parses `=` and a value.
    pub(crate) fn value<T>(
        &self,
        parse: impl FnOnce(ParseStream<'_>) -> syn::Result<T>,
    ) -> syn::Result<T> {
        let Self { name, usage, .. } = self;
        if !self.input.peek(Token![=]) || self.input.peek(Token![==]) {
            return self.error(format!("expected `=` after `{name}`, as in `{usage}`"));
        }
        self.input.parse::<Token![=]>()?;
        if self.is_at_end() {
            return self.error(format!("expected a value for `{name}`, as in `{usage}`"));
        }
        parse(self.input)
    }

    pub(crate) fn expression(&self) -> syn::Result<Expr> {
        self.value(Parse::parse)
    }

    pub(crate) fn duration(&self, range: duration::Range) -> syn::Result<DurationValue> {
        // The whole expression is parsed before it is checked, so an invalid value causes only one
        // error.
        self.value(|input| DurationValue::parse(self.name, range, input.parse()?))
    }

    pub(crate) fn flag(&self) -> syn::Result<()> {
        if self.is_at_end() || self.input.peek(Ident::peek_any) {
            return Ok(());
        }
        let name = self.name;
        self.error(format!(
            "`{name}` takes no value: it is on if it is present, and off if it is absent"
        ))
    }

    pub(crate) fn word<T: Copy, const N: usize>(&self, words: [(&str, T); N]) -> syn::Result<T> {
        self.value(|input| {
            let name = self.name;
            let span = input.span();
            let word = if input.peek(Ident::peek_any) {
                Some(input.call(Ident::parse_any)?)
            } else {
                None
            };
            let value = words
                .iter()
                .find(|(known, _)| word.as_ref().is_some_and(|word| word == known));
            value.map(|(_, value)| *value).ok_or_else(|| {
                let choices = words.map(|(word, _)| format!("`{name} = {word}`"));
                syn::Error::new(span, format!("expected {}", choices.join(" or ")))
            })
        })
    }

    pub(crate) fn key(&self) -> syn::Result<KeySource> {
        const NOT_A_KEY: &str = "expected a template such as `\"order:<order_id>\"`, or an expression that gives a `Key`";
        self.value(|input| {
            if is_unquoted_template(input) {
                return self.error("a key template needs quotes, as in `key = \"order:<order_id>\"`");
            }
            let value: Expr = input.parse()?;
            let is_list = |expr: &Expr| match peel(expr) {
                Expr::Array(_) | Expr::Tuple(_) => true,
                Expr::Macro(list) => list.mac.path.is_ident("vec"),
                _ => false,
            };
            match peel(&value) {
                Expr::Lit(ExprLit { lit: Lit::Str(template), .. }) => Ok(KeySource::Template(template.clone())),
                Expr::Lit(_) => self.error(NOT_A_KEY),
                // `"order:" + id` and `"order:%s" % id` are habits from other languages.
                Expr::Binary(binary) if matches!(peel(&binary.left), Expr::Lit(_)) => self.error(NOT_A_KEY),
                expr if is_list(expr) || matches!(expr, Expr::Reference(list) if is_list(&list.expr)) => {
                    self.error(format!("`key` takes a single key: {SEVERAL_KEYS}"))
                }
                _ if has_word_in_angle_brackets(value.to_token_stream()) => self.error(
                    "placeholders are not filled in inside an expression: make the whole key one string literal, as in \
                     `key = \"order:<id>\"`, or call a function that returns `lock_key!(\"order:<id>\")`",
                ),
                _ => Ok(KeySource::Expr(Box::new(value))),
            }
        })
    }

    pub(crate) fn permits(&self) -> syn::Result<Expr> {
        self.value(|input| {
            let value: Expr = input.parse()?;
            let Expr::Lit(literal) = peel(&value) else {
                return Ok(value);
            };
            let message = match &literal.lit {
                Lit::Int(int) if int.base10_parse::<u32>().is_ok_and(|permits| permits > 0) => {
                    return Ok(value);
                }
                Lit::Int(int) if int.base10_digits() == "0" => {
                    "`permits = 0` would reject every call: it must be at least 1"
                }
                _ => "expected the maximum number of concurrent holders, as a `u32`",
            };
            Err(syn::Error::new(literal.lit.span(), message))
        })
    }

    pub(crate) fn path(&self) -> syn::Result<Path> {
        self.value(|input| {
            let path = input
                .fork()
                .parse()
                .ok()
                .and_then(|text: LitStr| text.parse_with(Path::parse_mod_style).ok());
            if let Some(path) = path {
                let path = path.into_token_stream().to_string().replace(' ', "");
                return Err(input.error(format!(
                    "expected a path without quotes: write `crate = {path}`"
                )));
            }
            input.call(Path::parse_mod_style).map_err(|error| {
                syn::Error::new(
                    error.span(),
                    format!("expected a path, as in `{}`", self.usage),
                )
            })
        })
    }

    pub(crate) fn lease(&self) -> syn::Result<Ident> {
        self.value(|input| {
            if input.peek(Ident) {
                return input.parse();
            }
            let duration = input.fork().parse().ok().filter(duration::is_duration);
            let advice = duration.map_or_else(
                || "write `lease = lock`".to_owned(),
                |text: LitStr| format!("for the lock's expiry, write `ttl = {}`", text.token()),
            );
            Err(input.error(format!(
                "`lease` names the variable through which the body accesses its lease: {advice}"
            )))
        })
    }

    pub(crate) fn for_clause(&self) -> syn::Result<ForClause> {
        let input = self.input;
        let usage = |what| {
            self.error(format!(
                "expected {what}, as in `key = \"stock:<line.sku>\", for line in &order.lines`"
            ))
        };
        let Ok(pat) = Pat::parse_multi_with_leading_vert(input) else {
            return usage("a pattern after `for`");
        };
        if !input.peek(Token![in]) {
            return usage("`in` after the pattern");
        }
        input.parse::<Token![in]>()?;
        if self.is_at_end() {
            return usage("an iterator expression after `in`");
        }
        Ok(ForClause {
            pat,
            items: input.parse()?,
        })
    }
}

/// Skips to the next top-level comma.
pub(crate) fn skip_to_comma(input: ParseStream<'_>) {
    while !input.is_empty() && !input.peek(Token![,]) {
        skip_one(input);
    }
}

pub(crate) fn skip_one(input: ParseStream<'_>) {
    // This fails only at the end of the input.
    let _ = input.parse::<TokenTree>();
}
