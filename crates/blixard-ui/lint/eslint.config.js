// Rules for the pages of the dashboard. Files without types are left out, and tsc finds undefined names.

import { readFileSync, readdirSync } from "node:fs";
import js from "@eslint/js";

const files = readdirSync("assets", { recursive: true }).map((file) => `assets/${file}`);
const hasNoTypes = (file) => file.endsWith(".js") && readFileSync(file, "utf8").includes("// @ts-nocheck");

export default [
  { ignores: files.filter(hasNoTypes) },
  js.configs.recommended,
  {
    rules: {
      eqeqeq: ["error", "always", { null: "ignore" }],
      "no-control-regex": "off",
      "no-undef": "off",
      "no-var": "error",
      "prefer-const": ["error", { destructuring: "all" }],
    },
  },
];
