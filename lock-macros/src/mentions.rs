//! Finds the variables that code mentions or assigns to.
//!
//! The analysis works on tokens, because the body may not parse while it is being edited.

use std::collections::HashSet;

use proc_macro2::{Ident, Spacing, TokenStream, TokenTree};
use syn::LitStr;
use syn::ext::IdentExt;

use crate::template::{Template, Usage};

/// The names in a token stream, without `r#`. Includes the inline arguments of format strings, such
/// as `"{name}"`, and the placeholders of `lock_key!`.
#[derive(Default)]
pub(crate) struct Mentions {
    names: HashSet<String>,
}

impl Mentions {
    /// Collects all names.
    pub(crate) fn all_in(tokens: TokenStream) -> Self {
        let mut mentions = Self::default();
        mentions.collect(tokens, |_, _| true);
        mentions
    }

    /// Collects the names that may refer to existing variables.
    pub(crate) fn variables_in(tokens: TokenStream) -> Self {
        Self::default().also_variables(tokens)
    }

    /// Collects the variables that are assigned with `=` or a compound operator.
    pub(crate) fn assigned_in(tokens: TokenStream) -> Self {
        let mut mentions = Self::default();
        mentions.collect_assigned(tokens);
        mentions
    }

    pub(crate) fn contains(&self, name: &str) -> bool {
        self.names.contains(name)
    }

    /// Adds the names in `tokens` that may refer to existing variables.
    pub(crate) fn also_variables(mut self, tokens: TokenStream) -> Self {
        self.collect(tokens, |before, after| !is_not_a_variable(before, after));
        self
    }

    /// Adds the names that the string literals in `tokens` would use as templates.
    pub(crate) fn also_placeholders(mut self, tokens: TokenStream) -> Self {
        self.collect_placeholders(tokens);
        self
    }

    pub(crate) fn extend(&mut self, more: Self) {
        self.names.extend(more.names);
    }

    pub(crate) fn insert(&mut self, name: &str) {
        self.names.insert(name.to_owned());
    }

    fn collect(&mut self, tokens: TokenStream, wanted: fn(&[TokenTree], &[TokenTree]) -> bool) {
        let tokens: Vec<TokenTree> = tokens.into_iter().collect();
        for (at, token) in tokens.iter().enumerate() {
            match token {
                TokenTree::Ident(ident) if wanted(&tokens[..at], &tokens[at + 1..]) => {
                    self.names.insert(ident.unraw().to_string());
                }
                TokenTree::Group(group)
                    if macro_name(&tokens[..at]).is_some_and(|name| name == "lock_key") =>
                {
                    self.collect_placeholders(group.stream());
                }
                TokenTree::Group(group) => self.collect(group.stream(), wanted),
                TokenTree::Literal(literal) => self.inline_arguments(&literal.to_string()),
                TokenTree::Ident(_) | TokenTree::Punct(_) => {}
            }
        }
    }

    fn collect_placeholders(&mut self, tokens: TokenStream) {
        for token in tokens {
            if let TokenTree::Group(group) = token {
                self.collect_placeholders(group.stream());
            } else if let Ok(literal) = syn::parse2::<LitStr>(token.into())
                && let Ok(template) =
                    Template::parse(&literal.value(), Usage::Verbatim, literal.span(), &|_| {
                        literal.span()
                    })
            {
                let roots = template
                    .placeholders()
                    .flat_map(|placeholder| &placeholder.roots);
                self.names.extend(roots.cloned());
            }
        }
    }

    fn collect_assigned(&mut self, tokens: TokenStream) {
        let tokens: Vec<TokenTree> = tokens.into_iter().collect();
        for (at, token) in tokens.iter().enumerate() {
            match token {
                // In a macro, `=` often does not assign, as in `info!(id = 7)` and
                // `select!(x = f() => ..)`.
                TokenTree::Group(_) if ends_in(&tokens[..at], &["!"]) => {}
                TokenTree::Group(group) => self.collect_assigned(group.stream()),
                TokenTree::Ident(ident)
                    if is_assignment(&tokens[at + 1..]) && !is_not_assigned(&tokens[..at]) =>
                {
                    self.names.insert(ident.unraw().to_string());
                }
                _ => {}
            }
        }
    }

    /// Collects `{name}`, `{name:?}` and `{x:name$}` from a literal. False positives from other
    /// strings are harmless.
    fn inline_arguments(&mut self, literal: &str) {
        let is_name = |c: char| c == '_' || c.is_alphanumeric();
        // Arguments contain no braces, so this takes linear time.
        for inside in literal.split('{').skip(1) {
            let inside = inside.split('}').next().unwrap_or_default();
            let (name, spec) = inside.split_once(':').unwrap_or((inside, ""));
            let widths = spec
                .split('$')
                .map(|part| part.rsplit(|c| !is_name(c)).next().unwrap_or_default());
            let names = widths.chain([name.trim()]);
            self.names
                .extend(names.filter(|name| !name.is_empty()).map(ToOwned::to_owned));
        }
    }
}

/// Returns the name of the macro whose arguments follow these tokens.
pub(crate) fn macro_name(before: &[TokenTree]) -> Option<&Ident> {
    match before {
        [.., TokenTree::Ident(name), bang] if is(bang, "!") => Some(name),
        _ => None,
    }
}

/// Returns `true` if the name between these tokens is a field, a method, a path segment, a field
/// label or a new variable.
fn is_not_a_variable(before: &[TokenTree], after: &[TokenTree]) -> bool {
    let is_in_range = before
        .split_last()
        .is_some_and(|(_, before)| ends_in(before, &["."]));
    let is_bound = match before {
        [.., first, last] if is(last, "mut") => is(first, "let"),
        _ => ends_in(before, &["let", "for", "fn"]),
    };
    (ends_in(before, &["."]) && !is_in_range)
        || matches!(before, [.., first, last] if is(first, ":") && is(last, ":"))
        || after.first().is_some_and(|token| is(token, ":"))
        || is_bound
}

/// Returns `true` if `tokens` start with an assignment operator.
fn is_assignment(tokens: &[TokenTree]) -> bool {
    let operator: String = tokens
        .iter()
        .take(4)
        .map_while(|token| match token {
            TokenTree::Punct(punct) => Some((punct.as_char(), punct.spacing())),
            _ => None,
        })
        // The operator ends at the first character that is not joined to the next.
        .scan(true, |joint, (c, spacing)| {
            std::mem::replace(joint, spacing == Spacing::Joint).then_some(c)
        })
        .collect();
    [
        "=", "+=", "-=", "*=", "/=", "%=", "^=", "&=", "|=", "<<=", ">>=",
    ]
    .contains(&operator.as_str())
}

/// Returns `true` if the name after these tokens is a field, a new variable or a dereferenced
/// pointer.
fn is_not_assigned(before: &[TokenTree]) -> bool {
    ends_in(before, &[".", "let", "mut", "ref", "*"])
}

fn ends_in(tokens: &[TokenTree], words: &[&str]) -> bool {
    tokens
        .last()
        .is_some_and(|token| words.iter().any(|word| is(token, word)))
}

fn is(token: &TokenTree, word: &str) -> bool {
    !matches!(token, TokenTree::Group(_)) && token.to_string() == word
}

#[cfg(test)]
mod tests;
