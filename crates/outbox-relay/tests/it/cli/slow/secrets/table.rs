//! Every input that holds a secret. In the texts, `{token}` is a random secret, `{key}` a private key in PEM, and
//! `{mock}` the address of a server that refuses every login.

/// How the relay gets an input.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Form {
    /// As a value, or from a file whose path is in the same variable with `_FILE`.
    ValueOrFile,
    Value,
    /// From a file whose path is in the variable.
    File,
    /// From the file `secret`, which another input names.
    NamedElsewhere,
}

#[derive(Debug, Clone)]
pub(super) struct Input {
    /// A key as in the reference, such as `route.nats.token`, or an environment variable.
    pub(super) name: String,
    pub(super) form: Form,
    /// The text that is damaged.
    pub(super) secret: &'static str,
    /// The input around the damaged text, which replaces `{secret}`, or `{json}` as a JSON string.
    pub(super) wrapper: &'static str,
    /// The other keys and variables, as `name=value`, separated by spaces.
    pub(super) others: String,
    /// Whether it is a private key. The other inputs are tried only with `--full`.
    pub(super) is_key: bool,
}

impl Input {
    fn new(name: &str, form: Form, secret: &'static str, others: &str) -> Self {
        Self { name: name.to_owned(), form, secret, wrapper: "{secret}", others: others.to_owned(), is_key: false }
    }

    fn within(self, wrapper: &'static str) -> Self {
        Self { wrapper, ..self }
    }

    fn key(self) -> Self {
        Self { is_key: true, ..self }
    }
}

const STDOUT: &str = "route.stdout={}";
const NATS: &str = "route.nats.url=nats://{nats}";
const KAFKA: &str = "route.kafka.brokers={mock} route.kafka.tls=true";
const WEBHOOK: &str = "route.webhook.url=https://{mock}/ route.webhook.signing=none";
const SQS: &str =
    "route.sqs.queue_url=http://{mock}/1/q route.sqs.endpoint_url=http://{mock} route.sqs.region=eu-west-1";
const SNS: &str = "route.sns.topic_arn=arn:aws:sns:eu-west-1:123456789012:t route.sns.endpoint_url=http://{mock}";
const PUBSUB: &str =
    "route.pubsub.project=my-project route.pubsub.topic=orders route.pubsub.endpoint_url=https://{mock}";
const POSTGRES: &str = "route.stdout={} database.url=postgres://app@{mock}/app?sslmode=verify-full";
const SOURCE: &str = "consumer.name=billing consumer.route.stdout={}";

const DATABASE_URL: &str = "postgres://app:{token}@{mock}/app";
/// The key in a file for certificates, as if both were saved together.
const BUNDLE: &str = "{certificate}{key}";
const NATS_CREDENTIALS: &str = "-----BEGIN NATS USER JWT-----\n{token}\n------END NATS USER JWT------\n\n\
                                -----BEGIN USER NKEY SEED-----\nSU{token}\n------END USER NKEY SEED------";
const AWS_PROFILE: &str = "[default]\naws_access_key_id = KEY\naws_secret_access_key = {token}";
const SERVICE_ACCOUNT: &str = r#"{"type": "service_account", "client_email": "relay@example.com",
    "private_key_id": "1", "project_id": "my-project", "private_key": {json}}"#;
const GOOGLE_USER: &str = r#"{"type": "authorized_user", "client_id": "id", "client_secret": "{token}",
    "refresh_token": "{token}", "token_uri": "http://{mock}/token"}"#;
const IMPERSONATED: &str = r#"{"type": "impersonated_service_account",
    "service_account_impersonation_url": "http://{mock}/v1/projects/-/serviceAccounts/a@example.com:generateAccessToken",
    "source_credentials": {"type": "service_account", "client_email": "relay@example.com", "private_key_id": "1",
    "project_id": "my-project", "private_key": {json}}}"#;

/// The files that every case has, beside `secret`.
pub(super) const FILES: [(&str, &str); 4] = [
    ("cert.pem", "{certificate}"),
    ("key.pem", "{key}"),
    // It prints its output, and then fails with that output in its error.
    ("aws.config", "[default]\ncredential_process = grep -q '^{' secret && cat secret || (cat secret >&2; false)"),
    (
        "external.json",
        r#"{"type": "external_account", "audience": "a", "subject_token_type": "urn:ietf:params:oauth:token-type:jwt",
            "token_url": "http://{mock}/token",
            "credential_source": {"file": "secret", "format": {"type": "json", "subject_token_field_name": "t"}}}"#,
    ),
];

pub(super) fn inputs() -> Vec<Input> {
    [settings(), tls_files(), other_files(), cloud_credentials()].concat()
}

fn settings() -> Vec<Input> {
    let setting = |name, secret, others: &str| Input::new(name, Form::ValueOrFile, secret, others);
    let oauth = |broker| format!("route.{broker}.oauth_token_url=https://{{mock}}/ route.{broker}.oauth_client_id=id");

    vec![
        setting("database.url", DATABASE_URL, STDOUT),
        setting("database.url", "host=127.0.0.1 port={port} user=app password={token}", STDOUT),
        setting("database.listen_url", DATABASE_URL, STDOUT),
        Input::new("database.password_command", Form::Value, r#"["echo", "{token}"]"#, POSTGRES),
        setting("outboxes.databases", r#"{"shop": "postgres://app:{token}@{mock}/app"}"#, STDOUT),
        setting("wal.url", DATABASE_URL, &format!("{STDOUT} capture.slot=outbox capture.message_prefix=orders")),
        setting("admin.token", "{token}", STDOUT),
        setting("admin.read_token", "{token}", STDOUT),
        setting("admin.database_url", DATABASE_URL, STDOUT),
        setting("traces.authorization", "Bearer {token}", &format!("{STDOUT} traces.endpoint=http://{{mock}}")),
        Input::new(
            "OTEL_EXPORTER_OTLP_HEADERS",
            Form::Value,
            "authorization={token}",
            "route.stdout={} OTEL_EXPORTER_OTLP_ENDPOINT=http://{mock}",
        ),
        setting("consumer.source.url", "nats://app:{token}@{nats}?stream=S&consumer=c", SOURCE),
        setting("route.url", "redis://app:{token}@{mock}", ""),
        setting("route.rabbitmq.url", "amqp://app:{token}@{mock}/%2f", "route.rabbitmq.exchange=events"),
        setting("route.nats.url", "nats://app:{token}@{nats}", ""),
        setting("route.nats.password", "{token}", &format!("{NATS} route.nats.user=app")),
        setting("route.nats.token", "{token}", NATS),
        setting("route.nats.nkey", "SU{token}", NATS),
        setting("route.sqs.secret_access_key", "{token}", &format!("{SQS} route.sqs.access_key_id=KEY")),
        setting(
            "route.sqs.session_token",
            "{token}",
            &format!("{SQS} route.sqs.access_key_id=KEY route.sqs.secret_access_key=mock"),
        ),
        setting("route.sns.secret_access_key", "{token}", &format!("{SNS} route.sns.access_key_id=KEY")),
        setting(
            "route.sns.session_token",
            "{token}",
            &format!("{SNS} route.sns.access_key_id=KEY route.sns.secret_access_key=mock"),
        ),
        setting("route.kafka.password", "{token}", &format!("{KAFKA} route.kafka.sasl=plain route.kafka.username=app")),
        setting("route.kafka.token", "{token}", &format!("{KAFKA} route.kafka.sasl=oauthbearer")),
        setting(
            "route.kafka.oauth_client_secret",
            "{token}",
            &format!("{KAFKA} route.kafka.sasl=oauthbearer {}", oauth("kafka")),
        ),
        setting("route.redis.url", "redis://app:{token}@{mock}", ""),
        setting("route.webhook.url", "https://{mock}/hooks/{token}", "route.webhook.signing=none"),
        setting("route.webhook.secret", "whsec_{token}", "route.webhook.url=http://{mock}/"),
        setting("route.webhook.authorization", "Bearer {token}", WEBHOOK),
        setting("route.webhook.oauth_client_secret", "{token}", &format!("{WEBHOOK} {}", oauth("webhook"))),
        setting("route.webhook.proxy_url", "http://app:{token}@{mock}", WEBHOOK),
        setting("route.webhook.headers", r#"{"x-api-key": "{token}"}"#, WEBHOOK),
    ]
}

fn tls_files() -> Vec<Input> {
    let file = |name: &str, secret, others: &str| Input::new(name, Form::File, secret, others);

    let mut inputs = vec![
        file("PGSSLKEY", "{key}", &format!("{POSTGRES} PGSSLCERT=cert.pem")).key(),
        file("PGSSLCERT", BUNDLE, &format!("{POSTGRES} PGSSLKEY=key.pem")),
        file("PGSSLROOTCERT", BUNDLE, POSTGRES),
        file("database.ca_file", BUNDLE, POSTGRES),
        file("SSL_CERT_FILE", BUNDLE, &SQS.replace("http:", "https:")),
        file("SSL_CERT_FILE", BUNDLE, WEBHOOK),
        file("route.sqs.ca_file", BUNDLE, &SQS.replace("http:", "https:")),
        file("route.sns.ca_file", BUNDLE, &SNS.replace("http:", "https:")),
        file("route.pubsub.ca_file", BUNDLE, PUBSUB),
    ];
    for (table, others) in [
        ("route.rabbitmq", "route.rabbitmq.url=amqps://{mock} route.rabbitmq.exchange=events"),
        ("route.nats", "route.nats.url=tls://{nats}"),
        ("route.kafka", KAFKA),
        ("route.redis", "route.redis.url=rediss://{mock}"),
        ("route.webhook", WEBHOOK),
        ("consumer.source.kafka", &format!("{SOURCE} consumer.source.url=kafka://{{mock}}?topic=t&group=g&tls=true")),
    ] {
        inputs.extend([
            file(&format!("{table}.key_file"), "{key}", &format!("{others} {table}.cert_file=cert.pem")).key(),
            file(&format!("{table}.cert_file"), BUNDLE, &format!("{others} {table}.key_file=key.pem")),
            file(&format!("{table}.ca_file"), BUNDLE, others),
        ]);
    }
    inputs
}

fn other_files() -> Vec<Input> {
    vec![
        Input::new("route.nats.creds_file", Form::File, NATS_CREDENTIALS, NATS),
        Input::new("PGPASSFILE", Form::File, "*:*:*:app:{token}", POSTGRES),
        Input::new(
            "--config",
            Form::NamedElsewhere,
            "[database]\nlisten_url = \"postgres://app:{token}@{mock}/app\"",
            STDOUT,
        ),
    ]
}

fn cloud_credentials() -> Vec<Input> {
    let google = |secret| Input::new("GOOGLE_APPLICATION_CREDENTIALS", Form::File, secret, PUBSUB);
    let aws = |name, form, secret, others: &str| Input::new(name, form, secret, &format!("{SQS} {others}"));
    let msk = format!("{KAFKA} route.kafka.sasl=aws-msk-iam route.kafka.aws_region=eu-west-1");
    let external = format!("{PUBSUB} GOOGLE_APPLICATION_CREDENTIALS=external.json");
    let process = r#"{"Version": 1, "AccessKeyId": "KEY", "SecretAccessKey": "{token}"}"#;

    vec![
        google("{key}").within(SERVICE_ACCOUNT).key(),
        google("{key}").within(IMPERSONATED).key(),
        google(r#"{"type": "service_account", "client_email": "a@example.com", "private_key": {key_json}}"#),
        google(GOOGLE_USER),
        Input::new("credential_source", Form::NamedElsewhere, r#"{"t": "{token}"}"#, &external),
        aws("AWS_SECRET_ACCESS_KEY", Form::Value, "{token}", "AWS_ACCESS_KEY_ID=KEY"),
        aws("AWS_SESSION_TOKEN", Form::Value, "{token}", "AWS_ACCESS_KEY_ID=KEY AWS_SECRET_ACCESS_KEY=mock"),
        aws("AWS_SHARED_CREDENTIALS_FILE", Form::File, AWS_PROFILE, ""),
        aws("AWS_CONFIG_FILE", Form::File, "[default]\naws_session_token: {token}==", ""),
        aws("AWS_WEB_IDENTITY_TOKEN_FILE", Form::File, "{token}", "AWS_ROLE_ARN=arn:aws:iam::123456789012:role/a"),
        aws(
            "AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE",
            Form::File,
            "{token}",
            "AWS_CONTAINER_CREDENTIALS_FULL_URI=http://{mock}/",
        ),
        aws("credential_process", Form::NamedElsewhere, process, "AWS_CONFIG_FILE=aws.config"),
        Input::new("AWS_SHARED_CREDENTIALS_FILE", Form::File, AWS_PROFILE, &msk),
        Input::new(
            "AWS_SHARED_CREDENTIALS_FILE",
            Form::File,
            AWS_PROFILE,
            &format!("{POSTGRES} database.rds_iam_region=eu-west-1"),
        ),
    ]
}
