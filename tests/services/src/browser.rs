//! Headless Chromium and the Node.js tools that test and lint the console.

use std::path::{Path, PathBuf};
use std::process::Command;

use crate::cache::make_base_dir;
use crate::packages::{debian_with_dependencies, npm};
use crate::process::on_path;
use crate::{Result, ServiceError};

/// Selects a Chromium or Chrome executable that is not on the `PATH`.
const CHROMIUM_VARIABLE: &str = "OUTBOX_TEST_CHROMIUM";

/// Names on the `PATH`, or absolute paths.
const PROGRAMS: [&str; 5] = [
    "chromium-headless-shell",
    "chromium",
    "google-chrome",
    "/Applications/Chromium.app/Contents/MacOS/Chromium",
    "/Applications/Google Chrome.app/Contents/MacOS/Google Chrome",
];

const NODE_PACKAGES: [&str; 9] = [
    "axe-core@4.14.2",
    "playwright-core@1.66.1",
    "eslint@10.17.0",
    "@eslint/js@10.0.1",
    "@eslint/css@2.0.1",
    "@types/node@26.6.13",
    "@types/pg@8.23.1",
    "globals@17.16.0",
    "typescript@7.1.2",
];

/// Installs Playwright, ESLint and TypeScript, and returns their `node_modules` directory.
///
/// # Errors
/// Fails if npm is not installed or the download fails.
pub fn node_modules(progress: &dyn Fn(&str)) -> Result<PathBuf> {
    npm("console-tools-4", &NODE_PACKAGES, progress)
}

/// Returns a `node` command whose script can load `playwright-core` and finds the browser in `OUTBOX_TEST_CHROMIUM`.
/// Downloads Chromium if none is installed.
///
/// # Errors
/// Fails if a download fails.
pub fn playwright(progress: &dyn Fn(&str)) -> Result<Command> {
    let mut node = Command::new("node");
    node.env("NODE_PATH", node_modules(progress)?);
    let configured = std::env::var_os(CHROMIUM_VARIABLE).map(PathBuf::from);
    if let Some(installed) = configured.or_else(|| PROGRAMS.into_iter().find_map(on_path)) {
        node.env(CHROMIUM_VARIABLE, installed);
        return Ok(node);
    }
    let root = make_base_dir()?.join("chromium");
    if !root.is_dir() {
        progress("Chromium: downloading with apt-get (about 100 MB)");
        debian_with_dependencies(&["chromium-headless-shell", "chromium-common"], &root).map_err(|error| {
            let remedy = format!("install Chromium or Chrome, or set {CHROMIUM_VARIABLE}");
            ServiceError::new(format!("Chromium could not be downloaded ({remedy}): {error}"))
        })?;
    }
    let libraries = format!("lib/{}-linux-gnu", std::env::consts::ARCH);
    let path = format!("{0}/{libraries}:{0}/usr/{libraries}:{0}/usr/{libraries}/pulseaudio", root.display());
    node.env(CHROMIUM_VARIABLE, root.join("usr/lib/chromium/chromium-headless-shell")).env("LD_LIBRARY_PATH", path);
    if !Path::new("/etc/fonts").is_dir() {
        node.env("FONTCONFIG_PATH", root.join("etc/fonts")).env("XDG_DATA_HOME", root.join("usr/share"));
    }
    Ok(node)
}
