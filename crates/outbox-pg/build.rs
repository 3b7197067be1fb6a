//! Sets `MIGRATIONS_DIR` to the folder of the migrations, relative to this crate.

use std::path::Path;

fn main() {
    // In the repository, `migrations` is a symlink, which `cargo package` replaces with the folder. With
    // `core.symlinks=false`, Git checks it out as a text file.
    let dir = if Path::new("migrations").is_dir() { "migrations" } else { "../../migrations" };
    println!("cargo::rustc-env=MIGRATIONS_DIR={dir}");
    println!("cargo::rerun-if-changed=migrations");
}
