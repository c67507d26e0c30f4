use super::*;

/// Parses a template and prints it with its placeholders in guillemets.
fn read(key: &str) -> String {
    match Template::parse(key, Usage::Attribute, Span::call_site(), &|_| {
        Span::call_site()
    }) {
        Ok(template) => template
            .parts
            .iter()
            .map(|part| match part {
                Part::Literal(text) => text.clone(),
                Part::Quoted(text) => format!("'{text}'"),
                Part::Placeholder(placeholder) => match &placeholder.spec {
                    Some(spec) => format!("«{}|{spec}»", placeholder.text),
                    None => format!("«{}»", placeholder.text),
                },
            })
            .collect(),
        Err(messages) => panic!("{key}: {messages:?}"),
    }
}

fn errors(key: &str) -> Vec<String> {
    Template::parse(key, Usage::Attribute, Span::call_site(), &|_| {
        Span::call_site()
    })
    .err()
    .unwrap_or_default()
}

#[test]
fn placeholders_are_split_from_text() {
    for (key, expected) in [
        ("order:<order_id>", "order:«order_id»"),
        ("<a>", "«a»"),
        ("< a >", "«a»"),
        ("<a>:<b>", "«a»:«b»"),
        ("<id:08>/x", "«id|08»/x"),
        ("<state:?>", "«state|?»"),
        ("nightly-report", "nightly-report"),
        ("<self.id>", "«self.id»"),
        ("<config::REGION>:<id>", "«config::REGION»:«id»"),
        ("<config::ID:08>", "«config::ID|08»"),
        ("<m.get(\"a:b>c\")>", "«m.get(\"a:b>c\")»"),
        ("<m[\"]>\"]>", "«m[\"]>\"]»"),
        ("<m[\"\\\">\"]>", "«m[\"\\\">\"]»"),
        ("<id:'^9>", "«id|'^9»"),
        ("a:<'#id'>:<id>", "a:'#id':«id»"),
        ("<'{a b}'>", "'{a b}'"),
    ] {
        assert_eq!(read(key), expected, "{key}");
    }
}

#[test]
fn doubled_angles_are_literal() {
    for (key, expected) in [
        ("a<<b", "a<b"),
        ("a>>b", "a>b"),
        ("a<<b>>c", "a<b>c"),
        ("<<<id>>>", "<«id»>"),
        ("<<<<", "<<"),
        ("<id>>>", "«id»>"),
    ] {
        assert_eq!(read(key), expected, "{key}");
    }
}

#[test]
fn braces_are_literal_and_remembered() {
    assert_eq!(read("{order:<id>}/x"), "{order:«id»}/x");
    assert_eq!(read("{<a>}:<b>"), "{«a»}:«b»");
    let braced = |key| {
        Template::parse(key, Usage::Attribute, Span::call_site(), &|_| {
            Span::call_site()
        })
        .map_or_default(|template| template.braced)
    };
    assert_eq!(braced("{orders}:<id>/{ x }"), ["orders", " x "]);
    assert_eq!(braced("{order:<id>}"), [""; 0]);
    assert_eq!(braced("{a{b}c}"), ["b", "a{b}c"]);
}

#[test]
fn type_arguments_cause_one_error_that_advises_an_expression() {
    let span = Span::call_site();
    for key in [
        "user:<req.param::<u64>(\"id\")>",
        "{user:<req.get::<Vec<u8>>().len()>}:<id>",
        "<Shard::<u8>::NAME>",
        "<names.get(id.parse::<u8>())>",
    ] {
        for (usage, advice) in [
            (Usage::Attribute, "`lock_key!("),
            // `lock_key!` would change the key of a `verbatim` template.
            (Usage::Verbatim, "`key = Key::verbatim("),
            (Usage::Macro, "variable"),
        ] {
            let found = Template::parse(key, usage, span, &|_| span).err().unwrap();
            assert_eq!(found.len(), 1, "{found:?}");
            assert!(found[0].contains(advice), "{found:?}");
        }
    }
}

#[test]
fn unbalanced_or_empty_delimiters_are_rejected() {
    for (key, expected) in [
        ("o:<id", "`<id` is not closed"),
        ("<", "is not closed"),
        ("o:id>", "unmatched `>`"),
        ("<a>>b", "unmatched `>`"),
        ("o:{<id>", "unmatched `{`"),
        ("o:<id>}", "unmatched `}`"),
        ("}{", "unmatched `}`"),
        ("o:{}", "empty braces"),
        ("o:{ }", "empty braces"),
        ("o:<>", "`<>` is empty"),
        ("o:< >", "is empty"),
        ("o:<:08>", "is empty"),
        ("o:<''>", "contains a literal"),
        ("o:<'a'b'>", "contains a literal"),
        ("", "the key is empty"),
        (" ", "the key is empty"),
    ] {
        let messages = errors(key);
        assert!(
            messages.iter().any(|message| message.contains(expected)),
            "{key}: {messages:?}"
        );
    }
}

#[test]
fn all_errors_are_reported_together() {
    assert_eq!(
        errors("<a/{}}").len(),
        1,
        "what follows an open placeholder is part of it"
    );
    assert_eq!(errors("<>/{}/}/>").len(), 4);
}

#[test]
fn two_placeholders_need_a_separator_that_no_value_contains() {
    for separator in [":", "/", "{x}", "-:-", "}:{"] {
        let key = format!("{{<a>{separator}<b>}}");
        assert!(errors(&key).is_empty(), "{key}: {:?}", errors(&key));
    }
    for separator in ["", "-", ".", " ", "%"] {
        let key = format!("<a>{separator}<b>");
        let messages = errors(&key);
        assert!(
            messages[0].contains("`<a>` and `<b>` are not separated"),
            "{key}: {messages:?}"
        );
        let verbatim = Template::parse(&key, Usage::Verbatim, Span::call_site(), &|_| {
            Span::call_site()
        });
        assert!(verbatim.is_ok(), "{key}");
    }
    assert!(errors("<a>-<b>")[0].contains("`-` can occur in a value"));
    assert_eq!(errors("<a>-<b>-<c>").len(), 2);
    assert_eq!(errors("a-<b>-c"), [] as [std::string::String; 0]);
}

#[test]
fn a_key_too_long_for_the_runtime_is_rejected() {
    assert_eq!(errors(&"x".repeat(1024)), [] as [std::string::String; 0]);
    assert!(errors(&"x".repeat(1025))[0].contains("longer than 1024 bytes"));
    assert!(errors(&format!("<'{}'>", "x".repeat(1025)))[0].contains("longer than 1024 bytes"));
    assert!(errors(&format!("{}<id>", "x".repeat(1024)))[0].contains("longer than 1024 bytes"));
}

/// Parsing must take linear time. A quadratic parser would need hours for this test.
#[test]
fn a_key_of_any_length_is_read() {
    let repeated = |text: &str| text.repeat(1_000_000 / text.len());
    for text in [
        "{", "}", "<", ">", "{a", "{}", "<a>:", "<a[", "<a[\"", "<a>{", "a", "<a.b(\"", "<<", "<>",
        "<a:",
    ] {
        assert!(!errors(&repeated(text)).is_empty(), "{text}");
    }
}
