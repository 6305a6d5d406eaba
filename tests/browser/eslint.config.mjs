// The rules of `cargo xtask lint scripts`. The patterns are relative to the root of the repository.

import js from "@eslint/js";
import globals from "globals";

export default [
  js.configs.recommended,
  // Tests also have functions that run in the browser.
  { files: ["tests/**"], languageOptions: { globals: { ...globals.node, ...globals.browser } } },
  // The scripts of a page share their top-level names. TypeScript checks those across the files.
  { ignores: ["tests/**"], rules: { "no-undef": "off", "no-unused-vars": ["error", { vars: "local" }] } },
  { files: ["app/admin/page/**"], languageOptions: { sourceType: "script" } },
];
