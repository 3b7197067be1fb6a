// Runs a step of the manual's TypeORM recipe. `orm_recipes.rs` describes the steps.
const { execFileSync } = require("node:child_process");

const [step, url] = process.argv.slice(2);
process.env.DATABASE_URL = url;

function run(command) {
  const [program, ...options] = command.split(" ");
  execFileSync(`node_modules/.bin/${program}`, options, { stdio: "inherit" });
}

async function main() {
  if (step === "migrate") {
    run("tsc --strict --skipLibCheck --experimentalDecorators --target es2025 --module nodenext shop.ts");
    run("typeorm migration:generate --dataSource shop.js --outputJs migrations/shop");
    run("typeorm migration:run --dataSource shop.js");
    return;
  }

  const shop = require("./shop.js");
  await shop.dataSource.initialize();
  await shop[step]();
  await shop.dataSource.destroy();
}

main();
