// Configuration of ESLint, for scripts/lint.sh. The patterns are relative to the repository's root.

const js = require("@eslint/js");
const globals = require("globals");

const BROWSER = ["**/assets/**"];

module.exports = [
  js.configs.recommended,
  { files: BROWSER, languageOptions: { globals: globals.browser } },
  { ignores: BROWSER, languageOptions: { globals: globals.node } },
];
