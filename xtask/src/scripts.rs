//! Checks code in other languages: the console's assets, examples, shell scripts and workflows.

use std::fs;
use std::process::Command;

use outbox_services::install;

use crate::cargo::{execute, output, root};
use crate::{Outcome, error_text, progress};

const ASSETS: &str = "crates/outbox-relay/src/http/console/assets";

const NODE_HANDLER: &str = "examples/consumers/handler.cjs";

const TUTORIAL: &str = "docs/start/tutorial.md";

/// The shell scripts that are older than their linter.
const UNLINTED_SCRIPTS: [&str; 3] = [".ci/run", ".github/scripts/minimum-rust", "deploy/docker/secrets.sh"];

pub(crate) fn lint() -> Outcome {
    let modules = outbox_services::browser::node_modules(&progress).map_err(|error| error.to_string())?;
    let tool = |name: &str| {
        let mut command = Command::new(modules.join(".bin").join(name));
        command.current_dir(root()).env("NODE_PATH", &modules);
        command
    };
    let config = ".config/eslint.config.cjs";
    execute(tool("eslint").args([
        "--max-warnings=0",
        "--config",
        config,
        config,
        ASSETS,
        NODE_HANDLER,
        "crates/outbox-relay/tests/it/cli",
        "tests/it/frameworks/projects",
    ]))?;
    let options = ["--noEmit", "--allowJs", "--checkJs", "--strict", "--skipLibCheck", "--target", "es2025"];
    execute(tool("tsc").args(options).arg(format!("{ASSETS}/console.js")))?;
    let mut with_node_types = tool("tsc");
    with_node_types.args(["--module", "commonjs", "--types", "node,pg", "--typeRoots"]).arg(modules.join("@types"));
    execute(with_node_types.args(options).arg(NODE_HANDLER))?;
    let handler = root().join("examples/consumers/handler.py");
    outbox_services::drivers::check_python(&handler, &progress).map_err(|error| error.to_string())?;
    let subscriber = root().join("tests/it/brokers/pubsub_subscriber.py");
    outbox_services::drivers::lint_python(&subscriber, &progress).map_err(error_text)?;
    lint_tutorial_handler()
}

/// Checks the Python program that the tutorial has its reader paste.
fn lint_tutorial_handler() -> Outcome {
    let page = fs::read_to_string(root().join(TUTORIAL)).map_err(|error| format!("can't read {TUTORIAL}: {error}"))?;
    let missing = || format!("{TUTORIAL} does not write handler.py");
    let (_, rest) = page.split_once("cat >handler.py <<'END'\n").ok_or_else(missing)?;
    let (program, _) = rest.split_once("END\n").ok_or_else(missing)?;

    let copy = install::make_base_dir().map_err(error_text)?.join("tutorial_handler.py");
    fs::write(&copy, program).map_err(|error| format!("can't write {}: {error}", copy.display()))?;
    outbox_services::drivers::check_python(&copy, &progress).map_err(error_text)
}

pub(crate) fn lint_shell_and_workflows() -> Outcome {
    let [shellcheck, actionlint] = install::shell_linters(&progress).map_err(error_text)?;
    let mut git = Command::new("git");
    let listed = output(git.args(["ls-files", "--cached", "--others", "--exclude-standard"]).current_dir(root()))?;
    for path in listed.lines().filter(|path| !UNLINTED_SCRIPTS.contains(path)) {
        if fs::read_to_string(root().join(path)).is_ok_and(|text| is_shell_script(path, &text)) {
            execute(Command::new(&shellcheck).arg(path).current_dir(root()))?;
        }
    }
    execute(Command::new(actionlint).arg("-shellcheck").arg(shellcheck).arg("-pyflakes=").current_dir(root()))
}

fn is_shell_script(path: &str, text: &str) -> bool {
    let interpreter = text.lines().next().and_then(|line| line.strip_prefix("#!")).unwrap_or_default();
    path.ends_with(".sh") || interpreter.split(['/', ' ']).any(|word| matches!(word, "sh" | "bash"))
}

pub(crate) fn compile_go_producer() -> Outcome {
    let mut go = Command::new(install::go(&progress).map_err(error_text)?);
    go.current_dir(root().join("examples/producers")).env("CGO_ENABLED", "0");
    execute(go.args(["build", "-o", "/dev/null", "producer.go"]))
}

#[cfg(test)]
mod tests {
    use super::is_shell_script;

    #[test]
    fn shell_scripts_are_found_by_extension_or_interpreter() {
        assert!(is_shell_script("sourced.sh", ""));
        assert!(is_shell_script("run", "#!/usr/bin/env bash\n"));
        assert!(is_shell_script("run", "#!/bin/sh -e\n"));
        assert!(!is_shell_script("run", "#!/usr/bin/env python3\n"));
        assert!(!is_shell_script("guide.md", "# Example\n#!/bin/sh\n"));
    }
}
