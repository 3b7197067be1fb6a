//! Lints the console's scripts and style sheet, and type-checks `console.js`.

use std::process::Command;

use crate::cargo::{execute, root};
use crate::{Outcome, progress};

const ASSETS: &str = "crates/outbox-relay/src/http/console/assets";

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
        "crates/outbox-relay/tests/it/cli",
    ]))?;
    let options = ["--noEmit", "--allowJs", "--checkJs", "--strict", "--skipLibCheck", "--target", "es2022"];
    execute(tool("tsc").args(options).arg(format!("{ASSETS}/console.js")))
}
