//! What the compiler says about common mistakes. The tests assert only our own words, so any compiler version will do.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};

const PRELUDE: &str = r#"
use outbox_consumer::*;

struct Placed;

impl Decode for Placed {
    fn type_names() -> Vec<TypeNames> { vec![("order", "placed")] }
    fn decode(_: TypeNames, _: &[u8]) -> Result<Self, Unreadable> { Ok(Self) }
}

async fn write(_: &mut Context) -> std::io::Result<()> { Ok(()) }
"#;

/// Type-checks a program against a build of this crate. It calls `rustc`, because Cargo would compile the dependencies
/// again.
fn check(library: &Path, program: &str) -> Output {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("program.rs");
    fs::write(&file, program).unwrap();

    let mut rustc = Command::new("rustc");
    // The compiler quotes our source files, whose paths are relative to the workspace.
    rustc.current_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/../.."));
    rustc.args(["--edition=2024", "--crate-type=lib", "--emit=metadata", "--cap-lints=allow"]);
    rustc.arg(format!("--extern=outbox_consumer={}", library.display()));
    rustc.args(output_directories().map(|directory| format!("-Ldependency={}", directory.display())));
    rustc.arg("--out-dir").arg(directory.path()).arg(file).output().unwrap()
}

fn entries(directory: PathBuf) -> impl Iterator<Item = PathBuf> {
    fs::read_dir(directory).into_iter().flatten().map(|entry| entry.unwrap().path())
}

/// Returns the output directory of every build, which Cargo names `build/PACKAGE/HASH/out`. One holds the test's binary.
fn output_directories() -> impl Iterator<Item = PathBuf> {
    let build = std::env::current_exe().unwrap().ancestors().nth(4).unwrap().to_owned();
    entries(build).flat_map(entries).map(|unit| unit.join("out"))
}

/// Returns the latest build of this crate that the compiler can read.
fn library() -> PathBuf {
    let mut builds = Vec::new();
    for file in output_directories().flat_map(entries) {
        let name = file.file_name().unwrap().to_string_lossy();
        if name.starts_with("liboutbox_consumer-") && name.ends_with(".rmeta") && is_from_workspace(&file) {
            builds.push(file);
        }
    }

    builds.sort_by_key(|build| build.metadata().unwrap().modified().unwrap());
    let latest = builds.into_iter().rfind(|build| check(build, "use outbox_consumer;").status.success());
    latest.expect("`rustc` is the compiler that built this test")
}

/// Whether this build was compiled from the workspace's sources.
///
/// `cargo package` leaves its own build among the others. The compiler cannot find that build's source files, so
/// its errors would not quote our advice.
fn is_from_workspace(build: &Path) -> bool {
    // Cargo lists the sources of `libNAME.rmeta` in `NAME.d`.
    let name = build.file_stem().unwrap().to_str().unwrap().strip_prefix("lib").unwrap();
    let sources = fs::read_to_string(build.with_file_name(format!("{name}.d")));
    sources.is_ok_and(|sources| sources.contains("crates/outbox-consumer/src/lib.rs"))
}

/// Checks the body of a function that has a `ConsumerBuilder` named `consumer`.
fn check_body(body: &str) -> Output {
    check(&library(), &format!("{PRELUDE}\nfn example(consumer: ConsumerBuilder) {{\n{body}\n}}"))
}

#[track_caller]
fn assert_error(body: &str, advice: &str) {
    let output = check_body(body);
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(!output.status.success() && errors.contains(advice), "no \"{advice}\" in:\n{errors}");
}

#[test]
fn swapped_arguments_are_told_their_order() {
    assert_error(
        "async fn bill(cx: &mut Context, event: Placed) -> std::io::Result<()> { write(cx).await }
         consumer.handle(bill);",
        "the event first",
    );
    assert_error(
        "async fn bill(cx: &mut Context, events: &[Placed]) -> std::io::Result<()> { write(cx).await }
         consumer.handle_batch(bill);",
        "the slice first",
    );
}

#[test]
fn handler_of_a_slice_is_sent_to_handle_batch() {
    assert_error(
        "async fn bill(events: &[Placed], cx: &mut Context) -> std::io::Result<()> { write(cx).await }
         consumer.handle(bill);",
        "register it with `handle_batch`",
    );
}

#[test]
fn service_asks_for_the_builder_of_a_built_consumer() {
    assert_error("Service::builder().consumer(consumer.build().unwrap());", "without calling `build`");
}

#[test]
fn closure_with_an_async_block_is_shown_an_async_closure() {
    assert_error(
        "consumer.handle(|event: Placed, cx: &mut Context| async move { write(cx).await?; Ok(()) });",
        "a closure is `async move |",
    );
}

#[test]
fn forms_that_earlier_releases_accept_still_compile() {
    let output = check_body(
        "let consumer = consumer
             .handle(async |_: Placed, cx| write(cx).await)
             .handle(|_: Placed, _: &mut Context| async move { HandlerResult::Ok(()) })
             .handle::<Placed, HandlerError, _>(async |_, cx| Ok(write(cx).await?));
         Service::builder().consumer(consumer);",
    );
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}
