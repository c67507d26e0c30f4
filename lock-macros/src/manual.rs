//! Prepares a page of the manual for rustdoc.
//!
//! The pages are plain Markdown with relative links, so that they can be read in the repository.
//! rustdoc would publish those as dead links, so they become intra-doc links, which it checks.

use std::path::Path;
use std::{env, fs};

use proc_macro2::TokenStream;
use quote::ToTokens as _;
use syn::LitStr;

/// Expands a page's name to the text of `docs/NAME.md` in the calling package.
pub(crate) fn page(name: TokenStream) -> syn::Result<TokenStream> {
    let name: LitStr = syn::parse2(name)?;
    let package = env::var_os("CARGO_MANIFEST_DIR").unwrap_or_default();
    let path = Path::new(&package).join(format!("docs/{}.md", name.value()));
    let text = fs::read_to_string(&path)
        .map_err(|error| syn::Error::new(name.span(), format!("{}: {error}", path.display())))?;
    Ok(for_rustdoc(&text).to_token_stream())
}

fn for_rustdoc(page: &str) -> String {
    let parts: Vec<_> = page
        .split("](")
        .map(|part| with_intra_doc_link(part).unwrap_or_else(|| part.to_owned()))
        .collect();
    // Integration tests run the examples that doctests ignore, so rustdoc must not mark them as
    // untested.
    parts.join("](").replace("```rust,ignore", "```rust")
}

/// If `text` starts with the path of a file, replaces it with the item that renders that file.
fn with_intra_doc_link(text: &str) -> Option<String> {
    let (path, rest) = text.split_at(text.find(['#', ')', ':', ' '])?);
    let (name, _extension) = path.rsplit('/').next()?.split_once('.')?;
    Some(match name {
        "crate" => format!("crate{rest}"),
        "redis_lock" => format!("macro@crate::redis_lock{rest}"),
        _ => format!("crate::manual::{}{rest}", name.replace('-', "_")),
    })
}

#[cfg(test)]
mod tests {
    use super::for_rustdoc;

    #[test]
    fn only_links_to_files_are_rewritten() {
        for (link, expected) in [
            ("redis-acl.md#cluster", "crate::manual::redis_acl#cluster"),
            ("redis_lock.md#key", "macro@crate::redis_lock#key"),
            ("crate.md", "crate"),
            (
                "../monitoring/alert-rules.yml",
                "crate::manual::alert_rules",
            ),
            ("#limits", "#limits"),
            ("https://semver.org/a.md", "https://semver.org/a.md"),
        ] {
            assert_eq!(
                for_rustdoc(&format!("See [this]({link}).")),
                format!("See [this]({expected}).")
            );
        }
    }
}
