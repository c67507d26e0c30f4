//! Moves the function's parameters into the async block that replaces its body.
//!
//! An `async fn` drops its parameters when its body ends, in reverse order. An async block captures
//! only the variables that it mentions, and drops them in order of first mention. The other
//! parameters would be dropped after the release, when another caller may hold the lock. The block
//! therefore starts with statements that restore the original order. For
//! `fn f(a: A, mut b: B, c: C)` they are `let _ = &a; let mut b = b; let c = c;`.
//!
//! The analysis works on tokens, because the body may not parse while it is being edited.

use std::collections::HashSet;

use proc_macro2::{Ident, Spacing, Span, TokenStream, TokenTree};
use quote::{quote, quote_spanned};
use syn::ext::IdentExt;
use syn::{Attribute, FnArg, Pat, Signature, Token, Type};

/// The variables that each part of the function mentions.
pub(crate) struct Uses {
    pub(crate) body: Mentions,
    pub(crate) key: Mentions,
    /// The variables in option expressions, which are evaluated outside the body and may mutate
    /// them.
    pub(crate) options: Mentions,
    /// The variables that must not move into the body unless it mentions them: `or_else` may need
    /// them, or a key or `for` expression may have consumed them.
    pub(crate) reserved: Mentions,
    /// The variables that the body assigns to.
    pub(crate) assigned: Mentions,
    /// Another attribute may rewrite the function, so that the body outlives the parameters that it
    /// does not mention.
    pub(crate) may_be_rewritten: bool,
    /// The body may outlive the function's future, because of `on_cancel = finish`.
    pub(crate) finishes: bool,
}

impl Uses {
    /// Returns `true` if a parameter should be dropped with the body. An unused one is left alone,
    /// because mentioning it would suppress the `unused_variables` warning.
    fn moves(&self, binding: &Binding) -> bool {
        let name = &binding.name;
        self.mentions(name) || self.is_drop_guard(binding) && self.is_unreserved(name)
    }

    /// Returns `true` if the body or the key mentions `name`, which may be `self`.
    pub(crate) fn mentions(&self, name: &str) -> bool {
        self.body.contains(name) || self.key.contains(name) && self.is_unreserved(name)
    }

    /// Returns `true` for a parameter such as `_guard`, which exists only for its destructor.
    ///
    /// This is not assumed if another attribute may turn the body into a `'static` future, because
    /// the parameter's type might hide a borrow. A body that `finishes` must own it anyway.
    fn is_drop_guard(
        &self,
        Binding {
            name,
            may_need_drop,
            ..
        }: &Binding,
    ) -> bool {
        name.starts_with('_') && *may_need_drop && (self.finishes || !self.may_be_rewritten)
    }

    /// Returns `true` if a `mut` parameter is rebound in the body, where the usual lints apply to
    /// it.
    fn moves_mutable(&self, name: &str) -> bool {
        self.body.contains(name) || self.is_unreserved(name)
    }

    fn is_unreserved(&self, name: &str) -> bool {
        !self.reserved.contains(name)
    }
}

/// Generates the statements at the start of the body's async block.
pub(crate) fn into_body(
    bindings: &[Binding],
    receiver: Option<&Ident>,
    uses: &Uses,
) -> TokenStream {
    // A captured variable has fixed lifetimes, but an assignment may need shorter ones, so an
    // assigned parameter is rebound with `let`. If it is not `mut`, the rebinding also gives the
    // compiler's usual error.
    let changes =
        |binding: &Binding| binding.mutability.is_some() || uses.assigned.contains(&binding.name);
    let first_changing = bindings.iter().position(changes).unwrap_or(bindings.len());
    let (captured, bound) = bindings.split_at(first_changing);

    // Captured variables are dropped in order of capture, after all variables declared in the
    // block.
    let captured = captured.iter().rev().filter(|binding| uses.moves(binding));
    let captured = captured.map(|binding| mention(&binding.ident, &binding.cfgs));
    let receiver = receiver
        .filter(|_| uses.mentions("self"))
        .map(|receiver| mention(receiver, &[]));

    // Later parameters must be dropped first, so they are rebound too. Earlier ones are not,
    // because rebinding stores the value twice in the future.
    let bound = bound.iter().filter_map(|binding| {
        let Binding { ident, name, mutability, cfgs, lints, .. } = binding;
        let moves = if mutability.is_some() { uses.moves_mutable(name) } else { uses.moves(binding) };
        let allowed = allow_underscore_in(name.starts_with('_'));
        // Prevents `unused_variables` if only the key uses it, and `unused_mut` if only an option
        // mutates it.
        let usage = if mutability.is_some() && uses.options.contains(name) {
            Some(borrow_mut(binding))
        } else {
            uses.key.contains(name).then(|| mention(ident, cfgs))
        };
        moves.then(|| {
            quote_spanned! {Span::mixed_site()=>
                #(#cfgs)* #[allow(clippy::shadow_same)] #(#lints)* #allowed let #mutability #ident = #ident;
                #usage
            }
        })
    });
    quote!(#(#captured)* #receiver #(#bound)*)
}

/// Like [`into_body`], for a boxed future. Its author decides what it captures, so only the
/// variables of the key are added.
pub(crate) fn for_key(bindings: &[Binding], receiver: Option<&Ident>, uses: &Uses) -> TokenStream {
    let taken = |name: &str| uses.key.contains(name) && uses.is_unreserved(name);
    let captured = bindings.iter().rev().filter(|binding| taken(&binding.name));
    let captured = captured.map(|binding| mention(&binding.ident, &binding.cfgs));
    let receiver = receiver
        .filter(|_| taken("self"))
        .map(|receiver| mention(receiver, &[]));
    quote!(#(#captured)* #receiver)
}

/// Removes `mut` and `#[expect]` from the parameters that are rebound in the body, where both
/// reappear. A parameter that an option mentions is left unchanged, because the option may mutate
/// it.
pub(crate) fn strip_mut(sig: &mut Signature, uses: &Uses) {
    for arg in &mut sig.inputs {
        if let FnArg::Typed(arg) = arg
            && let Pat::Ident(pat) = &mut *arg.pat
            && pat.by_ref.is_none()
            && !uses.options.contains(&pat.ident.unraw().to_string())
            && pat.mutability.take().is_some()
        {
            arg.attrs.retain(|attr| !is_expectation(attr));
        }
    }
}

/// Generates statements that prevent `unused_mut` for rebound variables that keep their `mut` in
/// the signature. These are the variables that an option mentions, and those inside a pattern,
/// where removing `mut` would change the binding mode in edition 2021.
pub(crate) fn use_mutable(bindings: &[Binding], uses: &Uses) -> TokenStream {
    let keeps = |binding: &&Binding| !binding.is_whole || uses.options.contains(&binding.name);
    let mutable = bindings
        .iter()
        .filter(|binding| binding.mutability.is_some())
        .filter(keeps);
    mutable
        .filter(|binding| uses.moves_mutable(&binding.name))
        .map(borrow_mut)
        .collect()
}

/// Generates a mutable borrow of a variable.
fn borrow_mut(
    Binding {
        ident, name, cfgs, ..
    }: &Binding,
) -> TokenStream {
    let allowed = allow_underscore_in(name.starts_with('_'));
    quote_spanned!(Span::mixed_site()=> #(#cfgs)* #allowed let _ = &mut #ident;)
}

/// Generates a statement that captures a variable. The discarded reference takes no space in the
/// future.
fn mention(ident: &Ident, cfgs: &[syn::Attribute]) -> TokenStream {
    let allowed = allow_underscore_in(ident.to_string().starts_with('_'));
    quote_spanned!(Span::mixed_site()=> #(#cfgs)* #allowed let _ = &#ident;)
}

/// Generates an attribute that stops clippy from warning when generated code uses a binding such as
/// `_x`.
pub(crate) fn allow_underscore<'a>(mut bindings: impl Iterator<Item = &'a Binding>) -> TokenStream {
    allow_underscore_in(bindings.any(|binding| binding.name.starts_with('_')))
}

fn allow_underscore_in(is_named: bool) -> TokenStream {
    if is_named {
        quote_spanned!(Span::mixed_site()=> #[allow(clippy::no_effect_underscore_binding, clippy::used_underscore_binding)])
    } else {
        TokenStream::new()
    }
}

/// A variable bound by a parameter or by `for`.
pub(crate) struct Binding {
    /// The identifier from the signature, with its hygiene.
    pub(crate) ident: Ident,
    /// The name without `r#`.
    pub(crate) name: String,
    /// The `mut` of `mut x`, but not that of `ref mut x`.
    pub(crate) mutability: Option<Token![mut]>,
    /// `false` if the variable is part of a larger pattern.
    pub(crate) is_whole: bool,
    /// The parameter's `#[cfg]` attributes, which generated statements must repeat.
    pub(crate) cfgs: Vec<Attribute>,
    /// The parameter's lint attributes, for its rebinding.
    pub(crate) lints: Vec<Attribute>,
    /// `true` if the parameter's type may have a destructor.
    pub(crate) may_need_drop: bool,
}

/// Returns `true` if `attr` sets a lint level.
fn is_lint_level(attr: &Attribute) -> bool {
    ["allow", "expect", "warn", "deny", "forbid"]
        .iter()
        .any(|level| attr.path().is_ident(level))
}

/// Returns the variables that the signature binds, in order, without `self`.
pub(crate) fn bindings_of(sig: &Signature) -> Vec<Binding> {
    let mut bindings = Vec::new();
    for arg in &sig.inputs {
        let FnArg::Typed(arg) = arg else { continue };
        let first = bindings.len();
        collect(&arg.pat, &mut bindings);
        let is_conditional =
            |attr: &&Attribute| attr.path().is_ident("cfg") || attr.path().is_ident("cfg_attr");
        let is_whole = matches!(&*arg.pat, Pat::Ident(_));
        // The `#[expect]` of a pattern is not copied, because only one of the copies might be
        // fulfilled.
        let is_lint =
            |attr: &&Attribute| is_lint_level(attr) && (is_whole || !is_expectation(attr));
        for (at, binding) in bindings[first..].iter_mut().enumerate() {
            binding.cfgs = arg.attrs.iter().filter(is_conditional).cloned().collect();
            binding.lints = arg.attrs.iter().filter(is_lint).cloned().collect();
            // The variables after an `@` are parts of the pattern.
            binding.is_whole = is_whole && at == 0;
            binding.may_need_drop = may_need_drop(&arg.ty);
        }
    }
    bindings
}

fn is_expectation(attr: &Attribute) -> bool {
    attr.path().is_ident("expect")
}

/// Returns `false` for references and pointers, and for arrays and tuples of them.
fn may_need_drop(ty: &Type) -> bool {
    match ty {
        Type::FnPtr(_) | Type::Never(_) | Type::Ptr(_) | Type::Reference(_) => false,
        Type::Array(array) => may_need_drop(&array.elem),
        Type::Group(group) => may_need_drop(&group.elem),
        Type::Paren(paren) => may_need_drop(&paren.elem),
        Type::Tuple(tuple) => tuple.elems.iter().any(may_need_drop),
        _ => true,
    }
}

/// Returns the variables that `pat` binds.
pub(crate) fn bindings_in(pat: &Pat) -> Vec<Binding> {
    let mut bindings = Vec::new();
    collect(pat, &mut bindings);
    bindings
}

fn collect(pat: &Pat, into: &mut Vec<Binding>) {
    match pat {
        Pat::Ident(pat) => {
            into.push(Binding {
                name: pat.ident.unraw().to_string(),
                ident: pat.ident.clone(),
                mutability: pat.mutability.filter(|_| pat.by_ref.is_none()),
                is_whole: false,
                cfgs: Vec::new(),
                lints: Vec::new(),
                may_need_drop: true,
            });
            if let Some((_, inner)) = &pat.subpat {
                collect(inner, into);
            }
        }
        // Every case of an or-pattern binds the same names.
        Pat::Or(pat) => pat
            .cases
            .iter()
            .take(1)
            .for_each(|case| collect(case, into)),
        Pat::Paren(pat) => collect(&pat.pat, into),
        Pat::Reference(pat) => collect(&pat.pat, into),
        Pat::Slice(pat) => pat.elems.iter().for_each(|elem| collect(elem, into)),
        Pat::Struct(pat) => pat
            .fields
            .iter()
            .for_each(|field| collect(&field.pat, into)),
        Pat::Tuple(pat) => pat.elems.iter().for_each(|elem| collect(elem, into)),
        Pat::TupleStruct(pat) => pat.elems.iter().for_each(|elem| collect(elem, into)),
        _ => {}
    }
}

/// The names in a token stream, without `r#`. Includes the inline arguments of format strings, such
/// as `"{name}"`.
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
                TokenTree::Group(group) => self.collect(group.stream(), wanted),
                TokenTree::Literal(literal) => self.inline_arguments(&literal.to_string()),
                TokenTree::Ident(_) | TokenTree::Punct(_) => {}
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
