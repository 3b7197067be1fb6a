//! The manual's ORM recipes survive a team's next steps: migrating, writing an event and reading it back.
//!
//! Each folder in `projects` is an application, in which a comment `BLOCK N` stands for a code block of the manual. Its
//! program takes a step and a database URL. `migrate` generates and applies the tool's migrations, which create
//! `shop_order`. `write` adds an event for order 7, and `read` prints that event as a JSON array. Django's step
//! `test` runs the application's tests.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::Command;

use outbox_testkit::services::{frameworks, orms, require};
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::task::block_in_place;

use crate::fixtures::commands::{call, expect};
use crate::fixtures::database::Database;
use crate::fixtures::pages::{below, page};
use crate::fixtures::relay::RelayConfig;

const GUIDE: &str = "guides/producers.md";
const TOOLS: &str = "operations/database.md";

/// The result changes if the schema, or one of its relations or columns, is created, altered or dropped.
const CATALOG: &str = "
    SELECT n.xmin, c.relname, c.xmin, a.attname, a.xmin FROM pg_namespace AS n
      LEFT JOIN pg_class AS c ON c.relnamespace = n.oid LEFT JOIN pg_attribute AS a ON a.attrelid = c.oid
     WHERE n.nspname = 'outbox' ORDER BY c.relname, a.attname";

const LOGINS: &str = "
    CREATE ROLE shop LOGIN IN ROLE outbox_producer;
    CREATE ROLE tester LOGIN IN ROLE outbox_reader;
    GRANT USAGE ON SCHEMA public TO shop;
    GRANT SELECT, UPDATE ON shop_order TO shop";

/// A copy of an application with the manual's code, and the command that starts its program.
struct Project {
    directory: PathBuf,
    program: Command,
    _parent: TempDir,
}

impl Project {
    /// `prepare` gets the copy's directory, and returns the command.
    fn new(name: &str, blocks: &[&str], prepare: impl FnOnce(&Path) -> Command) -> Self {
        let parent = tempfile::tempdir().unwrap();
        let directory = parent.path().join("shop");
        fs::create_dir(&directory).unwrap();

        let templates = Path::new(env!("CARGO_MANIFEST_DIR")).join("it/frameworks/projects").join(name);
        for file in fs::read_dir(templates).unwrap().map(Result::unwrap) {
            let template = fs::read_to_string(file.path()).unwrap();
            fs::write(directory.join(file.file_name()), fill(&template, blocks)).unwrap();
        }

        let program = block_in_place(|| prepare(&directory));
        Self { directory, program, _parent: parent }
    }

    fn python(name: &str, blocks: &[&str], mut python: Command) -> Self {
        python.arg("main.py");
        Self::new(name, blocks, |_| python)
    }

    fn node(name: &str, blocks: &[&str], packages: &Path) -> Self {
        Self::new(name, blocks, |directory| {
            symlink(packages, directory.join("node_modules")).unwrap();
            let mut node = Command::new("node");
            node.arg("main.cjs");
            node
        })
    }

    fn django() -> Self {
        let guide = page(GUIDE);
        let tools = page(TOOLS);
        let testing = page("guides/testing.md");
        let [model, transaction] = below(&guide, "### Django", "python");
        let [migration] = below(&tools, "### Django", "python");
        let [test] = below(&testing, "## Django", "python");

        let python = require("django", block_in_place(|| orms::django(&|_| {})));
        Self::python("django", &[model, transaction, migration, test], python)
    }

    /// Runs a step, and returns its output.
    fn run(&self, step: &str, url: &str) -> String {
        let mut command = Command::new(self.program.get_program());
        command.envs(self.program.get_envs().filter_map(|(name, value)| Some((name, value?))));
        command.args(self.program.get_args()).args([step, url]).current_dir(&self.directory);

        let output = block_in_place(|| command.output()).unwrap();
        let printed = String::from_utf8(output.stdout).unwrap();
        assert!(output.status.success(), "{step}: {printed}{}", String::from_utf8_lossy(&output.stderr));
        printed
    }
}

/// Replaces each comment `BLOCK N` with that block, at the comment's indentation.
fn fill(template: &str, blocks: &[&str]) -> String {
    let mut lines = Vec::new();
    for line in template.lines() {
        if let Some((comment, number)) = line.split_once(" BLOCK ") {
            let indent = comment.trim_end_matches(['#', '/', '-']);
            let block = blocks[number.parse::<usize>().unwrap()];
            lines.extend(block.lines().map(|code| format!("{indent}{code}")));
        } else {
            lines.push(line.to_owned());
        }
    }
    lines.join("\n")
}

/// Returns the script that `outbox-relay migrate` prints with these arguments.
fn script(db: &Database, arguments: &[&str]) -> String {
    let output = RelayConfig::new(&db.url()).call(&[&["migrate"], arguments].concat());
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).unwrap()
}

/// Runs the tool's first migration, and then the relay's.
fn migrate(project: &Project, db: &Database) {
    db.psql("DROP SCHEMA public CASCADE; CREATE SCHEMA public");
    let catalog = db.psql(CATALOG);
    let printed = project.run("migrate", &db.url());
    assert_eq!(db.psql(CATALOG), catalog, "the tool changed the outbox schema: {printed}");

    db.psql("INSERT INTO shop_order (id, status) VALUES (7, 'new')");
    expect(call(&RelayConfig::new(&db.url()), "migrate up"), 0, &[]);
}

/// Takes a new project through every step, and checks that it reads an event with this payload.
async fn assert_recipe_works(new_project: impl Fn() -> Project, payload: Value) {
    // Roles belong to the whole server.
    let db = Database::own().await;

    // The tool migrates once without the outbox schema, and once beside it.
    db.psql("DROP SCHEMA outbox CASCADE");
    migrate(&new_project(), &db);
    let project = new_project();
    migrate(&project, &db);

    assert_writes_and_reads(&project, &db, &payload);
}

fn assert_writes_and_reads(project: &Project, db: &Database, payload: &Value) {
    db.psql(&script(db, &["roles"]));
    db.psql(LOGINS);
    let url = |role: &str| format!("postgres://{role}@{}/postgres", db.authority());
    project.run("write", &url("shop"));

    let event: Value = serde_json::from_str(&project.run("read", &url("tester"))).unwrap();
    assert_eq!(event, json!(["order", "7", "order.paid", payload]));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "runs with --full"]
async fn django_recipe_migrates_writes_and_reads() {
    assert_recipe_works(Project::django, json!({})).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "runs with --full"]
async fn django_runner_passes_the_test_of_the_manual() {
    let db = Database::own().await;
    db.psql("CREATE ROLE developer LOGIN CREATEDB");
    let project = Project::django();
    fs::write(project.directory.join("outbox.sql"), script(&db, &["sql", "--no-transaction"])).unwrap();

    project.run("test", &format!("postgres://developer@{}/postgres", db.authority()));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "runs with --full"]
async fn sqlc_recipe_compiles_writes_and_reads() {
    let db = Database::own().await;
    db.psql("CREATE TABLE shop_order ()");
    let tools = page(TOOLS);
    let blocks: [&str; 1] = below(&tools, "### sqlc", "sql");

    let project = Project::new("sqlc", &blocks, |directory| {
        fs::write(directory.join("outbox.sql"), script(&db, &["sql"])).unwrap();
        fs::write(directory.join("upgrade.sql"), script(&db, &["sql", "--from", "20261130000001"])).unwrap();
        require("sqlc", frameworks::sqlc(&|_| {}));
        frameworks::compile_with_sqlc(directory, &|_| {}).unwrap()
    });
    assert_writes_and_reads(&project, &db, &json!({}));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "runs with --full"]
async fn sqlalchemy_recipe_migrates_with_alembic_writes_and_reads() {
    let guide = page(GUIDE);
    let [model, transaction] = below(&guide, "### SQLAlchemy", "python");
    let [exclusion] = below(&guide, "#### Alembic", "python");

    let project = || {
        let python = require("alembic", block_in_place(|| orms::alembic(&|_| {})));
        Project::python("alembic", &[model, transaction, exclusion], python)
    };
    assert_recipe_works(project, json!({})).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "runs with --full"]
async fn hibernate_recipe_migrates_writes_and_reads() {
    let guide = page(GUIDE);
    let blocks: [&str; 2] = below(&guide, "### Hibernate", "java");
    let filter = Path::new(env!("CARGO_MANIFEST_DIR")).join("../examples/producers/SkipOutbox.java");

    let compile = |directory: &Path| {
        require("hibernate", orms::compile_with_hibernate(&filter, directory, &|_| {}));
        let mut java = orms::compile_with_hibernate(&directory.join("Shop.java"), directory, &|_| {}).unwrap();
        java.arg("Shop");
        java
    };
    assert_recipe_works(|| Project::new("hibernate", &blocks, compile), json!({})).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "runs with --full"]
async fn typeorm_recipe_migrates_writes_and_reads() {
    let packages = require("typeorm", block_in_place(|| frameworks::typeorm(&|_| {})));
    let guide = page(GUIDE);
    let blocks: [&str; 2] = below(&guide, "### TypeORM", "ts");

    assert_recipe_works(|| Project::node("typeorm", &blocks, &packages), json!({})).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "runs with --full"]
async fn prisma_recipe_migrates_writes_and_reads() {
    let packages = require("prisma", block_in_place(|| frameworks::prisma(&|_| {})));
    let guide = page(GUIDE);
    let [model] = below(&guide, "### Prisma", "prisma");
    let [transaction] = below(&guide, "### Prisma", "js");
    let [exclusion] = below(&guide, "### Prisma", "ts");

    let project = || Project::node("prisma", &[model, transaction, exclusion], &packages);
    assert_recipe_works(project, json!({ "orderId": 7 })).await;
}
