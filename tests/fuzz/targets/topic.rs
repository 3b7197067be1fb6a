//! Fuzzes topic templates: a rendered topic respects the broker's limits, and event data cannot inject separators.
//! As a string in a wrapper, the same template gives exactly one JSON string.

#![no_main]

use libfuzzer_sys::fuzz_target;
use outbox_core::wire::percent_decode;
use outbox_core::{Envelope, EventId, Headers, MessageTemplate, NewEvent, Payload, TopicSyntax, TopicTemplate};

const SYNTAXES: [TopicSyntax; 3] = [
    TopicSyntax::new(255).with_separator('.').with_wildcards(&['*', '#']),
    TopicSyntax::new(40).with_separator('/').with_wildcards(&['?', '+', ':']),
    TopicSyntax::new(1000),
];

/// The number of separators that the `:tokens` placeholders of a template add, given that it rendered for this event.
fn token_separators(template: &str, event: &Envelope) -> usize {
    let fields = template.split('}').filter_map(|part| part.split_once('{')?.1.strip_suffix(":tokens"));
    let values = fields.map(|field| match field {
        "event_type" => event.event_type.as_str(),
        "aggregate_type" => event.aggregate_type.as_str(),
        "aggregate_id" => event.aggregate_id.as_str(),
        // Any other header would have failed to render.
        _ => event.header("tenant").unwrap(),
    });
    values.filter(|value| !value.split('.').any(str::is_empty)).map(|value| value.matches('.').count()).sum()
}

// The input is one line each for the template, aggregate type, aggregate ID and event type, then the `tenant` header.
fuzz_target!(|text: &str| {
    let mut lines = text.splitn(5, '\n');
    let mut line = || lines.next().unwrap_or_default().to_owned();
    let template = line();
    let event = Envelope::new(
        1,
        EventId::from_uuid(Default::default()),
        NewEvent::new(line(), line(), line(), Payload::raw_json("{}")),
    )
    .with_headers(Headers::from([("tenant".to_owned(), line())]));
    if let Ok(wrapper) = MessageTemplate::default().with_body(&vec![format!(" {template}")].into()) {
        let mut sent = event.clone();
        if wrapper.apply(&event, &mut sent.payload, &mut sent.headers).is_ok() {
            sent.json::<[String; 1]>().unwrap();
        }
    }
    for syntax in SYNTAXES {
        if let Ok(alone) = TopicTemplate::parse("{aggregate_id}", syntax).and_then(|template| template.render(&event)) {
            assert_eq!(percent_decode(alone.as_bytes()), event.aggregate_id.as_bytes(), "escaping must be reversible");
        }
        let Ok(parsed) = TopicTemplate::parse(&template, syntax) else { continue };
        let Ok(topic) = parsed.render(&event) else { continue };
        assert!(topic.len() <= syntax.max_bytes);
        assert!(!topic.contains(|c: char| syntax.wildcards.contains(&c) || c.is_control()), "{topic:?}");
        let Some(separator) = syntax.separator else { continue };
        let own: usize = parsed.literals().map(|text| text.matches(separator).count()).sum();
        assert_eq!(topic.matches(separator).count(), own + token_separators(&template, &event), "{topic:?}");
    }
});
