//! Finds the variables that a signature or a pattern binds.

use proc_macro2::Ident;
use syn::ext::IdentExt;
use syn::{Attribute, FnArg, Pat, Signature, Token, Type};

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
        let is_whole = matches!(&*arg.pat, Pat::Ident(_));
        // The `#[expect]` of a pattern is not copied, because only one of the copies might be
        // fulfilled.
        let is_lint =
            |attr: &&Attribute| is_lint_level(attr) && (is_whole || !is_expectation(attr));
        for (at, binding) in bindings[first..].iter_mut().enumerate() {
            binding.cfgs = arg
                .attrs
                .iter()
                .filter(|it| is_conditional(it))
                .cloned()
                .collect();
            binding.lints = arg.attrs.iter().filter(is_lint).cloned().collect();
            // The variables after an `@` are parts of the pattern.
            binding.is_whole = is_whole && at == 0;
            binding.may_need_drop = may_need_drop(&arg.ty);
        }
    }
    bindings
}

/// Returns `true` if `attr` may remove its parameter.
pub(crate) fn is_conditional(attr: &Attribute) -> bool {
    attr.path().is_ident("cfg") || attr.path().is_ident("cfg_attr")
}

/// Returns `true` if `attr` is `#[expect]`.
pub(crate) fn is_expectation(attr: &Attribute) -> bool {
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

#[cfg(test)]
mod tests;
