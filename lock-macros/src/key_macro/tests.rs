use proc_macro2::Ident;
use quote::quote;

use super::*;
use crate::bindings::bindings_of;
use crate::key::TemplateKey;
use crate::scope::Scope;

fn messages(key: &str) -> Vec<String> {
    let mut errors = Errors::default();
    render(
        &LitStr::new(key, Span::call_site()),
        &quote!(l),
        &mut errors,
    );
    errors.messages()
}

#[test]
fn text_that_could_name_a_variable_is_rejected_until_it_is_quoted() {
    for (key, text) in [
        ("order:{id}", "{id}"),
        ("{jobs}:leader", "{jobs}"),
        ("{ id }:<a>", "{ id }"),
        ("order:{order.id}", "{order.id}"),
        ("order:{id:?}", "{id:?}"),
        ("order:{id:08}", "{id:08}"),
        ("order:{id:x}", "{id:x}"),
        ("order:{0}", "{0}"),
        ("order:{0:08}", "{0:08}"),
        ("invoices:{REGION}:<a>", "{REGION}"),
        ("order:#id", "#id"),
        ("order:<id>/#id", "#id"),
        ("ReportJob#perform", "#perform"),
        ("order:$id", "$id"),
        ("order:$1", "$1"),
        ("order:%s", "%s"),
        ("/orders/:id", ":id"),
        ("order:${id}", "${id}"),
        ("<a>:#{@settings.region}", "#{@settings.region}"),
    ] {
        let quoted = format!("<'{text}'>");
        let found = messages(key);
        assert!(
            found.len() == 1 && found[0].contains(&quoted),
            "{key}: {found:?}"
        );
        assert_eq!(messages(&key.replace(text, &quoted)), [""; 0], "{key}");
    }
}

#[test]
fn text_that_cannot_name_a_variable_is_accepted() {
    for key in [
        "job:nightly",
        "order:id",
        "job:#1",
        "order:#<id>",
        "price:$<id>",
        "a%3Ab:<id>",
        "{shop:7}:stock:<sku>",
        "{shard-1}:leader",
        "{order:v2}:<id>",
        "{<shop>}:stock:<sku>",
        "#{<id>}",
    ] {
        assert_eq!(messages(key), [""; 0], "{key}");
    }
}

#[test]
fn advice_does_not_name_the_flag_of_the_attribute() {
    let found = messages("<a>-<b>");
    assert!(
        found.len() == 1 && found[0].contains("`Key::verbatim"),
        "{found:?}"
    );
}

#[test]
fn only_one_string_literal_is_accepted() {
    for (arguments, is_valid) in [
        (quote!("a"), true),
        (quote!("a",), true),
        (quote!(), false),
        (quote!(KEY), false),
        (quote!(b"a"), false),
        (quote!("a:<id>", id), false),
        (quote!("a" "b"), false),
    ] {
        let expanded = expand(quote!(l #arguments)).to_string();
        assert_eq!(!expanded.contains("compile_error"), is_valid, "{expanded}");
    }
}

/// Returns the statements that the attribute generates for `key`, if it accepts it.
fn in_the_attribute(signature: &str, key: &LitStr) -> Option<String> {
    let sig = syn::parse_str(signature).unwrap();
    let bindings = bindings_of(&sig);
    let key = TemplateKey {
        runtime: &Ident::new("l", Span::call_site()),
        template: key,
        for_clause: None,
        verbatim: false,
    };
    let mut errors = Errors::default();
    let (code, _) = key.expand(&Scope::new(&sig, &bindings, None), &mut errors)?;
    errors.is_empty().then(|| code.to_string())
}

/// Tries every template of up to three of these pieces.
#[test]
fn attribute_and_macro_generate_the_same_code() {
    const PIECES: &str = "|a|x|:|/|{|}|#|$|%|.| |<<|>>|lock:|上|<a>|<b:?>|<a:08>|<b:#x>|<self.id>|<a.f(&b)[0]>|<N>|<c::D>|<'{a}'>";
    let mut compared = 0;
    for first in PIECES.split('|') {
        for second in PIECES.split('|') {
            for third in PIECES.split('|') {
                let key = LitStr::new(&[first, second, third].concat(), Span::call_site());
                let in_macro = render(&key, &quote!(l), &mut Errors::default());
                if let Some((one, other)) =
                    in_macro.zip(in_the_attribute("fn f(&self, a: A, b: B)", &key))
                {
                    assert_eq!(one.to_string(), other, "{}", key.value());
                    compared += 1;
                }
            }
        }
    }
    assert!(compared > 5000, "{compared}");
}

/// Returns whether `key` is rejected by `lock_key!`, by the attribute of a function with the
/// parameter `id`, and by that of a function without parameters.
fn rejections(key: &str) -> [bool; 3] {
    let literal = LitStr::new(key, Span::call_site());
    [
        !messages(key).is_empty(),
        in_the_attribute("fn f(id: u64)", &literal).is_none(),
        in_the_attribute("fn f()", &literal).is_none(),
    ]
}

#[test]
fn positional_placeholder_is_rejected_everywhere_until_it_is_quoted() {
    for text in [
        "%s", "%d", "$1", "{0}", "{0:08}", "{1:?}", "%s_lock", "%s.lock", "$1_lock",
    ] {
        for key in [
            format!("invoices:{text}"),
            format!("{text}:invoices"),
            format!("<N>:{text}"),
        ] {
            assert_eq!(rejections(&key), [true; 3], "{key}");
            let quoted = format!("<'{text}'>");
            assert!(messages(&key)[0].contains(&quoted), "{key}");
            for advice in [&quoted, "<REGION>"] {
                assert_eq!(rejections(&key.replace(text, advice)), [false; 3], "{key}");
            }
        }
    }
    for key in ["job:%done", "a%d0%b0", "{0:7}:leader", "{7a}:leader"] {
        assert_eq!(rejections(key), [false; 3], "{key}");
    }
}

/// Covers the other rejected templates that the documentation of `lock_key!` lists.
#[test]
fn templates_are_rejected_with_and_without_parameters() {
    let nested = |depth| format!("<{}N{}>", "N[".repeat(depth), "]".repeat(depth));
    let long = |bytes| format!("<{}>", "N".repeat(bytes));
    for (key, expected) in [
        // The compiler reports an unknown name in `lock_key!`.
        ("order:<other>", [false, true, true]),
        ("order:{a:<N>", [true; 3]),
        ("order:<N>}", [true; 3]),
        ("order:{REGION}", [true; 3]),
        ("order:${app.region}", [true; 3]),
        ("order:#{@settings.region}", [true; 3]),
        (&long(1024), [false; 3]),
        (&long(1025), [true; 3]),
        (&nested(16), [false; 3]),
        (&nested(17), [true; 3]),
        ("{{shop:7}}:<N>", [true, false, false]),
        ("order:<N>:{id}", [true, true, false]),
        ("order:<N>:#id", [true, true, false]),
        ("order:<N>:$id", [true, true, false]),
        ("order:<id>:{id}", [true; 3]),
        ("order:<id>:#id", [true, false, true]),
        ("order:<id>:$id", [true, false, true]),
        ("order:{order}", [true, true, false]),
        ("order:id", [false, true, false]),
    ] {
        assert_eq!(rejections(key), expected, "{key}");
    }
}
