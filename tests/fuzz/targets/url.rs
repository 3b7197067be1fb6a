//! Fuzzes URL redaction: a password never appears in output, even if the surrounding URL is malformed.

#![no_main]

use libfuzzer_sys::fuzz_target;

const PASSWORD: &str = "hunter2hunter2";

/// Each URL setting that may contain a secret: its variable, the URL prefix, and whether the secret precedes an `@`.
const URLS: [(&str, &str, bool); 10] = [
    ("OUTBOX__DATABASE__URL", "postgres://relay:", true),
    ("OUTBOX__DATABASE__LISTEN_URL", "postgres://relay:", true),
    ("OUTBOX__ROUTE__0__RABBITMQ__URL", "amqp://relay:", true),
    ("OUTBOX__ROUTE__0__NATS__URL", "nats://relay:", true),
    ("OUTBOX__ROUTE__0__NATS__URL", "nats://", true),
    ("OUTBOX__ROUTE__0__WEBHOOK__URL", "https://relay:", true),
    ("OUTBOX__ROUTE__0__WEBHOOK__URL", "https://hooks.example/", false),
    ("OUTBOX__TRACES__ENDPOINT", "https://relay:", true),
    ("OUTBOX__ROUTE__0__SQS__QUEUE_URL", "https://relay:", true),
    ("OUTBOX__ROUTE__0__REDIS__URL", "redis://relay:", true),
];

// The input is a digit that selects the URL, the text before the password, a newline and the text after the password.
fuzz_target!(|text: &str| {
    let Some((which, rest)) = text.split_at_checked(1) else { return };
    let Some((name, start, is_login)) = which.parse::<usize>().ok().and_then(|which| URLS.get(which)) else { return };
    let (before, after) = rest.split_once('\n').unwrap_or((rest, ""));
    // Skip inputs for which `PASSWORD` may legitimately be printed, such as in an error that quotes an unknown
    // placeholder.
    if text.contains(PASSWORD) || (*is_login && !after.contains('@')) || (!is_login && before.contains('{')) {
        return;
    }
    let url = format!("{start}{before}{PASSWORD}{after}");
    if let Err(error) = outbox_relay::url::publisher(&url) {
        // What follows a webhook's `#` is an option, whose name may be shown.
        assert!(!error.to_string().contains(PASSWORD) || (!is_login && before.contains('#')), "{url}: {error}");
    }
    let mut variables = vec![(*name, url.as_str())];
    if *name != "OUTBOX__DATABASE__URL" {
        variables.push(("OUTBOX__DATABASE__URL", "postgres://localhost/app"));
    }
    match *name {
        "OUTBOX__ROUTE__0__RABBITMQ__URL" => variables.push(("OUTBOX__ROUTE__0__RABBITMQ__EXCHANGE", "orders")),
        "OUTBOX__ROUTE__0__WEBHOOK__URL" => variables.push(("OUTBOX__ROUTE__0__WEBHOOK__SIGNING", "none")),
        "OUTBOX__ROUTE__0__SQS__QUEUE_URL" => variables.push(("OUTBOX__ROUTE__0__SQS__REGION", "eu-west-1")),
        "OUTBOX__ROUTE__0__REDIS__URL" => variables.push(("OUTBOX__ROUTE__0__REDIS__STREAM", "orders")),
        "OUTBOX__ROUTE__0__NATS__URL" => {}
        _ => variables.push(("OUTBOX__ROUTE__0__STDOUT", "{}")),
    }
    for output in outbox_relay::cli::fuzzing::config("", &variables) {
        assert!(!output.contains(PASSWORD), "the password in {url} leaks in {output}");
    }
});
