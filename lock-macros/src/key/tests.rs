use syn::Signature;

use super::*;
use crate::bindings::bindings_of;

/// Returns the code that renders `key` in a function with this signature, or the error messages.
fn rendered(signature: &str, key: &str) -> Result<String, Vec<String>> {
    let sig: Signature = syn::parse_str(signature).map_err(|error| vec![error.to_string()])?;
    let bindings = bindings_of(&sig);
    let template = &LitStr::new(key, Span::call_site());
    let runtime = &Ident::new("l", Span::call_site());
    let scope = Scope::new(&sig, &bindings, None);
    let mut errors = Errors::default();
    match (TemplateKey {
        runtime,
        template,
        for_clause: None,
        verbatim: false,
    })
    .expand(&scope, &mut errors)
    {
        Some((code, _)) if errors.is_empty() => {
            Ok(code.to_string().replace(' ', "").replace("redis_lock_", ""))
        }
        _ => Err(errors.messages()),
    }
}

#[test]
fn a_key_becomes_a_call_for_each_part() {
    for (signature, key, expected) in [
        (
            "async fn f(order_id: u64)",
            "order:<order_id>",
            "key.literal(\"order:\");key.value::<1usize,_>(\"order_id\",&order_id);",
        ),
        (
            "fn f(id: u8)",
            "<id:08x>",
            "key.place(\"id\",::core::format_args!(\"{:08x}\",id));",
        ),
        (
            "fn f(&self)",
            "<self.id>",
            "*key.value::<1usize,_>(\"self.id\",&self.id)=();",
        ),
        (
            "fn f(r#type: u8)",
            "<type>/<r#type.fn()>",
            "key.value::<1usize,_>(\"type\",&r#type);key.literal(\"/\");\
             letrender=|key:&mutl::KeyBuilder|*key.value::<2usize,_>(\"r#type.fn()\",&r#type.r#fn())=();\
             key.by_reference::<2usize,_>(render);",
        ),
        (
            "fn f<const N: usize>(a: [u8; N])",
            "<N>/<a[0]>",
            "key.value::<1usize,_>(\"N\",&N);key.literal(\"/\");key.value::<2usize,_>(\"a[0]\",&a[0]);",
        ),
        (
            "fn f<const n: usize>()",
            "<n>",
            "key.value::<1usize,_>(\"n\",&n);",
        ),
        (
            "fn f()",
            "<REGION_1>",
            "key.value::<1usize,_>(\"REGION_1\",&REGION_1);",
        ),
        (
            "fn f()",
            "<Self::X>",
            "key.value::<1usize,_>(\"Self::X\",&Self::X);",
        ),
        (
            "fn f(id: Id)",
            "<id:?>",
            "key.debug(\"id\",l::unless_key(&id,0));",
        ),
        (
            "fn f(id: u8)",
            "<'#id'>:<id>",
            "key.quoted(\"#id\");key.literal(\":\");key.value::<1usize,_>(\"id\",&id);",
        ),
        (
            "fn f(id: u8)",
            "<'lock:'>order:<id>",
            "key.quoted(\"lock:\");key.literal(\"order:\");key.value::<1usize,_>(\"id\",&id);",
        ),
        ("fn f()", "nightly {tag}", "key.literal(\"nightly{tag}\");"),
        (
            "fn f(Path((a, b)): Path<(u8, u8)>)",
            "<a>:<b.c(&a, -1, \"x\", 'y', true)>",
            "key.value::<1usize,_>(\"a\",&a);key.literal(\":\");letrender=|key:&mutl::KeyBuilder|\
             *key.value::<2usize,_>(\"b.c(&a,-1,\\\"x\\\",'y',true)\",&b.c(&a,-1,\"x\",'y',true))=();\
             key.by_reference::<2usize,_>(render);",
        ),
    ] {
        assert_eq!(rendered(signature, key).as_deref(), Ok(expected), "{key}");
    }
}

#[test]
fn an_unknown_name_gets_a_suggestion_only_if_it_is_a_typo() {
    for (signature, key, expected) in [
        (
            "fn f(order_id: u64)",
            "<oder_id>",
            "did you mean `order_id`?",
        ),
        (
            "fn f(request_id: u64, order: u64)",
            "<id>",
            "(available: `request_id` and `order`)",
        ),
        ("fn f(user_id: u64)", "<order_id>", "(available: `user_id`)"),
        ("fn f()", "<customer>", "a placeholder starts with"),
        ("fn f(&self)", "<slef>", "did you mean `self`?"),
        ("fn f(a: u8)", "<self.a>", "`f` has no `self` parameter"),
        ("fn f(a: u8)", "<a.b(c)>", "has no parameter `c`"),
        ("fn f(a: u8)", "<a[c]>", "has no parameter `c`"),
        ("fn f(a: u8)", "<_1>", "has no parameter `_1`"),
        (
            "fn f(order_id: u64)",
            "<Order_id>",
            "did you mean `order_id`?",
        ),
    ] {
        let messages = rendered(signature, key).err().unwrap_or_default();
        assert!(
            messages.len() == 1 && messages[0].contains(expected),
            "{key}: {messages:?}"
        );
    }
}

#[test]
fn braces_around_a_parameter_are_rejected() {
    for key in [
        "{id}",
        "{ id }",
        "x:{id.len()}",
        "{id:?}",
        "{id[0]}",
        "{{id}}",
    ] {
        let messages = rendered("fn f(id: u64)", key).err().unwrap_or_default();
        assert!(
            messages
                .iter()
                .any(|message| message.contains("write `<id")),
            "{key}: {messages:?}"
        );
    }
    for key in ["{ids}:all", "{id-x}", "{id:v2}", "{<id>}", "{order:<id>}"] {
        assert!(rendered("fn f(id: u64)", key).is_ok(), "{key}");
    }
    let both = rendered("fn f(id: u64)", "{id}/#id")
        .err()
        .unwrap_or_default();
    assert_eq!(both.len(), 2, "{both:?}");
    assert!(rendered("fn f(&self)", "{self.id}").is_err());
    assert!(rendered("fn f()", "{self.id}").is_ok());
}

const SIGNATURE: &str = "fn f(&self, order: &Order, id: u64, line: u8)";

#[test]
fn placeholders_of_other_languages_are_rejected() {
    for (key, text, advice) in [
        ("order:#id", "#id", "`<id>`"),
        ("#id", "#id", "`<id>`"),
        ("#order.id", "#order.id", "`<order.id>`"),
        ("order:#order.id()", "#order.id()", "`<order.id()>`"),
        (":id", ":id", "`<id>`"),
        ("/orders/:id", ":id", "`<id>`"),
        ("order:$id", "$id", "`<id>`"),
        ("order:%id", "%id", "`<id>`"),
        ("order:{id}", "{id}", "`<id>`"),
        ("order:<id>/#line", "#line", "`<line>`"),
        ("order:#id.", "#id", "`<id>`"),
        // No parameter is guessed for a positional placeholder.
        ("order:%s", "%s", "`<name>`"),
        ("order:%d/x", "%d", "`<name>`"),
        ("order:$1", "$1", "`<name>`"),
        ("order:{0}", "{0}", "`<name>`"),
    ] {
        let messages = rendered(SIGNATURE, key).err().unwrap_or_default();
        let expected = format!("`{text}` is not a placeholder: write {advice}");
        assert!(
            messages.len() == 1 && messages[0].starts_with(&expected),
            "{key}: {messages:?}"
        );
        // The other advice, for literal text, must compile.
        assert!(
            rendered(SIGNATURE, &key.replace(text, &format!("<'{text}'>"))).is_ok(),
            "{key}"
        );
    }
}

/// Returns the error for a key without a placeholder, or `None` if the key compiles.
fn missing_placeholder(signature: &str, key: &str) -> Option<String> {
    let mut messages = rendered(signature, key).err()?;
    assert!(
        messages.len() == 1 && messages[0].starts_with("this key has no placeholder"),
        "{key}: {messages:?}"
    );
    messages.pop()
}

#[test]
fn a_parameter_name_is_rejected_only_in_a_key_without_placeholders() {
    for key in [
        "order:id",
        "id",
        "{id:x}:line",
        "order:self.id",
        "order=id",
        "order::id",
    ] {
        assert!(missing_placeholder(SIGNATURE, key).is_some(), "{key}");
    }
    for key in [
        "order:<id>",
        "order:<id>:line",
        "order::<id>::line",
        "shop:line:<id>",
        "order:<'id'>",
        "order:<order.id>",
        "shop:order:<order.id>",
        "{order:<id>}",
        "order:v2",
        "line:<id>",
        "order-line:<id>",
        "order:#<id>",
        "order:identity",
        "100%:<id>",
        "order:#1",
        "order:id:<id>",
        "order:<id>line",
        "order:line<id>",
    ] {
        assert_eq!(missing_placeholder(SIGNATURE, key), None, "{key}");
    }
}

const WITHOUT_ID: &str = "fn f(order: &Order)";

#[test]
fn a_lookalike_with_an_unknown_name_is_rejected_until_it_is_quoted() {
    for (key, text) in [
        ("order:{id}", "{id}"),
        ("order:{id}:pay", "{id}"),
        ("order:#id", "#id"),
        ("order:$id", "$id"),
        ("order:{row.id}", "{row.id}"),
        ("#orderId", "#orderId"),
        // This may be a real hash tag.
        ("app:{scheduler}:leader", "{scheduler}"),
    ] {
        let quoted = format!("<'{text}'>");
        let message = missing_placeholder(WITHOUT_ID, key).expect(key);
        assert!(message.contains(&quoted), "{key}: {message}");
        for replacement in [&quoted, "<order.id>"] {
            assert!(
                rendered(WITHOUT_ID, &key.replace(text, replacement)).is_ok(),
                "{key}"
            );
        }
        assert!(rendered("fn f()", key).is_ok(), "{key}");
    }
}

#[test]
fn hash_tags_and_ordinary_text_are_accepted() {
    for key in [
        "{jobs}:leader",
        "stock:{eu}:<order.id>",
        "job:#1",
        "job:nightly",
        "job:%done",
        "ReportJob#perform",
        // These may be mistakes, but they look like real hash tags.
        "{id}:lock",
        "{customer}:<order.id>",
        "order:{id:08}",
    ] {
        assert_eq!(missing_placeholder(WITHOUT_ID, key), None, "{key}");
    }
}

#[test]
fn constants_in_braces_and_spring_expressions_are_always_rejected() {
    for (text, advice) in [
        ("{REGION}", "`<REGION>`"),
        ("{ REGION_2 }", "`<REGION_2>`"),
        ("{Self::REGION}", "`<Self::REGION>`"),
        ("{config::REGION}", "`<config::REGION>`"),
        ("{CONFIG.region}", "`<CONFIG.region>`"),
        ("{REGION:?}", "`<REGION:?>`"),
        ("{SHARD:02}", "`<SHARD:02>`"),
        ("${app.region}", "`<name>`"),
        ("${app.region:eu}", "`<name>`"),
        ("${APP_REGION}", "`<name>`"),
        ("${id}", "`<name>`"),
        ("#{@settings.region}", "`<name>`"),
    ] {
        for (signature, key) in [
            ("fn f()", format!("invoices:{text}")),
            ("fn f()", format!("{text}:invoices")),
            ("fn f(id: u64)", format!("invoices:{text}")),
            ("fn f(id: u64)", format!("invoices:{text}:<id>")),
        ] {
            let quoted = format!("<'{text}'>");
            let messages = rendered(signature, &key).err().unwrap_or_default();
            assert!(
                matches!(&messages[..], [only] if only.contains(advice) && only.contains(&quoted)),
                "{key}: {messages:?}"
            );
            assert!(
                rendered(signature, &key.replace(text, &quoted)).is_ok(),
                "{key}"
            );
        }
    }
    for key in [
        "cron:{billing}",
        "{Jobs}:a",
        "{EU-1}:a",
        "{SHOP:7}:a",
        "#{<N>}",
        "$<'{id}'>",
    ] {
        assert!(rendered("fn f()", key).is_ok(), "{key}");
    }
}

/// Quoted text cannot contain a quote.
#[test]
fn spring_expression_with_a_quote_is_kept_by_quoting_its_sigil() {
    let messages = rendered("fn f()", "a:#{env['region']}")
        .err()
        .unwrap_or_default();
    assert!(
        messages[0].contains("`<'#'>{env['region']}`"),
        "{messages:?}"
    );
    assert!(rendered("fn f()", "a:<'#'>{env['region']}").is_ok());
}

/// A value formatted as hex may not implement `Display`.
#[test]
fn a_value_is_checked_without_a_format_that_could_hide_that_it_is_empty() {
    for (spec, check) in [
        ("_^8", "|key|key.value"),
        ("#?", "|key|key.debug"),
        ("_^8x", "key.place"),
        ("08", "|key|key.value"),
    ] {
        let code = rendered("fn f(id: u8)", &format!("<id:{spec}>"));
        assert!(code.is_ok_and(|code| code.contains(check)), "{spec}");
    }
}
