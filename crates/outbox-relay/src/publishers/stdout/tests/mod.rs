use std::collections::VecDeque;
use std::sync::{Mutex, mpsc};

use outbox_core::{EventId, Headers, NewEvent, Payload};
use serde_json::value::RawValue;
use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};

use super::lines::encode;
use super::*;

fn event(aggregate_id: &str, payload: Payload) -> Envelope {
    Envelope::new(
        7,
        EventId::from_uuid(uuid::Uuid::from_u128(1)),
        NewEvent::new("order", aggregate_id, "order.placed", payload),
    )
    .with_headers(Headers::from([("tenant".into(), "\"ż\"".into())]))
}

fn json(aggregate_id: &str) -> Envelope {
    event(aggregate_id, Payload::raw_json("{}"))
}

/// A writer that follows a script with one entry per call: accept that many bytes, or fail.
#[derive(Clone, Default)]
struct Scripted {
    script: Arc<Mutex<VecDeque<Result<usize, io::ErrorKind>>>>,
    flush: Arc<Mutex<Option<io::ErrorKind>>>,
    text: Arc<Mutex<Vec<u8>>>,
}

impl Scripted {
    fn new(script: &[Result<usize, io::ErrorKind>]) -> Self {
        Self { script: Arc::new(Mutex::new(script.iter().copied().collect())), ..Self::default() }
    }
    fn text(&self) -> String {
        String::from_utf8(self.text.lock().unwrap().clone()).unwrap()
    }
}

impl Write for Scripted {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let step = self.script.lock().unwrap().pop_front().unwrap_or(Ok(usize::MAX));
        let count = step?.min(bytes.len());
        self.text.lock().unwrap().extend_from_slice(&bytes[..count]);
        Ok(count)
    }
    fn flush(&mut self) -> io::Result<()> {
        self.flush.lock().unwrap().map_or(Ok(()), |kind| Err(kind.into()))
    }
}

fn kinds(report: PublishReport, events: usize) -> Vec<&'static str> {
    let name = |outcome: outbox_core::Outcome| outcome.map_or_else(|error| error.kind().as_str(), |_| "ok");
    report.into_outcomes(events).into_iter().map(name).collect()
}

#[cfg(unix)]
#[tokio::test(start_paused = true)]
async fn first_event_does_not_join_a_partial_line_in_a_pipe() {
    let (mut reader, mut writer) = io::pipe().unwrap();
    writer.write_all(b"{\"event_id\":\"01").unwrap();

    let publisher = StdoutPublisher::continuing(File::from(std::os::fd::OwnedFd::from(writer)));
    for aggregate_id in ["1", "2"] {
        assert_eq!(kinds(publisher.publish(&[json(aggregate_id)]).await, 1), ["ok"]);
    }
    drop(publisher);

    let mut text = String::new();
    reader.read_to_string(&mut text).unwrap();
    let events: Vec<serde_json::Value> = text.lines().skip(1).map(|line| serde_json::from_str(line).unwrap()).collect();
    assert_eq!(events.iter().map(|event| &event["aggregate_id"]).collect::<Vec<_>>(), ["1", "2"]);
}

#[tokio::test(start_paused = true)]
async fn events_are_encoded_as_json_lines() {
    let check = async |payload: Payload, tail: &str| {
        let out = Scripted::default();
        let publisher = StdoutPublisher::from_writer(out.clone());
        let report = publisher.publish(&[event("a\n1", payload.clone())]).await;
        assert_eq!(kinds(report, 1), ["ok"]);
        let head = r#"{"event_id":"00000000-0000-0000-0000-000000000001","event_type":"order.placed","#.to_owned()
            + r#""aggregate_type":"order","aggregate_id":"a\n1","created_at":"1970-01-01T00:00:00.000000Z","#;
        assert_eq!(out.text(), format!("{head}{tail}\n"));
        serde_json::from_str::<&RawValue>(&out.text()).unwrap();
    };
    let headers = r#""headers":{"tenant":"\"ż\""}"#;
    let as_json = format!(r#""content_type":"application/json",{headers},"payload":"#);
    let check_json = async |text: &str, line: &str| {
        check(Payload::raw_json(text.to_owned()), &format!("{as_json}{line}}}")).await;
    };
    check_json(r#"{"b":1.10,"a":1e400,"a":"é\n"}"#, r#"{"b":1.10,"a":1e400,"a":"é\n"}"#).await;
    check_json("{\n  \"id\": 9007199254740993\r\n}\n", "{   \"id\": 9007199254740993  }").await;
    check_json("null", "null").await;
    let nested = format!("{}{}", "[".repeat(1000), "]".repeat(1000));
    let out = Scripted::default();
    let publisher = StdoutPublisher::from_writer(out.clone());
    assert_eq!(kinds(publisher.publish(&[event("1", Payload::raw_json(nested.clone()))]).await, 1), ["ok"]);
    assert!(out.text().contains(&nested));
    check(
        Payload::Bytes { data: vec![0, 255, 10].into(), content_type: None },
        &format!(r#""content_type":"application/octet-stream",{headers},"payload_base64":"AP8K"}}"#),
    )
    .await;
}

#[tokio::test(start_paused = true)]
async fn failed_write_confirms_only_the_events_whose_lines_were_fully_written() {
    let check = async |script: &[Result<usize, io::ErrorKind>], expected: [&str; 3], whole_lines: usize| {
        let out = Scripted::new(script);
        let publisher = StdoutPublisher::from_writer(out.clone());
        let report = publisher.publish(&[json("1"), json("2"), json("3")]).await;
        assert_eq!(kinds(report, 3), expected, "{script:?}");
        assert_eq!(out.text().matches('\n').count(), whole_lines);
        // The next call succeeds, and its first line is not joined to the partial line.
        assert_eq!(kinds(publisher.publish(&[json("4")]).await, 1), ["ok"]);
        let text = out.text();
        let last = text.lines().last().unwrap();
        assert_eq!(serde_json::from_str::<serde_json::Value>(last).unwrap()["aggregate_id"], "4");
    };
    const ALL: Result<usize, io::ErrorKind> = Ok(usize::MAX);
    let broken = Err(io::ErrorKind::BrokenPipe);
    check(&[], ["ok", "ok", "ok"], 3).await;
    check(&[Ok(3), Err(io::ErrorKind::Interrupted), ALL], ["ok", "ok", "ok"], 3).await;
    check(&[broken], ["unavailable", "unavailable", "unavailable"], 0).await;
    check(&[ALL, broken], ["ok", "unavailable", "unavailable"], 1).await;
    check(&[ALL, Ok(5), broken], ["ok", "unconfirmed", "unavailable"], 1).await;
    check(&[ALL, Ok(5), Ok(0)], ["ok", "unconfirmed", "unavailable"], 1).await;
}

#[tokio::test(start_paused = true)]
async fn failed_flush_confirms_no_event() {
    let out = Scripted::default();
    *out.flush.lock().unwrap() = Some(io::ErrorKind::StorageFull);
    let publisher = StdoutPublisher::from_writer(out);
    let report = publisher.publish(&[json("1"), json("2")]).await;
    assert_eq!(kinds(report, 2), ["unconfirmed", "unavailable"]);
}

#[tokio::test(start_paused = true)]
async fn invalid_json_payload_does_not_affect_other_aggregates() {
    let out = Scripted::default();
    let publisher = StdoutPublisher::from_writer(out.clone());
    let bad = |aggregate: &str, text: &'static str| event(aggregate, Payload::raw_json(text));
    let report = publisher.publish(&[json("1"), bad("2", "1,2"), bad("4", ""), json("3")]).await;
    assert_eq!(kinds(report, 4), ["ok", "rejected", "rejected", "ok"]);
    assert_eq!(out.text().lines().count(), 2);
}

#[tokio::test(start_paused = true)]
async fn events_after_a_rejected_event_of_the_same_aggregate_are_not_written() {
    let out = Scripted::default();
    let publisher = StdoutPublisher::from_writer(out.clone());
    let bad = event("1", Payload::raw_json("1,2"));
    let report = publisher.publish(&[json("1"), bad.clone(), json("1"), json("2"), bad, json("1")]).await;
    assert_eq!(kinds(report, 6), ["ok", "rejected", "unavailable", "ok", "unavailable", "unavailable"]);
    assert_eq!(out.text().lines().count(), 2);
    assert_eq!(kinds(publisher.publish(&[json("1")]).await, 1), ["ok"], "a later call is not affected");
}

mod conformance;

#[tokio::test(start_paused = true)]
async fn closed_publisher_writes_nothing() {
    let out = Scripted::default();
    let publisher = StdoutPublisher::from_writer(out.clone());
    publisher.close().await;
    publisher.close().await;
    assert_eq!(kinds(publisher.publish(&[json("1")]).await, 1), ["unavailable"]);
    assert!(publisher.check().await.is_err());
    assert_eq!(out.text(), "");
}

/// A writer that blocks on its second write until it is released.
struct Blocking {
    inner: Scripted,
    calls: usize,
    entered: UnboundedSender<()>,
    resume: mpsc::Receiver<()>,
}

impl Write for Blocking {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.calls += 1;
        if self.calls == 2 {
            self.entered.send(()).unwrap();
            self.resume.recv().unwrap();
        }
        self.inner.write(bytes)
    }
    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Paused time does not auto-advance during a blocking write, so only the test advances the clock.
#[tokio::test(start_paused = true)]
async fn write_to_a_blocked_stdout_times_out_without_blocking_the_runtime() {
    const LIMIT: Duration = Duration::from_millis(50);
    let out = Scripted::default();
    let (entered, mut has_entered) = unbounded_channel();
    let (release, resume) = mpsc::channel();
    let blocking = Blocking { inner: out.clone(), calls: 0, entered, resume };
    let publisher = StdoutPublisher::from_writer(blocking).with_timeout(LIMIT);
    // The runtime has one thread, so the timeout could not fire if the write blocked it.
    let batch = [json("1"), json("2"), json("3")];
    let (report, ()) = tokio::join!(publisher.publish(&batch), async {
        has_entered.recv().await.unwrap();
        tokio::time::advance(LIMIT).await;
    });
    assert_eq!(kinds(report, 3), ["ok", "unconfirmed", "unavailable"]);
    let (checked, ()) = tokio::join!(publisher.check(), tokio::time::advance(LIMIT));
    assert_eq!(checked.unwrap_err().kind(), ErrorKind::Unavailable);
    let (report, ()) = tokio::join!(publisher.publish(&batch[1..2]), tokio::time::advance(LIMIT));
    assert_eq!(kinds(report, 1), ["unavailable"]);
    release.send(()).unwrap();
    let publisher = publisher.with_timeout(Duration::from_secs(10));
    publisher.check().await.unwrap();
    // The line in progress was completed, and the next one was never started.
    assert_eq!(out.text().lines().count(), 2);
}

#[tokio::test(start_paused = true)]
async fn partial_write_of_several_events_confirms_only_complete_lines() {
    let mut line = Vec::new();
    encode(&json("1"), &mut line).unwrap();
    for (written, expected, lines) in [
        (5, ["unconfirmed", "unavailable", "unavailable"], 2),
        (line.len(), ["ok", "unavailable", "unavailable"], 2),
        (line.len() + 5, ["ok", "unconfirmed", "unavailable"], 3),
        (usize::MAX, ["ok", "ok", "unavailable"], 3),
    ] {
        let out = Scripted::new(&[Ok(written), Err(io::ErrorKind::StorageFull)]);
        let publisher = StdoutPublisher::from_output(Output::new(Box::new(out.clone()), 3 * line.len() - 1));
        assert_eq!(kinds(publisher.publish(&[json("1"), json("2"), json("3")]).await, 3), expected);
        assert_eq!(kinds(publisher.publish(&[json("4")]).await, 1), ["ok"]);
        assert_eq!(out.text().lines().count(), lines, "after {written} bytes");
    }
}
