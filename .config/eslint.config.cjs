// Run by `cargo xtask ci`, which installs these packages.
const css = require("@eslint/css").default;
const js = require("@eslint/js");
const globals = require("globals");

/** @type {import("eslint").Linter.Config[]} */
module.exports = [
  { ...js.configs.recommended, files: ["**/*.js"], languageOptions: { sourceType: "script", globals: globals.browser } },
  { ...js.configs.recommended, files: ["**/*.cjs"], languageOptions: { globals: globals.node } },
  {
    files: ["**/*.css"],
    language: "css/css",
    plugins: { css },
    rules: { ...css.configs.recommended.rules, "css/use-baseline": ["error", { available: 2024 }] },
  },
];
