//! The spans that the OpenTelemetry SDK exports for a service.

use std::collections::{BTreeSet, HashSet};
use std::sync::{Arc, Mutex};

use opentelemetry::trace::{SpanId, TracerProvider as _};
use opentelemetry_sdk::error::OTelSdkResult;
use opentelemetry_sdk::trace::{SdkTracerProvider, SpanData, SpanExporter};
use outbox_consumer::{Consumer, Context, Outbox, PgRelay, Service, url};
use outbox_fixtures::committed;
use outbox_fixtures::wait::guarded;
use tracing::Instrument as _;
use tracing_subscriber::filter::LevelFilter;
use tracing_subscriber::layer::SubscriberExt as _;

use crate::fixture::{Case, Placed, event};

#[derive(Debug, Clone, Default)]
struct Exported(Arc<Mutex<Vec<SpanData>>>);

impl SpanExporter for Exported {
    async fn export(&self, batch: Vec<SpanData>) -> OTelSdkResult {
        self.0.lock().unwrap().extend(batch);
        Ok(())
    }
}

/// Returns the names from the root of the trace to `span`.
fn path(span: &SpanData, all: &[SpanData]) -> String {
    if span.parent_span_id == SpanId::INVALID {
        return span.name.clone().into_owned();
    }
    let parent = all.iter().find(|other| other.span_context.span_id() == span.parent_span_id);
    format!("{}/{}", path(parent.expect("every parent is exported"), all), span.name)
}

async fn follow_up(received: Placed, cx: &mut Context) -> anyhow::Result<()> {
    if received.0 == 0 {
        cx.outbox().enqueue(&event("placed", 1)).await?;
    }
    Ok(())
}

/// The runtime has one thread, so all tasks use the subscriber of that thread.
#[tokio::test]
async fn two_requests_are_two_complete_traces() {
    let exported = Exported::default();
    let provider = SdkTracerProvider::builder().with_simple_exporter(exported.clone()).build();
    let layer = tracing_opentelemetry::layer().with_tracer(provider.tracer("test"));
    let _default = tracing::subscriber::set_default(tracing_subscriber::registry().with(layer).with(LevelFilter::INFO));

    let case = Case::new();
    let service = Service::builder()
        .relay(PgRelay::builder(case.database()).publish("orders", url::publisher("memory:").unwrap()))
        .consumer(Consumer::builder("test", case.database(), url::subscriber("memory:").unwrap()).handle(follow_up))
        .build()
        .unwrap();
    service.migrate().await.unwrap();
    let mut connection = case.database().connect().await.unwrap();
    for _ in 0..2 {
        let request = committed!(&mut connection, |tx| Outbox::default().enqueue(tx, &event("placed", 0)));
        request.instrument(tracing::info_span!("request")).await.unwrap();
    }
    committed!(&mut connection, |tx| Outbox::default().enqueue(tx, &event("placed", 1))).await.unwrap();
    service.run_until_idle().await.unwrap();

    let spans = exported.0.lock().unwrap().clone();
    let requests = spans.iter().filter(|span| span.name == "request");
    let traces: HashSet<_> = requests.map(|span| span.span_context.trace_id()).collect();
    assert_eq!(traces.len(), 2);
    for trace in traces {
        let members = spans.iter().filter(|span| span.span_context.trace_id() == trace);
        let paths: BTreeSet<_> = members.map(|span| path(span, &spans)).collect();
        let expected =
            ["request", "request/handle", "request/handle/handle", "request/handle/publish", "request/publish"];
        assert_eq!(Vec::from_iter(paths), expected);
    }
    let is_own_trace = |span: &SpanData| span.name == "handle" && span.parent_span_id == SpanId::INVALID;
    assert!(spans.iter().any(is_own_trace), "an event without a trace starts one");
}

/// Handles an event of each trace, with one follow-up per slice. Starts again if a slow database has split the slice.
async fn handle_in_one_slice(requests: &[String]) -> Case {
    loop {
        let case = Case::new();
        for request in requests {
            let traced = event("placed", 0).with_header("traceparent", format!("00-{request}-00000000000000aa-01"));
            case.queue.send(&traced.with_header("baggage", format!("request={request}")));
        }

        let handler = async |_: &[Placed], cx: &mut Context| cx.outbox().enqueue(&event("billed", 0)).await.map(drop);
        let service = Service::builder().consumer(case.builder().handle_batch(handler)).build().unwrap();
        service.run_until_idle().await.unwrap();
        if case.query("SELECT count(*) FROM outbox.events") == "1" {
            return case;
        }
    }
}

#[tokio::test]
async fn slice_links_to_each_trace_and_its_follow_ups_join_none() {
    let exported = Exported::default();
    let provider = SdkTracerProvider::builder().with_simple_exporter(exported.clone()).build();
    let layer = tracing_opentelemetry::layer().with_tracer(provider.tracer("test"));
    let _default = tracing::subscriber::set_default(tracing_subscriber::registry().with(layer).with(LevelFilter::INFO));

    let requests: Vec<String> = (1..=5).map(|number| format!("{number:032x}")).collect();
    let case = guarded("the events share one slice", handle_in_one_slice(&requests)).await;

    let spans = exported.0.lock().unwrap().clone();
    let slice = spans.iter().rfind(|span| span.links.len() > 1).unwrap();
    assert_eq!(slice.links.iter().map(|link| link.span_context.trace_id().to_string()).collect::<Vec<_>>(), requests);
    let headers = case.query("SELECT headers FROM outbox.events");
    assert!(headers.contains(&slice.span_context.trace_id().to_string()), "{headers}");
    assert!(!requests.iter().any(|request| headers.contains(request)), "{headers}");
}
