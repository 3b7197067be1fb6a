//! Tests of parsing and rendering message templates.

use proptest::prelude::*;
use proptest::test_runner::RngSeed;
use serde_json::json;

use super::*;
use crate::{ErrorKind, NewEvent};

/// Parsing and writing this again would change its bytes.
const JSON: &str = r#"{ "b": 1.10, "a": "{event_id}", "b": 12345678901234567890123 }"#;

/// Text that could end a JSON string or look like a placeholder.
const AWKWARD: &str = r#"(["\\{}\n\x00,:é😀a]|\{payload\}|\{event_id\}){1,6}"#;

fn event(text: &str, payload: Payload) -> Envelope {
    Envelope::new(1, uuid::Uuid::nil().into(), NewEvent::new("order", text, text, payload).with_header("Name", text))
}

fn render(template: &MessageTemplate, event: &Envelope) -> Result<Envelope, PublishError> {
    let mut sent = event.clone();
    template.apply(event, &mut sent.payload, &mut sent.headers).map(|()| sent)
}

/// Generates a body's template, and its result for an event with this text.
fn bodies(text: String) -> impl Strategy<Value = (Value, Value)> {
    let placeholder = prop::sample::select(&["{event_type}", "{aggregate_id:tokens}", "{header:name}"][..]);
    let string = (AWKWARD, placeholder).prop_map(move |(literal, placeholder)| {
        let escaped = literal.replace('{', "{{").replace('}', "}}");
        (json!(format!("{escaped}{placeholder}{escaped}")), json!(format!("{literal}{text}{literal}")))
    });
    let constant = any::<Option<i64>>().prop_map(|number| (json!(number), json!(number)));
    let payload = Just((json!(PAYLOAD), serde_json::from_str(JSON).unwrap()));
    prop_oneof![string, constant, payload].prop_recursive(4, 20, 4, |inner| {
        let array = prop::collection::vec(inner.clone(), 0..4).prop_map(|items| {
            let (templates, results) = items.into_iter().unzip();
            (Value::Array(templates), Value::Array(results))
        });
        let object = prop::collection::btree_map(AWKWARD, inner, 0..4).prop_map(|members| {
            let named =
                members.into_iter().map(|(name, (template, result))| ((name.clone(), template), (name, result)));
            let (templates, results) = named.unzip();
            (Value::Object(templates), Value::Object(results))
        });
        prop_oneof![array, object]
    })
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

    #[test]
    fn text_stays_text_and_the_payload_keeps_its_bytes(
        (text, (body, expected)) in AWKWARD.prop_flat_map(|text| (Just(text.clone()), bodies(text)))
    ) {
        let template = MessageTemplate::default().with_header("name", "<{event_type}>")?;
        let sent = render(&template.with_body(&json!([PAYLOAD, body]))?, &event(&text, Payload::raw_json(JSON)))?;
        prop_assert_eq!(&sent.json::<Value>()?[1], &expected);
        prop_assert!(sent.payload.data()[1..].starts_with(JSON.as_bytes()));
        prop_assert_eq!(sent.headers, Headers::from([("name".to_owned(), format!("<{text}>"))]));
    }
}

#[test]
fn invalid_template_names_its_key() {
    for (body, expected) in [
        (json!({ "a": ["{type}"] }), "body.a.0: unknown placeholder `{type}`"),
        (json!({ "a": "{event_id" }), "body.a: has unbalanced braces"),
        (json!({ "a": "}" }), "body.a: has unbalanced braces"),
        (json!([" {payload}"]), "body.0: `{payload}` must be a whole value"),
        (json!({}), "body: is empty"),
        (json!("{event_id}"), "body: must be a table"),
        ((0..33).fold(json!(1), |inner, _| json!([inner])), "body: is nested more than 32"),
    ] {
        let error = MessageTemplate::default().with_body(&body).unwrap_err().to_string();
        assert!(error.starts_with(expected), "{error}");
    }
    for name in ["", "a\r\nb", "Content-Type"] {
        assert!(MessageTemplate::default().with_header(name, "a").is_err(), "{name}");
    }
}

#[test]
fn event_that_cannot_be_rendered_is_rejected_with_the_key() {
    let template = MessageTemplate::default().with_body(&json!({ "data": PAYLOAD })).unwrap();
    let template = template.with_content_type("application/a+json").unwrap();
    for (payload, cause) in [
        (Payload::bytes("1", "text/plain"), "content type is `text/plain`; write it as `application/json`"),
        (Payload::bytes("PNG", "image/png"), "of type `image/png` is not valid JSON"),
        (Payload::bytes(r#"1,"admin":true"#, "application/json"), "of type `application/json` is not valid JSON"),
    ] {
        let error = render(&template, &event("a", payload)).unwrap_err();
        assert!(error.kind() == ErrorKind::Rejected && error.report().contains("`body.data`"), "{error}");
        assert!(error.report().contains(cause), "{error}");
    }
    let valid = event("a", Payload::bytes("1", "application/json; charset=utf-8"));
    assert_eq!(render(&template, &valid).unwrap().payload, Payload::bytes(r#"{"data":1}"#, "application/a+json"));
    let error = render(&template.with_header("to", "{header:tenant}").unwrap(), &valid).unwrap_err();
    assert!(error.report().contains("`headers.to` needs header `tenant`"), "{error}");
}
