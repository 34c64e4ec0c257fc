// The rules of scripts/lint for JavaScript. The console runs in a browser, and everything else in Node.js.
const js = require("@eslint/js");
const globals = require("globals");

const CONSOLE = "src/server/http/ui/**";

module.exports = [
  js.configs.recommended,
  { files: [CONSOLE], languageOptions: { globals: globals.browser } },
  { ignores: [CONSOLE], languageOptions: { globals: globals.node } },
];
