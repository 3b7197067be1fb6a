//! Tests of a custom publisher's table.

use std::collections::BTreeMap;

use outbox_core::IntoPublisher as _;

use super::{Formats, Secret, broker, config};
use crate::HandlerPublisher;
use crate::cli::settings::{self, Inputs, Needs, Settings};

#[derive(Debug, Default, PartialEq, serde::Deserialize)]
#[serde(default)]
struct Config {
    url: String,
    label: String,
    pin: Option<Secret>,
    password: String,
    offset: i32,
    ratio: f64,
    use_token: bool,
    ports: Vec<u16>,
    tags: BTreeMap<String, u8>,
}

fn load(table: &str, env: &[(&str, &str)]) -> Result<Settings, String> {
    let build = |config: Config, _| Err(format!("{} refused {}", config.url, config.pin.unwrap().expose()).into());
    let brokers = vec![broker("journal", Formats::Plain, Box::new(build)).unwrap()].leak();
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, format!("[[route]]\n[route.journal]\n{table}")).unwrap();
    let env = env.iter().map(|(key, value)| (format!("OUTBOX__ROUTE__0__JOURNAL__{key}").into(), value.into()));
    let inputs = Inputs { file: Some(file.path().into()), env: env.collect(), overrides: Vec::new() };
    settings::load(&inputs, Needs { database: false, route: true }, brokers).map_err(|problems| problems[0].to_string())
}

fn parsed(settings: &Settings) -> Config {
    config(&settings.outboxes[0].routes[0].destinations[0].broker).unwrap()
}

#[test]
fn file_and_environment_give_the_same_typed_values() {
    let table =
        "label = '17'\noffset = -1_000\nratio = 0.5\nuse_token = true\nports = [1, 0x2]\n[route.journal.tags]\na = 1";
    let env = [
        ("LABEL", "17"),
        ("OFFSET", "-1000"),
        ("RATIO", "0.5"),
        ("USE_TOKEN", "true"),
        ("PORTS", "1, 2"),
        ("TAGS", r#"{"a": 1}"#),
    ];
    let expected = Config {
        label: "17".into(),
        offset: -1_000,
        ratio: 0.5,
        use_token: true,
        ports: vec![1, 2],
        tags: [("a".into(), 1)].into(),
        ..Config::default()
    };
    assert_eq!(parsed(&load(table, &[]).unwrap()), expected);
    assert_eq!(parsed(&load("offset = 3", &env).unwrap()), expected);
}

#[test]
fn mistakes_name_the_key() {
    for (table, expected) in
        [("lable = 'a'", "did you mean `route[0].journal.label`"), ("offset = 'far'", ":3): expected i32")]
    {
        let problem = load(table, &[]).unwrap_err();
        assert!(problem.contains(expected), "{problem}");
    }
    for name in ["window", "My-Journal", "a__b", ""] {
        assert!(broker(name, Formats::Plain, Box::new(|_: Config, _| Err("unused".into()))).is_err(), "{name}");
    }
    assert!(broker("journal", Formats::Plain, Box::new(|_: String, _| Err("unused".into()))).is_err());
}

#[test]
fn secrets_are_reread_from_files_and_never_shown() {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, "hunter-one\n").unwrap();
    let table = "url = 'tcp://user:hunter-two@localhost'\npassword = 'hunter-three'";
    let settings = load(table, &[("PIN_FILE", file.path().to_str().unwrap())]).unwrap();
    let output = format!(
        "{:?} {:?}",
        settings.effective_values,
        crate::cli::brokers::connect(settings.destinations()).unwrap_err()
    );
    assert!(output.contains("localhost refused ***") && !output.contains("hunter"), "{output}");
    std::fs::write(&file, "rotated").unwrap();
    assert_eq!(parsed(&settings).pin.unwrap().expose(), "rotated");
}

#[test]
fn format_reaches_only_a_publisher_that_supports_it() {
    let load = |formats| {
        let build = |_: Config, format: outbox_core::wire::Format| Err(format!("built with {format:?}").into());
        let brokers = vec![broker("journal", formats, Box::new(build)).unwrap()].leak();
        let flags = ["route.0.format=cloudevents", "route.0.journal.label=a"].map(str::to_owned).into();
        settings::load(
            &Inputs { file: None, env: Vec::new(), overrides: flags },
            Needs { database: false, route: true },
            brokers,
        )
    };
    assert!(load(Formats::Plain).unwrap_err()[0].to_string().contains("supports only `plain`"));
    let built = crate::cli::brokers::connect(load(Formats::All).unwrap().destinations()).unwrap_err();
    assert!(format!("{built:?}").contains("built with CloudEvents"), "{built:?}");
}

#[tokio::test]
async fn publisher_that_can_outlast_publish_timeout_is_refused() {
    let build = |_: Config, _| Ok(HandlerPublisher::new(async |_| Ok(())).into_publisher());
    let brokers = vec![broker("journal", Formats::Plain, Box::new(build)).unwrap()].leak();
    let connect = |timeout: &str| {
        let overrides = vec!["route.0.journal.label=a".to_owned(), format!("relay.publish_timeout={timeout}")];
        let inputs = Inputs { overrides, ..Inputs::default() };
        let settings = settings::load(&inputs, Needs { database: false, route: true }, brokers).unwrap();
        crate::cli::brokers::connect(settings.destinations())
    };

    connect("21s").unwrap();
    let refused = format!("{:?}", connect("20s").unwrap_err());
    assert!(refused.contains("route[0].journal.timeout"), "{refused}");
    assert!(refused.contains("(20s) must be less than publish_timeout (20s)"), "{refused}");
}

#[test]
fn publisher_may_be_named_like_the_key_of_a_queued_destination() {
    let build = |_: Config, _| Err("not built".into());
    let brokers = vec![broker("queue", Formats::Plain, Box::new(build)).unwrap()].leak();
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, "[[route]]\n[route.queue]\nlabel = 'mine'\n").unwrap();
    let inputs = Inputs { file: Some(file.path().into()), ..Inputs::default() };
    let settings = settings::load(&inputs, Needs { database: false, route: true }, brokers).unwrap();
    assert_eq!(parsed(&settings).label, "mine");
}
