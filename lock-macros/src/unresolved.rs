//! Adds advice for a name that the compiler will probably not find.
//!
//! A macro cannot resolve names, so the advice is a warning beside the compiler's own error.

use proc_macro2::{Ident, Span, TokenStream};
use quote::quote_spanned;
use syn::Expr;

use crate::bindings::Binding;
use crate::spans::peel;

/// Generates a warning for `key = word`, unless the word is one of the `variables` or looks like a
/// constant.
pub(crate) fn key<'a>(
    key: &Expr,
    mut variables: impl Iterator<Item = &'a Binding>,
) -> Option<TokenStream> {
    let word = single_name(key)?;
    let name = syn::ext::IdentExt::unraw(word).to_string();
    let is_missing = name.starts_with(char::is_lowercase)
        && name != "self"
        && !variables.any(|variable| variable.name == name);
    let note =
        format!("`{name}` is not a parameter: a fixed key needs quotes, as in `key = \"{name}\"`");
    is_missing.then(|| warning(word.span(), &note))
}

/// Generates a statement that makes the compiler warn at `span`. On stable Rust, a macro can only
/// do that by using a deprecated item.
fn warning(span: Span, note: &str) -> TokenStream {
    quote_spanned! {Span::mixed_site().located_at(span)=> {
        #[deprecated(note = #note)]
        const fn redis_lock_warning() {}
        redis_lock_warning();
    }}
}

fn single_name(expr: &Expr) -> Option<&Ident> {
    let Expr::Path(path) = peel(expr) else {
        return None;
    };
    path.path.get_ident()
}
