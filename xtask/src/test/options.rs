//! The arguments of `cargo xtask test`.

use super::needs::{Need, QUICK};
use crate::Outcome;
use crate::database::take_major;

/// Packages without tests in the default tier, which therefore does not build them.
const END_TO_END_PACKAGES: [&str; 2] = ["outbox-tests", "outbox-examples"];

/// Options of `cargo nextest run` whose value would otherwise be taken for a test name.
const RUNNER_OPTIONS: [&str; 12] = [
    "-j",
    "--color",
    "--failure-output",
    "--final-status-level",
    "--max-fail",
    "--partition",
    "--retries",
    "--status-level",
    "--stress-count",
    "--stress-duration",
    "--success-output",
    "--test-threads",
];

/// A set of tests that includes the tiers before it. `.config/nextest.toml` has a profile for each.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Tier {
    #[default]
    Default,
    Ci,
    Full,
}

impl Tier {
    pub(super) const fn profile(self) -> &'static str {
        match self {
            Self::Default => "default",
            Self::Ci => "ci",
            Self::Full => "full",
        }
    }
}

#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Options {
    pub(super) tier: Tier,
    /// Leaves out every test that needs a server or tool.
    pub(super) is_unit: bool,
    /// Fails if a selected test cannot run.
    pub(super) is_strict: bool,
    pub(super) includes_ignored: bool,
    pub(super) pg_major: Option<u32>,
    pub(super) relays: Option<u32>,
    /// Arguments for `cargo nextest run` that do not affect the selection.
    pub(super) runner: Vec<String>,
    packages: Vec<String>,
    targets: Vec<String>,
    names: Vec<String>,
    filtersets: Vec<String>,
}

impl Options {
    pub(super) fn parse(arguments: &[String]) -> Outcome<Self> {
        let (pg_major, arguments) = take_major(arguments)?;
        let (mut options, mut rest) = (Self { pg_major, ..Self::default() }, arguments.iter().map(String::as_str));
        while let Some(argument) = rest.next() {
            let (name, attached) = match argument.split_once('=') {
                _ if argument.len() > 2 && matches!(argument.get(..2), Some("-p" | "-E")) => {
                    (&argument[..2], Some(&argument[2..]))
                }
                Some((name, value)) if name.starts_with("--") => (name, Some(value)),
                _ => (argument, None),
            };
            let mut value =
                || attached.or_else(|| rest.next()).map(str::to_owned).ok_or(format!("{name} needs a value"));
            match name {
                "--ci" => options.tier = options.tier.max(Tier::Ci),
                "--full" => (options.tier, options.includes_ignored) = (Tier::Full, true),
                "--unit" => options.is_unit = true,
                "--strict" => options.is_strict = true,
                "--ignored" => options.includes_ignored = true,
                "--run-ignored" => options.includes_ignored = value()? != "default",
                "--relays" => {
                    let relays = value()?.parse().ok().filter(|relays| (1..=9).contains(relays));
                    options.relays = Some(relays.ok_or("--relays needs a number from 1 to 9")?);
                }
                "-p" | "--package" => options.packages.push(value()?),
                "--test" => options.targets.extend([name.to_owned(), value()?]),
                // `--lib` would also build `outbox-features` and all that it depends on.
                "--lib" => options.filtersets.push("kind(lib)".to_owned()),
                "-E" | "--filterset" => options.filtersets.push(value()?),
                _ if RUNNER_OPTIONS.contains(&name) => options.runner.extend([name.to_owned(), value()?]),
                _ if name.starts_with('-') => options.runner.push(argument.to_owned()),
                _ => options.names.push(argument.to_owned()),
            }
        }
        // A test that is asked for by name is found without knowing its tier.
        let is_end_to_end = options.packages.iter().any(|package| END_TO_END_PACKAGES.contains(&package.as_str()));
        if is_end_to_end || (options.is_filtered() && !options.is_unit) {
            options.tier = options.tier.max(Tier::Ci);
        }
        Ok(options)
    }

    fn is_filtered(&self) -> bool {
        !(self.names.is_empty() && self.filtersets.is_empty())
    }

    /// Whether tests with this need are selected. A broker's own package gets that broker in any tier.
    pub(super) fn allows(&self, need: &Need) -> bool {
        if self.is_unit {
            return false;
        }

        self.tier > Tier::Default
            || QUICK.contains(&need.key)
            || self.packages.iter().any(|package| need.tests.is_named_in(package))
    }

    /// Whether every test of the tier is selected.
    pub(super) fn is_whole_tier(&self) -> bool {
        !self.is_unit && !self.is_filtered() && self.packages.is_empty() && self.targets.is_empty()
    }

    /// The Cargo arguments that select the packages. See `tests/features` for the package that is always included.
    pub(super) fn package_arguments(&self) -> Vec<&str> {
        let mut arguments = vec!["--all-features"];
        if self.packages.is_empty() {
            arguments.extend(["--workspace", "--exclude", "outbox-bench"]);
            if self.tier == Tier::Default {
                arguments.extend(END_TO_END_PACKAGES.iter().flat_map(|package| ["--exclude", package]));
            }
        } else {
            arguments.extend(["-p", "outbox-features"]);
            arguments.extend(self.packages.iter().flat_map(|package| ["-p", package]));
        }
        arguments
    }

    /// The nextest arguments that select the tests, without those that match a filterset in `excluded`.
    pub(super) fn selection(&self, excluded: &[String]) -> Vec<String> {
        let mut arguments = self.package_arguments();
        arguments.extend(self.targets.is_empty().then_some("--tests"));
        arguments.extend(["--profile", self.tier.profile()]);
        arguments.extend(self.includes_ignored.then_some("--run-ignored=all"));
        let mut filter = if self.filtersets.is_empty() { "all()".to_owned() } else { self.filtersets.join("|") };
        if !excluded.is_empty() {
            filter = format!("({filter}) - ({})", excluded.join("|"));
        }
        arguments.extend(["-E", &filter]);
        arguments.into_iter().map(str::to_owned).chain(self.targets.iter().chain(&self.names).cloned()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::{Options, Tier};
    use crate::test::needs::NEEDS;
    use crate::{Outcome, words};

    fn parse(text: &str) -> Outcome<Options> {
        Options::parse(&words(text))
    }

    #[test]
    fn selected_package_is_built_without_the_workspace() {
        for text in ["-p outbox-relay", "--package=outbox-relay", "-poutbox-relay"] {
            let packages = parse(text).unwrap().package_arguments().join(" ");
            assert_eq!(packages, "--all-features -p outbox-features -p outbox-relay");
        }
    }

    #[test]
    fn only_filters_and_end_to_end_packages_widen_the_default_tier() {
        for (text, tier) in [
            ("-p outbox-pg -j 4 --no-capture --pg 14", Tier::Default),
            ("--unit engine", Tier::Default),
            ("outages", Tier::Ci),
            ("-E test(a)", Tier::Ci),
            ("-p outbox-tests", Tier::Ci),
            ("--full outages", Tier::Full),
        ] {
            assert_eq!(parse(text).unwrap().tier, tier, "{text}");
        }
    }

    #[test]
    fn default_tier_starts_only_the_quick_servers_and_a_selected_packages_broker() {
        let allowed = |text: &str| -> Vec<&str> {
            let options = parse(text).unwrap();
            NEEDS.iter().filter(|need| options.allows(need)).map(|need| need.key).collect()
        };
        assert_eq!(allowed(""), ["pg", "amqp", "nats", "sqs"]);
        assert_eq!(allowed("-p outbox-kafka"), ["pg", "amqp", "nats", "kafka", "sqs"]);
        assert_eq!(allowed("--ci").len(), NEEDS.len());
        assert_eq!(allowed("--ci --unit"), [""; 0]);
    }

    #[test]
    fn exclusions_apply_to_every_filterset() {
        let selection = parse("-E a -E b name").unwrap().selection(&words("c d"));
        assert_eq!(selection[selection.len() - 3..], ["-E", "(a|b) - (c|d)", "name"]);
    }

    #[test]
    fn invalid_values_name_the_option() {
        for text in ["--pg 9", "--pg", "--relays 0", "--relays", "-p"] {
            assert!(parse(text).unwrap_err().starts_with(&words(text)[0]), "{text}");
        }
        let options = parse("a --pg 14 --relays 3").unwrap();
        assert_eq!((options.pg_major, options.relays), (Some(14), Some(3)));
    }
}
