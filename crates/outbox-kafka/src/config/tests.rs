use super::*;

fn problems(config: &KafkaConfig) -> Vec<String> {
    let mut errors = config.parse_publish_settings().err().unwrap_or_default();
    errors.extend(config.validate_connection_settings().err().unwrap_or_default());
    errors.iter().map(ToString::to_string).collect()
}

#[test]
fn default_config_is_valid() {
    assert_eq!(problems(&KafkaConfig::default()), [""; 0]);
}

#[test]
fn validation_errors_name_the_field_and_omit_secrets() {
    let check = |config: KafkaConfig, expected: &[&str]| {
        let found = problems(&config);
        assert_eq!(found, expected);
        assert!(found.iter().all(|text| !text.contains("hunter2")));
        assert!(!format!("{config:?}").contains("hunter2"));
    };
    let brokers = |text: &str| KafkaConfig::new(text);
    let sasl = |mechanism| brokers("a:1").with_sasl(mechanism, "relay", "hunter2");
    check(brokers(""), &["brokers: must be 1 to 100 brokers, got 0"]);
    check(brokers("a"), &["brokers: entry 1 must look like host:port"]);
    check(
        brokers("a:1,,b:2,"),
        &["brokers: entry 2 must look like host:port", "brokers: entry 4 must look like host:port"],
    );
    check(brokers("a:1,kafka://b:2"), &["brokers: entry 2 must look like host:port"]);
    check(
        brokers("a:1,b:0, c:99999"),
        &["brokers: entry 2 must look like host:port", "brokers: entry 3 must look like host:port"],
    );
    check(brokers("[::1]:9092,a_b.c-d:1"), &[]);
    check(brokers("[x]:9092"), &["brokers: entry 1 must look like host:port"]);
    check(sasl(SaslMechanism::ScramSha256), &[]);
    check(
        sasl(SaslMechanism::None),
        &["username: needs `sasl` to name a mechanism", "password: needs `sasl` to name a mechanism"],
    );
    check(
        KafkaConfig { password: Some(String::new()), ..sasl(SaslMechanism::Plain).with_tls() },
        &["password: is required by `sasl`"],
    );
    check(
        KafkaConfig { tls: None, ..brokers("a:1").with_client_certificate("c.pem", "k.pem") },
        &["cert_file: needs `tls = true`", "key_file: needs `tls = true`"],
    );
    check(
        KafkaConfig { key_file: None, ..brokers("a:1").with_client_certificate("c.pem", "k.pem") },
        &["cert_file: must be set together with key_file"],
    );
    check(
        brokers("a:1")
            .with_topic("orders/{event_type}")
            .with_confirm_timeout(Duration::from_secs(1))
            .with_connect_timeout(Duration::ZERO)
            .with_max_message_bytes(100),
        &[
            "connect_timeout: must be 100ms to 1h, got 0s",
            "max_message_bytes: must be 2KiB to 256MiB, got 100 bytes",
            "topic: `orders/{event_type}` contains '/'; Kafka topics allow only a-z, A-Z, 0-9, `.`, `_` and `-`",
        ],
    );
    check(
        brokers("a:1").with_confirm_timeout(Duration::from_secs(1)),
        &["confirm_timeout: must be at least connect_timeout (5s)"],
    );
}

#[test]
fn deserialization_parses_units_and_lists_and_rejects_unknown_keys() {
    let read = |json: &str| serde_json::from_str::<KafkaConfig>(json);
    let config = read(
        r#"{"brokers":["a:1","b:2"],"confirm_timeout":"7s","max_message_bytes":"64KiB","sasl":"scram-sha-512",
            "username":"u","password":"p","compression":"lz4","tls":true}"#,
    )
    .unwrap();
    assert_eq!((config.confirm_timeout, config.max_message_bytes), (Duration::from_secs(7), 65_536));
    assert_eq!(
        (config.sasl, config.compression, config.uses_tls()),
        (SaslMechanism::ScramSha512, Compression::Lz4, true)
    );
    assert_eq!((config.brokers.as_slice(), config.topic.as_str()), (&["a:1".into(), "b:2".into()][..], DEFAULT_TOPIC));
    let from_string = read(r#"{"brokers":" a:1, b:2 "}"#).unwrap();
    assert_eq!(from_string.brokers, config.brokers);
    for (json, problem) in [
        (r#"{"broker":"a:1"}"#, "unknown field `broker`"),
        (r#"{"acks":"1"}"#, "unknown field `acks`"),
        (r#"{"format":"plain"}"#, "unknown field `format`"),
        (r#"{"brokers":7}"#, "a list of strings, or a comma-separated string"),
        (r#"{"confirm_timeout":2}"#, "a duration with its unit"),
        (r#"{"compression":"brotli"}"#, "unknown variant `brotli`"),
        (r#"{"sasl":"gssapi"}"#, "unknown variant `gssapi`"),
    ] {
        let error = read(json).unwrap_err().to_string();
        assert!(error.contains(problem), "{error}");
    }
}

#[test]
fn listener_scheme_must_agree_with_tls_and_sasl() {
    let problems = |config: KafkaConfig| -> Vec<String> {
        config.validate_connection_settings().err().unwrap_or_default().iter().map(ToString::to_string).collect()
    };
    let secured = |brokers| KafkaConfig::new(brokers).with_tls().with_sasl(SaslMechanism::Plain, "user", "secret");
    assert_eq!(problems(secured("SASL_SSL://a:1,sasl_ssl://b:2,c:3")), [""; 0]);
    assert_eq!(
        problems(KafkaConfig::new("SASL_SSL://a:1")),
        [
            "brokers: entry 1 starts with SASL_SSL://, which requires `tls = true`",
            "brokers: entry 1 starts with SASL_SSL://, which requires a `sasl` mechanism"
        ]
    );
    assert_eq!(problems(secured("PLAINTEXT://a:1")).len(), 2);
}

#[test]
fn secret_is_sent_to_a_remote_broker_without_tls_only_by_choice() {
    let plain = |brokers| KafkaConfig::new(brokers).with_sasl(SaslMechanism::Plain, "user", "secret");
    for config in [plain("a:1"), plain("localhost:1,10.0.0.1:1"), KafkaConfig::new("a:1").with_token("secret")] {
        let errors = config.validate_connection_settings().unwrap_err();
        assert!(errors.len() == 1 && errors[0].field == "tls", "{errors:?}");
    }

    for config in [
        plain("a:1").with_tls(),
        plain("a:1").without_tls(),
        plain("SASL_PLAINTEXT://a:1"),
        plain("localhost:1,127.0.0.1:1,[::1]:1"),
    ] {
        config.validate_connection_settings().unwrap();
    }
}

#[test]
fn client_id_can_be_set() {
    assert_eq!(KafkaConfig::new("localhost:9092").with_client_id("billing").client_id, "billing");
}
