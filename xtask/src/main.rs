//! The task runner: `cargo xtask <command>`. It depends only on `serde_json` and the service launchers, so that it
//! compiles in seconds.

mod bench;
mod brokers;
mod cargo;
mod chaos;
mod chart;
mod ci;
mod compat;
mod conformance;
mod database;
mod demo;
mod dist;
mod drivers;
mod environment;
mod fuzz;
mod launch;
mod scripts;
mod servers;
mod services;
mod state;
mod steps;
mod test;
mod tidy;

use std::process::ExitCode;

/// The result of a command. An error is a complete message for the user.
type Outcome<T = ()> = Result<T, String>;

fn main() -> ExitCode {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let (command, rest) = match arguments.split_first() {
        Some((command, rest)) => (command.as_str(), rest),
        None => ("help", arguments.as_slice()),
    };
    let outcome = match command {
        "services" => services::run(rest),
        "test" => test::run(rest),
        "tidy" => tidy::run(rest),
        "ci" => ci::run(rest),
        "compat" => compat::run(rest),
        "demo" => demo::run(rest),
        "bench" => bench::run(rest),
        "dist" => dist::run(rest),
        "drivers" => drivers::run(rest),
        "install-check" => dist::install::run(rest),
        "chaos" => chaos::run(rest),
        "fuzz" => fuzz::run(rest),
        "help" | "--help" | "-h" => {
            println!("{}", help());
            Ok(())
        }
        unknown => Err(format!("unknown command `{unknown}`\n\n{}", help())),
    };
    steps::print_report();
    match outcome {
        Ok(()) => ExitCode::SUCCESS,
        Err(problem) => {
            eprintln!("xtask: {problem}");
            ExitCode::FAILURE
        }
    }
}

fn help() -> String {
    let demo_brokers = brokers::demo_names().join("|");
    let chaos_brokers = chaos::broker_names().join("|");
    let variables: Vec<&str> = brokers::services()
        .map(|service| service.url_variable.trim_start_matches("OUTBOX_TEST_").trim_end_matches("_URL"))
        .collect();
    let variables = variables.join("|");
    format!(
        "\
cargo xtask <command>

  demo [--broker stdout|{demo_brokers}] [--capture] [--ui] [...]
                                           start the required services and run the demo
  test [--ci|--full] [-p PACKAGE] [-E FILTERSET] [NAME...] [nextest options]
                                           run the tests with the servers that they need; list those that cannot run
       --unit                              only tests that need no server or tool
       --ignored                           include the tests of --full, with smaller workloads
       --strict                            fail if a selected test cannot run
       --pg MAJOR, --relays N              set the PostgreSQL version, and the relays per end-to-end test
  bench [SCENARIO...] [--quick] [--help]   benchmark the relay against baselines (docs/performance.md)
  chaos [--minutes N] [--seed S] [--seeds N] [--broker {chaos_brokers}]
                                           inject faults and verify the delivery history
  dist [--broker NAME]                     build the archive and the wheel in target/dist (docs/operations/deploying.md)
       --tag vVERSION                      also check that they are fit for that release
       --assemble IMAGE                    package the chart, and lay out the image from the archives
  install-check                            install the relay from its packages and from Git, and run it
  drivers                                  lint and test the diesel-async, SeaORM and sqlx 0.8 producers
  fuzz [--minutes N] [TARGET]              fuzz the input parsers
  compat                                   run the last release beside the current version
  tidy                                     check repository conventions and documentation links
  ci [--full] [--from PART | PART...]      run the CI checks; --full adds the release checks, which --list names
  services up [--pg MAJOR] | down | status keep services running between runs

To use an existing service, set OUTBOX_TEST_<{variables}>_URL. Otherwise the service is started from
installed binaries or downloaded to target/services. Root access is not required."
    )
}

/// Splits a command line that has no quoted arguments.
fn words(text: &str) -> Vec<String> {
    text.split_whitespace().map(str::to_owned).collect()
}

/// Prints a download's progress message.
fn progress(line: &str) {
    println!("{line}");
}

/// Converts a launcher's error to the error type of [`Outcome`].
fn error_text(error: outbox_services::ServiceError) -> String {
    error.to_string()
}
