use super::*;

#[test]
fn names_are_found_in_groups_and_format_strings() {
    let mentions = Mentions::all_in(quote::quote! {
        let a = b.c(r#type); println!("{d} {e:?} {:>f$} {{g}} {}", [h], { i });
    });
    for name in ["a", "b", "c", "type", "d", "e", "f", "h", "i"] {
        assert!(mentions.contains(name), "{name}");
    }
    assert!(!mentions.contains("j"));
}

#[test]
fn variables_are_distinguished_from_other_names() {
    let mentions = Mentions::variables_in(quote::quote! {
        a = b.A(r#type); println!("{c} {d:?} {:>e$} {{g}} {}", [f], { g }); h..i; &mut j; (..k, S { l, B: m });
        n.C.D(); E::F::G; ::H; let I = o; let mut J: p = 1; for K in q { 'L: loop {} } fn M() {} let mut N = 1;
    });
    for name in "a b type c d e f g h i j k l m n o p q".split(' ') {
        assert!(mentions.contains(name), "{name}");
    }
    for name in "A B C D E F G H I J K L M N".split(' ') {
        assert!(!mentions.contains(name), "{name}");
    }
}

#[test]
fn assignments_are_distinguished_from_comparisons() {
    let assigned = Mentions::assigned_in(quote::quote! {
        a = 1; b += 1; { c <<= 1 }; d == 1; e <= 1; f => 1; let g = 1; let mut h = 1; self.i = 1; j >>= *k; l = -m; *n = 1; o!(p = 1); q(|| r = 1);
    });
    for name in ["a", "b", "c", "j", "l", "r"] {
        assert!(assigned.contains(name), "{name}");
    }
    for name in ["d", "e", "f", "g", "h", "i", "k", "m", "n", "o", "p", "q"] {
        assert!(!assigned.contains(name), "{name}");
    }
}

/// A body may contain a long string with many braces, such as JSON.
#[test]
fn arguments_are_found_among_many_unclosed_braces() {
    let json = "{\"a\":".repeat(25_000);
    let text = format!("{{first}}{json}{{middle}}{json}{{last}} text");
    let mentions = Mentions::variables_in(quote::quote!(#text));
    for name in ["first", "middle", "last"] {
        assert!(mentions.contains(name), "{name}");
    }
    assert!(!mentions.contains("a") && !mentions.contains("text"));
}
