//! Lints and type-checks the console's scripts and style sheet, and the example handlers.

use std::process::Command;

use crate::cargo::{execute, root};
use crate::{Outcome, progress};

const ASSETS: &str = "crates/outbox-relay/src/http/console/assets";

const NODE_HANDLER: &str = "examples/consumers/handler.cjs";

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
    ]))?;
    let options = ["--noEmit", "--allowJs", "--checkJs", "--strict", "--skipLibCheck", "--target", "es2022"];
    execute(tool("tsc").args(options).arg(format!("{ASSETS}/console.js")))?;
    let mut with_node_types = tool("tsc");
    with_node_types.args(["--module", "commonjs", "--types", "node,pg", "--typeRoots"]).arg(modules.join("@types"));
    execute(with_node_types.args(options).arg(NODE_HANDLER))?;
    let handler = root().join("examples/consumers/handler.py");
    outbox_services::drivers::check_python(&handler, &progress).map_err(|error| error.to_string())
}
