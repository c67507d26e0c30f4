//! Expands `lock_key!`.
//!
//! The runtime's `macro_rules!` wrapper passes `$crate` before the user's arguments, so that the
//! macro works under any name of that crate. `lock_key!("order:<id>")` becomes:
//!
//! ```text
//! {
//!     let mut owned = rt::KeyBuilder::for_template("order:<id>");
//!     let key = &mut owned;
//!     key.literal("order:");
//!     key.value("id", &id);
//!     rt::built_key(owned)
//! }
//! ```

use proc_macro2::{Span, TokenStream};
use quote::quote_spanned;
use syn::parse::{ParseStream, Parser};
use syn::{LitStr, Token};

use crate::errors::Errors;
use crate::key::Renderer;
use crate::lookalike;
use crate::scope::generated;
use crate::template::{Template, Usage};

const NOT_A_LITERAL: &str = "`lock_key!` takes one string literal, whose placeholders name the values, as in \
     `lock_key!(\"order:<id>\")`. To share a key, define a function that returns that";

/// Expands the path of the runtime, which is one token, and the arguments that follow it.
pub(crate) fn expand(input: TokenStream) -> TokenStream {
    let mixed = Span::mixed_site();
    let mut input = input.into_iter();
    let path = input.next();
    let runtime = quote_spanned!(mixed=> #path::__private::expansion);
    let mut errors = Errors::default();
    let literal = errors.keep(parse_literal.parse2(input.collect()));
    let code = literal
        .as_ref()
        .and_then(|literal| render(literal, &runtime, &mut errors));
    let (Some(literal), Some(code)) = (literal, code) else {
        // The block still is a key, so that the code around it is checked as usual.
        let errors = errors.into_tokens();
        return quote_spanned!(mixed=> {
            #errors
            #runtime::built_key(#runtime::KeyBuilder::for_template(""))
        });
    };
    let template = LitStr::new(&literal.value(), mixed);
    quote_spanned!(mixed=> {
        let mut redis_lock_owned = #runtime::KeyBuilder::for_template(#template);
        let redis_lock_key = &mut redis_lock_owned;
        #code
        #runtime::built_key(redis_lock_owned)
    })
}

fn parse_literal(input: ParseStream<'_>) -> syn::Result<LitStr> {
    let literal = input
        .parse()
        .map_err(|error| syn::Error::new(error.span(), NOT_A_LITERAL))?;
    input.parse::<Option<Token![,]>>()?;
    if input.is_empty() {
        Ok(literal)
    } else {
        Err(input.error(NOT_A_LITERAL))
    }
}

fn render(literal: &LitStr, runtime: &TokenStream, errors: &mut Errors) -> Option<TokenStream> {
    // As in `format!`, a name has the hygiene of the literal.
    let span_of = |_: &str| literal.span();
    let parsed = Template::parse(&literal.value(), Usage::Macro, generated(literal), &span_of);
    let messages = match parsed {
        Ok(template) => {
            let messages = lookalike::errors_without_scope(&template);
            if messages.is_empty() {
                return Some(Renderer { runtime, literal }.render(&template));
            }
            messages
        }
        Err(messages) => messages,
    };
    for message in messages {
        errors.at(literal.span(), message);
    }
    None
}

#[cfg(test)]
mod tests;
