import js from "@eslint/js";

export default [
  js.configs.recommended,
  {
    rules: {
      // The type checker knows the names of the browser, and finds unknown ones.
      "no-undef": "off",
      eqeqeq: "error",
      "max-len": ["error", 110],
      "prefer-const": "error",
    },
  },
];
