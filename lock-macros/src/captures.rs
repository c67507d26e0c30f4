//! Moves the function's parameters into the async block that replaces its body.
//!
//! An `async fn` drops its parameters when its body ends, in reverse order. An async block captures
//! only the variables that it mentions, and drops them in order of first mention. The other
//! parameters would be dropped after the release, when another caller may hold the lock. The block
//! therefore starts with statements that restore the original order. For
//! `fn f(a: A, mut b: B, c: C)` they are `let _ = &a; let mut b = b; let c = c;`.

use proc_macro2::{Ident, Span, TokenStream};
use quote::{quote, quote_spanned};
use syn::ext::IdentExt;
use syn::{FnArg, Pat, Signature};

use crate::bindings::{Binding, is_expectation};
use crate::mentions::Mentions;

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

/// Like [`into_body`], for a returned async block. Its author decides what it captures, so only
/// the variables of the key are added.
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
